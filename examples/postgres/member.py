"""Runs one member of the database: etcd, and Patroni with its PostgreSQL. Usage: member.py NAME

One volume has the data of both, so a member is lost, replaced and restored as a whole.
A member founds a cluster only if both others respond that they belong to none.
Silence never counts as that response.
"""

import fcntl
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import uuid
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import psutil
import yaml

MEMBERS = ["db1", "db2", "db3"]
NAME = sys.argv[1]
PEERS = [member for member in MEMBERS if member != NAME]
VOLUME = Path("/var/lib/postgresql")
PGDATA = VOLUME / "pgdata"
ETCD_DATA = VOLUME / "etcd"
# arpanet2 leaves this file after a restore, and sets this variable while it loads a dump.
RESTORED = VOLUME / ".arpanet-restored"
IS_LOADING_DUMP = bool(os.environ.get("ARPANET_RESTORE"))
SOCKETS = Path("/var/run/postgresql")
PATRONI, STATE, ETCD, ETCD_PEER = 8008, 8009, 2379, 2380

# The processes in the order of their start.
processes: list[subprocess.Popen[bytes]] = []
is_member = False
stop_requested = threading.Event()


def log(message: str) -> None:
    print(f"member: {message}", flush=True)


def url(member: str, port: int) -> str:
    return f"http://{member}-peer:{port}"


def call(member: str, port: int, path: str, body: object = None, timeout: int = 3) -> Any:
    """Sends a GET, or a POST with a body. Returns JSON or text, or None after any failure."""
    base = f"http://127.0.0.1:{port}" if member == NAME else url(member, port)
    data = None if body is None else json.dumps(body).encode()
    try:
        with build_opener(ProxyHandler({})).open(base + path, data, timeout) as response:
            text = response.read().decode()
    except (OSError, HTTPException):
        return None
    return json.loads(text) if text.startswith("{") else text


def query(statement: str, host: str = str(SOCKETS)) -> str | None:
    """Returns the result of a statement, or None after any failure."""
    connection = f"host={host} user=postgres connect_timeout=3 tcp_user_timeout=5000"
    result = subprocess.run(
        ["psql", "-XAtc", statement, connection], capture_output=True, text=True
    )
    return result.stdout.strip() if result.returncode == 0 else None


def pause(seconds: float = 0.3) -> None:
    """Waits. Ends the program after a stop signal, or if one of its processes has ended."""
    if stop_requested.wait(seconds):
        sys.exit(0)
    for process in processes:
        if process.poll() is not None:
            sys.exit(f"member: {process.args!r} has ended with the status {process.returncode}")


def has_data() -> bool:
    return (PGDATA / "global/pg_control").exists()


def own_state() -> dict[str, bool]:
    return {"is_member": is_member, "has_data": has_data()}


def has_quorum() -> bool:
    return call(NAME, ETCD, "/health") is not None


def is_leader(member: str) -> bool:
    return call(member, PATRONI, "/primary") is not None


def find_defect() -> str | None:
    """Returns the reason why no other member may stop now."""
    if IS_LOADING_DUMP:
        return None if query("select 1") else "PostgreSQL is starting"
    if not is_member:
        return "waits for a leader to join, or for all members to found the cluster"
    if not has_quorum():
        return "etcd has no majority"
    if is_leader(NAME):
        return None
    if call(NAME, PATRONI, "/readiness?lag=16MB") is None:
        return "has not caught up with a leader"
    members = (call(NAME, PATRONI, "/cluster") or {}).get("members", [])
    if not any(member["role"] == "sync_standby" for member in members):
        return "no standby is synchronous yet"
    return None


class StateHandler(BaseHTTPRequestHandler):
    """Serves /health to Docker, and /state to the other members."""

    def do_GET(self) -> None:
        defect = find_defect() if self.path == "/health" else None
        self.send_response(503 if defect else 200)
        self.end_headers()
        self.wfile.write((defect or json.dumps(own_state())).encode())

    def log_message(self, format: str, *args: object) -> None:
        pass


def peer_address() -> str:
    """Waits until DNS has this container's address in the members' network."""
    while True:
        local = {
            address.address for addresses in psutil.net_if_addrs().values() for address in addresses
        }
        try:
            if found := local.intersection(socket.gethostbyname_ex(f"{NAME}-peer")[2]):
                return found.pop()
        except OSError:
            pass
        pause()


