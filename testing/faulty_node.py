"""`cute node` with injectable clock, disk and connection faults; tests run their nodes this way.

    python -m cute_logger.testing.faulty_node node --id n1 --data …

On every change, stdin delivers all active faults as one line of JSON; the first line arrives before
the node starts. An empty line on stdout confirms that they are in effect. When stdin ends, the
parent process is gone, and the node exits at once.

A node that is cut off from another one sends it nothing, and cannot connect to it to forward
requests. A slow link delays messages at their sender. Both ends get these faults; clients' own
connections have neither: their faults are in `faulty_requests.py` and `faulty_reads.py`.

Between two tests, the fixture can remove what a real node keeps: see `_delete_stream`.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final

from ..commands.cli.main import main
from ..commands.cli.node.start import quick_imports
from .local_node import CLEARING, DELAY_S_MAX
from .request_fault import RequestFault

with quick_imports():
    from aiohttp import web

    from ..node.http import app, forward
    from ..node.http.leader_watch import NotConnected, ResponseLost
    from ..node.http.relay.messages import RelayedAppend
    from ..node.http.request import Outgoing, Request
    from ..replication import replica
    from ..replication.raft.messages import Hello, Message, encode_frame
    from ..replication.state.commands import DeleteStream
    from ..replication.state.handlers import streams as stream_handlers
    from ..replication.state.replicated_state import ReplicatedState
    from ..replication.state.settings import IMMUTABLE
    from ..replication.transport import peers
    from ..replication.transport.links import SEND_BUFFER_BYTES_MAX, Outbound
    from ..storage import filesystem
    from . import faulty_reads, faulty_requests

CONNECT_S: Final = 1.0
"""The time for which a node tries to connect to the leader before it gives up."""
RECHECK_S: Final = 0.1
_true_time_ns: Final = time.time_ns
_true_delete_stream: Final = stream_handlers.delete_stream
_true_write_at: Final = filesystem.OsFile.write_at
_orders: Final = open(0, "rb", buffering=0, closefd=False)  # noqa: SIM115  # standard input
"""Unbuffered stdin: a thread would still hold a buffer's lock when the process exits."""


class Faults:
    """The faults that are currently injected into this node."""

    def __init__(self) -> None:
        self.clock_shift_ns = 0
        self.cut_off_from: frozenset[str] = frozenset()
        self.sync_delay_s = 0.0
        """Time added to each fsync; infinite while the disk hangs."""
        self.link_delays_s: dict[str, float] = {}
        """One-way delays by peer."""
        self.on_update: Callable[[], object] = lambda: None
        self._changed = threading.Condition()

    def apply_line(self, line: bytes) -> None:
        """Apply the faults in a line of JSON."""
        fields = json.loads(line)
        self.cut_off_from = frozenset(fields["cut_off_from"])
        self.clock_shift_ns = fields["clock_shift_ns"]
        self.link_delays_s = fields["link_delays_s"]
        faulty_reads.node_id = fields["node"]
        faulty_requests.faults[:] = [RequestFault(**fault) for fault in fields["request_faults"]]
        with self._changed:
            self.sync_delay_s = fields["sync_delay_s"]
            self._changed.notify_all()

    def follow_updates(self) -> None:
        """Apply each line of stdin. Needs its own thread: any other may be waiting for the disk."""
        with suppress(BrokenPipeError):
            for line in _orders:
                self.apply_line(line)
                with suppress(RuntimeError):  # the event loop has closed
                    self.on_update()
                os.write(sys.stdout.fileno(), b"\n")
        os._exit(0)

    def wait_for_disk(self) -> None:
        """Block for the disk's delay, which may change meanwhile."""
        began = time.monotonic()
        with self._changed:
            while (left_s := began + self.sync_delay_s - time.monotonic()) > 0:
                self._changed.wait(min(left_s, DELAY_S_MAX))

    def time_ns(self) -> int:
        return _true_time_ns() + self.clock_shift_ns


_faults: Final = Faults()


