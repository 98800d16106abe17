import json
import sys
from collections.abc import Iterator
from typing import Any

import httpx

SERVICE = "/v1/deployments/shop/web"
transport = httpx.HTTPTransport(uds="/run/arpanet2/agent.sock")
client = httpx.Client(base_url="http://agent", transport=transport, timeout=None)


def call(method: str, path: str, body: object = None) -> Iterator[Any]:
    """Yields each line of the response, and ends the program after an error."""
    with client.stream(method, path, json=body) as response:
        for line in map(json.loads, response.iter_lines()):
            if error := line if response.is_error else line.get("error"):
                sys.exit(f"{error['kind']}: {error['message']}\nhint: {error['hint'] or 'none'}")
            yield line


def deploy(image: str, replicas: int) -> None:
    """Creates, updates or scales the service, and returns when all its replicas serve."""
    container = {"image": image, "ingress": ["8080:80"], "checks": [{"probe": "http:/"}]}
    spec = {"name": "shop/web", "container": container, "replicas": replicas, "failover": True}
    for line in call("POST", "/v1/deployments", {"spec": spec}):
        print(line.get("event") or line["result"]["warnings"], flush=True)


match sys.argv[1:]:
    case ["deploy", image, replicas]:
        deploy(image, int(replicas))
    case ["status"]:
        for one in next(call("GET", SERVICE))["replicas"]:
            print(one["name"], one["node"], one["image"], one["state"])
    case ["logs"]:
        for line in call("GET", f"{SERVICE}/logs?tail=10&follow=true"):
            print(line["replica"], "|", line["text"], flush=True)
    case ["remove"]:
        print(next(call("DELETE", SERVICE)))
    case _:
        sys.exit("usage: deploy.py deploy IMAGE REPLICAS | status | logs | remove")