def start_etcd(*options: str) -> None:
    address = peer_address()
    command = [
        "etcd",
        f"--name={NAME}",
        f"--data-dir={ETCD_DATA}",
        f"--listen-peer-urls=http://{address}:{ETCD_PEER}",
        f"--listen-client-urls=http://127.0.0.1:{ETCD},http://{address}:{ETCD}",
        f"--initial-advertise-peer-urls={url(NAME, ETCD_PEER)}",
        f"--advertise-client-urls={url(NAME, ETCD)}",
        # By default, etcd keeps every version of a key until it is full.
        "--auto-compaction-retention=1h",
        "--snapshot-count=10000",
        "--log-level=error",
    ]
    processes.append(subprocess.Popen([*command, *options]))


def etcd_members(member: str) -> list[dict[str, Any]]:
    members: list[dict[str, Any]] = (call(member, ETCD, "/v3/cluster/member/list", {}) or {}).get(
        "members", []
    )
    return members


def own_entry(members: list[dict[str, Any]]) -> dict[str, Any] | None:
    return next((member for member in members if url(NAME, ETCD_PEER) in member["peerURLs"]), None)


def create_database() -> None:
    """Creates an empty database, unless the volume has one."""
    if not has_data():
        unfinished = VOLUME / "initdb"
        shutil.rmtree(unfinished, ignore_errors=True)
        subprocess.run(
            ["initdb", "--auth=trust", "--data-checksums", "-E", "UTF8", unfinished], check=True
        )
        unfinished.rename(PGDATA)


def set_password() -> None:
    """Sets the password with which standbys connect. A backup can have another one."""
    # The data of a standby becomes writable, after PostgreSQL has replayed all of its WAL.
    (PGDATA / "standby.signal").unlink(missing_ok=True)
    password = f"convert_from('\\x{os.environb[b'PGPASSWORD'].hex()}', 'UTF8')"
    statement = f"do $$ begin execute format('alter role postgres password %L', {password}); end $$"
    command = [
        "postgres",
        "--single",
        "--exit_on_error=on",
        "--synchronous_commit=local",
        "--log_statement=none",
        "postgres",
    ]
    subprocess.run(command, input=statement.encode(), stdout=subprocess.DEVNULL, check=True)


def is_founder() -> bool:
    """Whether no member has a cluster, and this one is the first. Members with data come first."""
    states = {peer: call(peer, STATE, "/state") for peer in PEERS} | {NAME: own_state()}
    if not all(state and not state["is_member"] for state in states.values()):
        return False
    return NAME == next((member for member in MEMBERS if states[member]["has_data"]), MEMBERS[0])


def found_cluster() -> None:
    """Starts an etcd of one member. The others join when Patroni leads here."""
    global is_member
    is_member = True
    log(
        "founds the cluster, with "
        + ("the data of this volume" if has_data() else "an empty database")
    )
    create_database()
    set_password()
    # The token keeps the members of an earlier cluster out.
    start_etcd(
        f"--initial-cluster={NAME}={url(NAME, ETCD_PEER)}",
        f"--initial-cluster-token={uuid.uuid4()}",
    )


def try_join(leader: str) -> None:
    """Replaces this name's former member in etcd by a learner, which has no vote until it works."""
    global is_member
    members = etcd_members(leader)
    if former := own_entry(members):
        call(leader, ETCD, "/v3/cluster/member/remove", {"ID": former["ID"]})
    # etcd accepts one learner at a time.
    if any(member.get("isLearner") and member != former for member in members):
        return
    learner = {"peerURLs": [url(NAME, ETCD_PEER)], "isLearner": True}
    if not (added := call(leader, ETCD, "/v3/cluster/member/add", learner)):
        return
    is_member = True
    log(f"joins the cluster, and copies the data of {leader}")
    # After a restore, each member has a database of its own, which could not follow the leader's.
    remove_data()
    listed = [member["peerURLs"][0] for member in added["members"]]
    cluster = [
        f"{member}={url(member, ETCD_PEER)}"
        for member in MEMBERS
        if url(member, ETCD_PEER) in listed
    ]
    start_etcd(f"--initial-cluster={','.join(cluster)}", "--initial-cluster-state=existing")


