"""A relay that puts a link between the Python client and a node."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing, suppress

from .behaviours import in_background
from .connection import Connection, Link


async def relay(listener: socket.socket, port: int, link: Link) -> None:
    """Connect each client of `listener` to the node at `port`, until cancelled."""
    listener.setblocking(False)
    async with asyncio.TaskGroup() as tasks:
        while True:
            client, _ = await asyncio.get_running_loop().sock_accept(listener)
            tasks.create_task(_serve(client, port, link))


async def _serve(client: socket.socket, port: int, link: Link) -> None:
    loop = asyncio.get_running_loop()

    async def to_node() -> None:
        while data := await loop.sock_recv(client, 1 << 18):
            await node.send(data)

    async def to_client() -> None:
        while True:
            await loop.sock_sendall(client, await node.receive())

    with client, suppress(OSError), closing(await Connection.open(port, None, link)) as node:
        async with in_background([to_client()]):
            await to_node()
