"""Forwards 127.0.0.1:8080 of a lab host to its agent, because schemathesis needs TCP."""

import asyncio
import contextlib


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    agent_reader, agent_writer = await asyncio.open_unix_connection("/run/arpanet2/agent.sock")
    await asyncio.gather(copy(reader, agent_writer), copy(agent_reader, writer))


async def main() -> None:
    server = await asyncio.start_server(forward, "127.0.0.1", 8080)
    print("listening", flush=True)
    await server.serve_forever()


asyncio.run(main())