def enter_cluster() -> None:
    """Starts etcd, and waits until it has a vote and a majority."""
    if is_member:
        start_etcd("--initial-cluster-state=existing")
    else:
        log("belongs to no cluster, and waits for a leader or for all members")
    while not is_member:
        pause()
        if leader := next(filter(is_leader, PEERS), None):
            try_join(leader)
        elif is_founder():
            found_cluster()
    # A learner refuses to list the members.
    while not (etcd_members(NAME) and has_quorum()):
        pause()
        for peer in PEERS:
            if (entry := own_entry(etcd_members(peer))) and entry.get("isLearner"):
                call(peer, ETCD, "/v3/cluster/member/promote", {"ID": entry["ID"]})


def remove_data() -> None:
    (PGDATA / "global/pg_control").unlink(missing_ok=True)
    if PGDATA.exists():
        shutil.rmtree(PGDATA)


def clean_up() -> None:
    """Removes what a restore, an interrupted copy or a power cut has left."""
    if (RESTORED.exists() or not (ETCD_DATA / "member/wal").exists()) and ETCD_DATA.exists():
        shutil.rmtree(ETCD_DATA)
    if not IS_LOADING_DUMP:
        RESTORED.unlink(missing_ok=True)
    # A copy gets pg_control last, and Patroni adds standby.signal when all of it is on disk.
    is_unfinished = (PGDATA / "backup_label").exists() and not (PGDATA / "standby.signal").exists()
    if not has_data() or (is_unfinished and ETCD_DATA.exists()):
        remove_data()
    # Another process of the new container can have the id that these files name.
    for file in [PGDATA / "postmaster.pid", *SOCKETS.glob("*.lock")]:
        file.unlink(missing_ok=True)


def lost_wal() -> str | None:
    """Returns the WAL file for which this standby waits, if the leader has deleted it."""
    titles = " ".join(
        " ".join(process.info["cmdline"] or []) for process in psutil.process_iter(["cmdline"])
    )
    found = re.search(r"startup (?:waiting for|recovering) \w{8}(\w{16})", titles)
    if not found or call(NAME, PATRONI, "/readiness") is not None:
        return None
    leader = next(filter(is_leader, PEERS), None)
    statement = "select min(substr(name, 9)) from pg_ls_waldir() where length(name) = 24"
    oldest = leader and query(statement, f"{leader}-peer")
    return found[1] if oldest and found[1] < oldest else None


def run_patroni() -> None:
    """Runs Patroni, which cannot repair a standby that was away for too long."""
    addresses = {
        "PATRONI_NAME": NAME,
        "PATRONI_RESTAPI_CONNECT_ADDRESS": f"{NAME}-peer:{PATRONI}",
        "PATRONI_POSTGRESQL_CONNECT_ADDRESS": f"{NAME}-peer:5432",
    }
    processes.append(subprocess.Popen(["patroni", "/etc/patroni.yml"], env=os.environ | addresses))
    earlier = None
    while True:
        for _ in range(10):
            pause(1)
        if (lost := lost_wal()) and lost == earlier:
            log("copies the data again, because the leader has deleted WAL that this standby needs")
            call(NAME, PATRONI, "/reinitialize", {"force": True})
        earlier = lost


def run_alone() -> None:
    """Runs PostgreSQL without Patroni, with the settings that the extensions in a dump need."""
    create_database()
    settings = yaml.safe_load(Path("/etc/patroni.yml").read_text())["bootstrap"]["dcs"]
    parameters = settings["postgresql"]["parameters"]
    options = [f"--{name}={value}" for name, value in parameters.items()]
    processes.append(subprocess.Popen(["postgres", *options, "--listen_addresses="]))
    while True:
        pause()


def stop() -> None:
    """Hands the leadership over, and stops Patroni before etcd, which it needs."""
    # Patroni would also hand over at its signal, but its API is then silent, which costs 2 s.
    if is_leader(NAME):
        call(NAME, PATRONI, "/switchover", {"leader": NAME}, timeout=25)
    for process in reversed(processes):
        process.terminate()
        process.wait()


def main() -> None:
    global is_member
    try:
        fcntl.flock(os.open(VOLUME, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit(f"member: another container runs {NAME} on this volume")
    for number in [signal.SIGINT, signal.SIGTERM]:
        signal.signal(number, lambda *_: stop_requested.set())
    clean_up()
    is_member = ETCD_DATA.exists()
    server = ThreadingHTTPServer(("0.0.0.0", STATE), StateHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        if IS_LOADING_DUMP:
            run_alone()
        enter_cluster()
        run_patroni()
    finally:
        stop()


main()
