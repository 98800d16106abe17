import json

import httpx

transport = httpx.HTTPTransport(uds="/run/arpanet2/agent.sock")
client = httpx.Client(base_url="http://agent", transport=transport, timeout=60)

with client.stream("GET", "/v1/events", params={"state": True}) as response:
    for line in response.raise_for_status().iter_lines():
        if line.startswith("data:"):
            event = json.loads(line.removeprefix("data:"))
            if event["type"] == "container":
                change = "was removed" if event["removed"] else "exists"
                print(event["container"]["name"], change, "on", event["node"], flush=True)