class FaultyOutbound(Outbound):
    """A link that drops its messages, or delays them in order."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._has_dropped = False
        self._delayed: deque[tuple[float, bytes]] = deque()
        """Frames with the times at which they were sent."""
        self._delayed_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def send(self, message: Message) -> None:
        if self._has_dropped or (
            self.peer in _faults.cut_off_from and not isinstance(message, Hello)
        ):
            self._has_dropped = True
        elif self._delayed or _faults.link_delays_s.get(self.peer):
            frame = b"".join(encode_frame(message))
            self._delayed.append((time.monotonic(), frame))
            self._delayed_bytes += len(frame)
            self.flush()
        else:
            super().send(message)

    def flush(self) -> None:
        """Write the frames that are due. Once a partition ends, abort a link that dropped any."""
        if self._timer is not None:
            self._timer.cancel()
        if self.transport.is_closing() or self.peer in _faults.cut_off_from:
            return
        buffered = self._delayed_bytes + self.transport.get_write_buffer_size()
        if self._has_dropped or buffered > SEND_BUFFER_BYTES_MAX:
            self.transport.abort()
        while self._delayed and not self.transport.is_closing():
            sent_at, frame = self._delayed[0]
            if (left_s := sent_at + _faults.link_delays_s[self.peer] - time.monotonic()) > 0:
                self._timer = asyncio.get_running_loop().call_later(left_s, self.flush)
                return
            self._delayed.popleft()
            self._delayed_bytes -= len(frame)
            self.transport.write(frame)


class FaultyPeers(peers.Peers):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        _faults.on_update = partial(asyncio.get_running_loop().call_soon_threadsafe, self._flush)

    def _flush(self) -> None:
        for link in self.outbound.values():
            assert isinstance(link, FaultyOutbound)
            link.flush()


class FaultyForwarder(forward.Forwarder):
    async def _send(
        self, request: Request, outgoing: Outgoing, base_url: str, timeout_s: float
    ) -> web.Response:
        return await _cross_link(
            request, partial(super()._send, request, outgoing, base_url, timeout_s)
        )

    async def _relay(self, request: Request, append: RelayedAppend) -> web.Response | None:
        term = request.context.live_replica().status.term
        try:  # the relay does not watch an append while it is held up here
            async with self._leader_watch.timeout_when_deposed(request.context, term):
                return await _cross_link(request, partial(super()._relay, request, append))
        except TimeoutError as error:
            raise ResponseLost("the leader changed") from error


async def _cross_link[T](request: Request, send: Callable[[], Awaitable[T]]) -> T:
    """Call `send` under the faults of the link to the leader."""
    leader = request.context.live_replica().status.leader_id or ""
    if leader in _faults.cut_off_from:
        await asyncio.sleep(CONNECT_S)
        raise NotConnected("this node is cut off")
    await _wait_for_link(leader)
    response = await send()
    await _wait_for_link(leader)
    return response


async def _wait_for_link(peer: str) -> None:
    """Wait for the link's delay, which may change meanwhile."""
    began = time.monotonic()
    while (left_s := began + _faults.link_delays_s.get(peer, 0) - time.monotonic()) > 0:
        await asyncio.sleep(min(left_s, RECHECK_S))


def _sync(true_sync: Callable[[int], None], descriptor: int) -> None:
    _faults.wait_for_disk()
    true_sync(descriptor)


def _write_at(*args: Any) -> None:
    if _faults.sync_delay_s == inf:
        _faults.wait_for_disk()
    _true_write_at(*args)


def _delete_stream(state: ReplicatedState, command: DeleteStream, index: int, term: int) -> object:
    """Delete a stream, even an immutable one while the stream `CLEARING` exists.

    That switch is replicated state, so a node that replays its log decides the same again. Its own
    deletion drops the idempotency keys of all transactions.
    """
    if command.name == CLEARING:
        for table in state.transaction_tables:
            table.drop_oldest(table.count)
    if CLEARING in state.streams and (stream := state.streams.get(command.name)):
        stream.config = {**stream.config, IMMUTABLE: False}
    return _true_delete_stream(state, command, index, term)


def install_hooks() -> None:
    """Replace the node's clock, disk writes, peers, forwarder, requests and deletion of streams."""
    replaced: list[tuple[Any, str, Any]] = [
        (time, "time_ns", _faults.time_ns),
        (time, "time", lambda: _faults.time_ns() / 1e9),
        (filesystem, "_sync", partial(_sync, filesystem._sync)),
        (filesystem, "_sync_names", partial(_sync, filesystem._sync_names)),
        (filesystem.OsFile, "write_at", _write_at),
        (peers, "Outbound", FaultyOutbound),
        (replica, "Peers", FaultyPeers),
        (app, "Forwarder", FaultyForwarder),
        (stream_handlers, "delete_stream", _delete_stream),
        *faulty_requests.hooks(),
        *faulty_reads.hooks(),
    ]
    for owner, name, value in replaced:
        setattr(owner, name, value)


if __name__ == "__main__":
    _faults.apply_line(_orders.readline())
    threading.Thread(target=_faults.follow_updates, daemon=True).start()
    install_hooks()
    main()
