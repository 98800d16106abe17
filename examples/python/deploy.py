import sys
import time
from typing import TypeVar, cast

import httpx
from arpanet2 import Client
from arpanet2.api.agent import read_status
from arpanet2.api.cluster import has_quorum
from arpanet2.api.containers import (
    drain_container_on_node,
    list_cluster_containers,
    remove_container_on_node,
    run_container_on_node,
    stop_container_on_node,
)
from arpanet2.api.records import list_records
from arpanet2.models import Check, ContainerSpec, ErrorReport, NodeContainer, ServiceRequest

REPLICAS = 3
T = TypeVar("T")
transport = httpx.HTTPTransport(uds="/run/arpanet2/agent.sock")
client = Client("http://agent", httpx_args={"transport": transport})


def ok(result: T | ErrorReport | None) -> T:
    if isinstance(result, ErrorReport):
        raise RuntimeError(result.to_dict())
    return cast(T, result)


def passes(one: NodeContainer) -> bool:
    return bool(one.combined_health and one.combined_health.state == "passing")


def step() -> None:
    """Takes one step towards REPLICAS containers of the image in the record `web/image`."""
    records = ok(list_records.sync(client=client))
    if "web/image" not in records:
        return
    image = records["web/image"]
    # One node acts: the lowest one on the side of the majority. Nodes are sorted by address.
    status = ok(read_status.sync(client=client))
    nodes = [node for node in status.nodes if node.state != "down"]
    if nodes[0].address != status.node.address or not ok(has_quorum.sync(client=client)):
        return
    # A live node that does not answer may still run replicas.
    listing = ok(list_cluster_containers.sync(client=client))
    if {one.node for one in listing.unreachable} & {node.address for node in nodes}:
        return
    web = [one for one in listing.containers if one.name.startswith("my-paas-")]
    current = [one for one in web if one.state == "running" and one.spec.image == image]
    passing = sum(map(passes, web))

    surplus = [one for one in web if one not in current or len(current) > REPLICAS]
    surplus = [one for one in surplus if not passes(one) or passing > REPLICAS]
    usable = [node.address for node in nodes if not node.drained]
    if surplus:
        one = min(surplus, key=lambda one: (passes(one), one in current))
        if one.state == "running":
            ok(drain_container_on_node.sync(one.node, one.name, client=client))
            time.sleep(1)  # It has left DNS, and finishes its requests.
            ok(stop_container_on_node.sync(one.node, one.name, client=client))
        ok(remove_container_on_node.sync(one.node, one.name, client=client))
    elif len(current) < REPLICAS and len(web) <= REPLICAS and usable:
        names = {f"my-paas-{number}" for number in range(REPLICAS + 1)}
        spec = ContainerSpec(
            name=min(names - {one.name for one in web}),
            image=image,
            nets=["10.1.0.0/16"],
            service=ServiceRequest(name="web", port=80),
            checks=[Check(probe="http:/")],
        )
        node = min(usable, key=lambda node: sum(one.node == node for one in current))
        ok(run_container_on_node.sync(node, client=client, body=spec))


while True:
    try:
        step()
    except (RuntimeError, httpx.TransportError) as error:
        print(error, file=sys.stderr)
    time.sleep(0.5)
