"""Uses Testcontainers as a test suite does: a built image, a network, waits, exec and ports."""

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import urlopen

from testcontainers.core.container import DockerContainer
from testcontainers.core.image import DockerImage
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import HttpWaitStrategy, LogMessageWaitStrategy

DOCKERFILE = """
FROM arpanet2-lab
CMD echo $NAME > /tmp/index.html; httpd -p 8000 -h /tmp; echo ready; exec sleep 3600
"""

with ExitStack() as stack:
    context = Path(stack.enter_context(TemporaryDirectory()))
    (context / "Dockerfile").write_text(DOCKERFILE)
    image = str(stack.enter_context(DockerImage(path=context, tag="server:test")))
    network = stack.enter_context(Network())

    def server(name: str) -> DockerContainer:
        container = DockerContainer(image).with_env("NAME", name)
        return container.with_network(network).with_network_aliases(name)

    names = ["first", "second", "third"]
    servers = [
        stack.enter_context(server(name).waiting_for(LogMessageWaitStrategy("ready")))
        for name in names
    ]

    # Clients expect each random port on localhost.
    for _ in range(3):
        front = server("front").with_exposed_ports(8000).waiting_for(HttpWaitStrategy(8000))
        stack.enter_context(front)
        url = f"http://{front.get_container_host_ip()}:{front.get_exposed_port(8000)}"
        assert urlopen(url, timeout=30).read() == b"front\n"

    for name in names:
        result = front.exec(["wget", "-qO-", f"http://{name}:8000"])
        assert (result.exit_code, result.output) == (0, f"{name}\n".encode()), result

    nodes = {server.get_wrapped_container().attrs["Node"]["Name"] for server in servers}
    print(f"{len(servers)} servers on {len(nodes)} nodes")
