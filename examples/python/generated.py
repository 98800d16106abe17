"""Deploys the image in its argument with the generated client."""

import sys

import httpx
from arpanet2 import Client
from arpanet2.api.deployments import apply_service_and_wait
from arpanet2.models import Applied, ApplyRequest, ContainerSpec, ServiceSpec

transport = httpx.HTTPTransport(uds="/run/arpanet2/agent.sock")
client = Client("http://agent", httpx_args={"transport": transport})
spec = ServiceSpec(name="wiki/web", container=ContainerSpec(image=sys.argv[1]))
response = apply_service_and_wait.sync_detailed(client=client, body=ApplyRequest(spec=spec))
if not isinstance(response.parsed, Applied):
    reason = response.parsed.message if response.parsed else "no reason"
    sys.exit(f"status {response.status_code}: {reason}")
print(response.parsed.deployment.running, "running")
