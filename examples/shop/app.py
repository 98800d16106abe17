"""A shop that takes orders. gunicorn serves it, and `python app.py` migrates its database."""

import psycopg
from flask import Flask, Response, request

TITLE = "Shop 1"
# The password is in the variable PGPASSWORD.
DATABASE = "host=db user=postgres connect_timeout=5"

app = Flask(__name__)


@app.route("/", methods=["GET", "POST"])
def list_orders() -> Response:
    """Lists all orders. A POST request adds its field `item` first."""
    with psycopg.connect(DATABASE) as database:
        if request.method == "POST":
            database.execute("insert into sales (item) values (%s)", [request.form["item"]])
        items = [item for (item,) in database.execute("select item from sales order by id")]
    return Response(f"{TITLE}: {', '.join(items) or 'no orders'}\n", mimetype="text/plain")


def migrate() -> None:
    with psycopg.connect(DATABASE) as database:
        database.execute("create table if not exists sales (id serial primary key, item text)")


if __name__ == "__main__":
    migrate()
