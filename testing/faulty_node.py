"""`cute node` with injectable clock and connection faults; tests run their nodes this way.

    python -m cute_logger.testing.faulty_node node --id n1 --data …

On every change, stdin delivers all active faults as one line of JSON; the first line arrives before
the node starts. An empty line on stdout confirms that they are in effect. When stdin ends, the
parent process is gone, and the node exits at once.

A node that is cut off from another one sends it nothing, and cannot connect to it to forward
requests; both ends get the fault. Clients still reach every node.

Between two tests, the fixture can delete immutable streams: see `_delete_stream`.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
from collections.abc import Iterable
from typing import Any, Final

from ..node.cli.main import main
from ..node.cli.node_command import quick_imports
from .local_node import CLEARING

with quick_imports():
    from aiohttp import web

    from ..node.http import app, forward
    from ..node.http.request import Request
    from ..replication import replica
    from ..replication.raft.messages import Message
    from ..replication.state.commands import DeleteStream
    from ..replication.state.machine import StateMachine
    from ..replication.state.settings import IMMUTABLE
    from ..replication.transport.peers import Peers

CONNECT_S: Final = 1.0
"""The time for which a node tries to connect to the leader before it gives up."""
_true_time_ns: Final = time.time_ns
_true_delete_stream: Final = StateMachine._delete_stream
_orders: Final = open(0, "rb", buffering=0)  # noqa: SIM115  # open as long as the process lives
"""Unbuffered stdin: a thread would still hold a buffer's lock when the process exits."""


class Faults:
    """The faults that are currently injected into this node."""

    def __init__(self) -> None:
        self.clock_shift_ns = 0
        self.cut_off_from: frozenset[str] = frozenset()

    def apply_line(self, line: bytes) -> frozenset[str]:
        """Apply the faults in a line of JSON; return the nodes that can be reached again."""
        fields = json.loads(line)
        before, self.cut_off_from = self.cut_off_from, frozenset(fields["cut_off_from"])
        self.clock_shift_ns = fields["clock_shift_ns"]
        return before - self.cut_off_from

    def time_ns(self) -> int:
        return _true_time_ns() + self.clock_shift_ns


_faults: Final = Faults()


class FaultyPeers(Peers):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._loop = asyncio.get_running_loop()
        threading.Thread(target=self._follow_fault_updates, daemon=True).start()

    def emit(self, peer: str, message: Message) -> None:
        if peer not in _faults.cut_off_from:
            super().emit(peer, message)

    def _follow_fault_updates(self) -> None:
        for line in _orders:
            self._loop.call_soon_threadsafe(self._apply_update, line)
        os._exit(0)

    def _apply_update(self, line: bytes) -> None:
        self._reconnect(_faults.apply_line(line))
        os.write(sys.stdout.fileno(), b"\n")

    def _reconnect(self, peers: Iterable[str]) -> None:
        """Abort the connections to `peers`: one that dropped messages must not stay open."""
        for peer in peers & self.outbound.keys():
            self.outbound[peer].transport.abort()


class FaultyForwarder(forward.Forwarder):
    async def _send(
        self, request: Request, body: bytes, base_url: str, timeout_s: float
    ) -> web.Response:
        if request.context.live_replica().status.leader_id in _faults.cut_off_from:
            await asyncio.sleep(CONNECT_S)
            raise forward.NotConnected("this node is cut off")
        return await super()._send(request, body, base_url, timeout_s)


def _delete_stream(machine: StateMachine, command: DeleteStream, index: int, term: int) -> object:
    """Delete a stream, even an immutable one while the stream `CLEARING` exists.

    That switch is replicated state, so a node that replays its log decides the same again.
    """
    if CLEARING in machine.streams and (stream := machine.streams.get(command.name)):
        stream.config = {**stream.config, IMMUTABLE: False}
    return _true_delete_stream(machine, command, index, term)


def install_hooks() -> None:
    """Replace the node's clock, peers, forwarder and deletion of streams."""
    replaced: list[tuple[Any, str, Any]] = [
        (time, "time_ns", _faults.time_ns),
        (time, "time", lambda: _faults.time_ns() / 1e9),
        (replica, "Peers", FaultyPeers),
        (app, "Forwarder", FaultyForwarder),
        (StateMachine, "_delete_stream", _delete_stream),
    ]
    for owner, name, value in replaced:
        setattr(owner, name, value)


if __name__ == "__main__":
    _faults.apply_line(_orders.readline())
    install_hooks()
    main()
