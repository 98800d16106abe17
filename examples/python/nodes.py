import httpx
from arpanet2 import Client
from arpanet2.api.cluster import list_nodes

transport = httpx.HTTPTransport(uds="/run/arpanet2/agent.sock")
nodes = list_nodes.sync(client=Client("http://agent", httpx_args={"transport": transport}))
print([node.name for node in nodes] if isinstance(nodes, list) else nodes)
