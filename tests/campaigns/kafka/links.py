"""A link from Kafka clients to a node, which delays requests and keeps each connection's order."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress

from cute_logger.node.kafka.protocol.envelope import KIND, SIZE
from cute_logger.node.kafka.protocol.messages import MESSAGES

from .brokers import HOST

_CLOSE_DELAY_S = 0.3
"""Time by which a client's close follows its last request, so that the node handles that."""


class Link:
    def __init__(self, node_port: int) -> None:
        self._node_port = node_port
        self._gates: dict[str, asyncio.Event] = {}
        self._waiting: set[asyncio.StreamWriter] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self.delayed_count = 0

    def hold(self, *requests: str) -> None:
        """Delay the requests with these names, and all that follow them on their connections."""
        self._gates |= {name: asyncio.Event() for name in requests}

    def release(self, *requests: str) -> None:
        """Deliver the requests with these names, or all."""
        for name in requests or list(self._gates):
            if name in self._gates:
                self._gates.pop(name).set()

    def disconnect_waiting(self) -> None:
        """Disconnect the clients whose requests are delayed. Those are still delivered."""
        for client in self._waiting:
            client.close()

    async def wait_closed(self) -> None:
        """Wait for the end of all connections, once their clients have exited."""
        self.release()
        await asyncio.gather(*self._tasks)

    async def serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        self._tasks.append(asyncio.current_task())
        with closing(client), suppress(OSError):
            responses, node = await asyncio.open_connection(HOST, self._node_port)
            responding = asyncio.create_task(_copy(responses, client))
            with closing(node):
                with suppress(asyncio.IncompleteReadError, OSError):
                    while not responding.done():
                        node.write(await self._next_request(requests, client))
                await asyncio.sleep(_CLOSE_DELAY_S)
            await responding

    async def _next_request(
        self, requests: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> bytes:
        request = await requests.readexactly(SIZE.size)
        request += await requests.readexactly(*SIZE.unpack(request))
        if gate := self._gates.get(MESSAGES[KIND.unpack_from(request)[1]].name):
            self.delayed_count += 1
            self._waiting.add(client)
            await gate.wait()
            self._waiting.remove(client)
        return request


async def _copy(responses: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
    with closing(client), suppress(OSError):
        while data := await responses.read(1 << 16):
            if not client.is_closing():
                client.write(data)
