"""TCP between simulated machines, as Linux shows it to programs.

- Bytes arrive in order, late, and now and then in two pieces.
- A sender is at most `WINDOW_BYTES` ahead of what the other end has read.
- Packets that cannot arrive are sent again at growing intervals, until `TCP_USER_TIMEOUT`.
- The kernel of a dead process closes its connections. A machine without power says nothing, and
  responds with a reset once it is back; keepalive probes notice both.
"""

from __future__ import annotations

import errno
import select
import socket
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple, TypeAlias

import xxhash

from ....common.platforms import tcp_option
from .kernel import Machine, Process, Signal, kernel

WINDOW_BYTES: Final = 256 << 10
LATENCY_S: Final = 0.0005
SPLIT_SHARE: Final = 0.05
"""Share of writes that arrive in two pieces."""
RESEND_S: Final = 0.2
RESEND_S_MAX: Final = 120.0
GIVE_UP_S: Final = 900.0
"""Time for which packets are retransmitted if `TCP_USER_TIMEOUT` is not set."""
ANY: Final = "0.0.0.0"  # noqa: S104  # in the simulation
LOCALHOST: Final = "127.0.0.1"

Address: TypeAlias = tuple[str, int]

machines: Final[dict[str, Machine]] = {}
"""Machines by name and by address."""
last_listener: Final[dict[int, Machine]] = {}
"""The machine that listened last on each port."""
send_hooks: Final[list[Callable[[Endpoint, bytes], None]]] = []
"""Callbacks that see each write before it is sent, in the thread that writes."""
_listeners: Final[dict[tuple[str, int], Endpoint]] = {}


def add_machine(name: str, address: str) -> Machine:
    machine = machines[name.lower()] = machines[address] = Machine(name, address)
    return machine


def resolve_host(host: str) -> str:
    """Resolve a host name or address; raise NotSimulated if no simulated machine has it."""
    if host in ("", ANY, "localhost", LOCALHOST, "::", "::1"):
        return LOCALHOST
    if host.lower() not in machines:
        kernel.refuse(
            f"{host} is not in the simulation: give a stand-in that name, as in "
            f"sim.run({host!r}, serve), or use sim.urls"
        )
    return machines[host.lower()].address


class State:
    """A socket's states."""

    NEW, LISTENING, CONNECTING, OPEN, BROKEN, CLOSED = range(6)


class Flag(Enum):
    SYN = auto()
    SYN_ACK = auto()
    FIN = auto()
    RST = auto()


class Packet(NamedTuple):
    content: bytes | Flag
    sent_at: float
    arrives_at: float
    boots: int
    """The sender's power loss count at send time; a later power loss drops the packet."""


class Endpoint:
    """The kernel's side of one socket."""

    def __init__(self, process: Process) -> None:
        self.state = State.NEW
        self.local: Address = (ANY, 0)
        self.remote: Address | None = None
        self.options: dict[tuple[int, int], int | bytes] = {}
        self.error = 0
        """The errno that the next call reports."""
        self.received = bytearray()
        self.has_ended = False
        """True once nothing more will be received."""
        self.is_shut = False
        """True once nothing more may be sent."""
        self.accepted: deque[Endpoint] = deque()
        self.changed = Signal()
        self.watchers: dict[int, Callable[[], None]] = {}
        """A callback for each poller that watches this socket."""
        self.descriptors = 0
        self.target = process.machine
        """The machine at the other end."""
        self._process = process
        self._machine = process.machine
        self._is_muted = False
        self._other: Endpoint | None = None
        self._way: deque[Packet] = deque()
        self._way_bytes = 0
        self._is_probing = False
        process.held[self.close] = None

    # ---- calls from programs

    def events(self, wanted: int) -> int:
        """Return those of the `wanted` poll events that are pending."""
        if self.state == State.OPEN:
            readable = wanted & select.POLLIN if self.received or self.has_ended else 0
            return readable | (select.POLLOUT if wanted & select.POLLOUT and self.room() else 0)
        if self.state == State.BROKEN:
            return wanted & (select.POLLIN | select.POLLOUT | select.POLLHUP)
        return wanted & select.POLLIN if self.accepted else 0

    def room(self) -> int:
        unread = len(self._other.received) if self._other is not None else 0
        return max(0, WINDOW_BYTES - self._way_bytes - unread)

    def bind(self, address: Address) -> None:
        if (self._machine.name, address[1]) in _listeners:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        self.local = (address[0] or ANY, address[1] or 32_768 + kernel.number() % 28_000)

    def listen(self) -> None:
        if self.state != State.LISTENING:
            self.bind(self.local)
            self.state = State.LISTENING
            _listeners[self._machine.name, self.local[1]] = self
            last_listener[self.local[1]] = self._machine

    def connect(self, address: Address) -> None:
        """Start connecting to `address` without waiting.

        On localhost, a port with no local listener reaches the machine that last listened on it.
        """
        host, port = self.remote = resolve_host(address[0]), address[1]
        if host != LOCALHOST:
            self.target = machines[host]
        elif (self._machine.name, port) not in _listeners:
            self.target = last_listener.get(port, self._machine)
        self.bind((self._machine.address, self.local[1]))
        self.state = State.CONNECTING
        self._emit(Flag.SYN)

    def pair_with(self, other: Endpoint) -> None:
        self._other, other._other = other, self
        self.target, other.target = other._machine, self._machine
        self.state = other.state = State.OPEN

    def send(self, data: bytes) -> None:
        """Send `data`, which must fit in the send window (`room`)."""
        if self.remote is None:  # a socket pair
            assert self._other is not None
            self._other._receive(data)
            return
        for hook in send_hooks:
            hook(self, data)
        kernel.trace.add_digest(self._machine.name, xxhash.xxh3_64_digest(data), str)
        self._way_bytes += len(data)
        if len(data) > 1 and kernel.chance.random() < SPLIT_SHARE:
            at = kernel.chance.randrange(1, len(data))
            self._emit(data[:at])
            data = data[at:]
        self._emit(data)

    def read(self, size: int, *, peeks: bool) -> bytes:
        data = bytes(self.received[:size])
        if not peeks:
            other = self._other
            was_full = other is not None and not other.room()
            del self.received[:size]
            if other is not None and was_full:
                other._notify()
        return data

    def shutdown_write(self) -> None:
        if not self.is_shut:
            self.is_shut = True
            self._emit(Flag.FIN)

    def close(self) -> None:
        state, self.state = self.state, State.CLOSED
        self._process.held.pop(self.close, None)
        if state == State.LISTENING:
            del _listeners[self._machine.name, self.local[1]]
            for endpoint in self.accepted:
                endpoint.close()
        elif state == State.CONNECTING or (state == State.OPEN and self._sends_reset()):
            self._emit(Flag.RST)
        elif state == State.OPEN:
            self.shutdown_write()
        self.received.clear()
        self._notify()

    def _sends_reset(self) -> bool:
        """Return whether `close` sends RST: data is unread, or `SO_LINGER` is on with time 0."""
        linger = self.options.get((socket.SOL_SOCKET, socket.SO_LINGER))
        is_rude = isinstance(linger, bytes) and any(linger[:4]) and not any(linger[4:])
        return is_rude or bool(self.received)

    def keep_alive(self) -> None:
        """Begin to probe the other end, if `SO_KEEPALIVE` is set."""
        if not self._is_probing and self.options.get((socket.SOL_SOCKET, socket.SO_KEEPALIVE)):
            self._is_probing = True
            kernel.scheduler.after(1.0, partial(self._probe, 0))  # its timing is set meanwhile

    # ---- the network

    def sever(self, silence_s: float, *, still_sends: bool) -> None:
        """Drop all further packets, as a failing proxy does, and reset both ends after `silence_s`.

        With `still_sends`, only the other end's packets are dropped.
        """
        assert self._other is not None
        self._other._is_muted = True
        if not still_sends:
            self._is_muted = True
        for end in self, self._other:
            kernel.scheduler.after(silence_s, partial(end._break_connection, errno.ECONNRESET))

    def _emit(self, content: bytes | Flag) -> None:
        if self._is_muted or not self._machine.has_power:
            return
        now = kernel.scheduler.now
        delay_s = kernel.delay_s(LATENCY_S) + self._machine.slow_links[self.target.name].delay_s()
        packet = Packet(content, now, now + delay_s, self._machine.boots)
        self._way.append(packet)
        if len(self._way) == 1:
            kernel.scheduler.at(packet.arrives_at, self._arrive)

    def _arrive(self) -> None:
        """Deliver the oldest packet in flight, or schedule a retransmission if it cannot arrive."""
        packet = self._way[0]
        if packet.boots != self._machine.boots:
            self._way.popleft()
        elif self._machine.reaches(self.target):
            self._deliver(packet.content)
            self._way.popleft()
        else:
            waited_s = kernel.scheduler.now - packet.sent_at
            left_s = (self._option("TCP_USER_TIMEOUT", 0) / 1000 or GIVE_UP_S) - waited_s
            if left_s > 0 and not (packet.content is Flag.SYN and self.state == State.CLOSED):
                pause_s = min(waited_s + RESEND_S, RESEND_S_MAX, left_s + 0.001)
                kernel.scheduler.after(pause_s, self._arrive)
                return
            self._way.clear()
            self._break_connection(errno.ETIMEDOUT)
        if self._way:
            kernel.scheduler.at(self._way[0].arrives_at, self._arrive)

    def _deliver(self, content: bytes | Flag) -> None:
        if isinstance(content, bytes):
            self._way_bytes -= len(content)
        if self._other is not None:
            self._other._receive(content)
        elif content is Flag.SYN:
            assert self.remote is not None
            listener = _listeners.get((self.target.name, self.remote[1]))
            if listener is None:
                refuse = partial(self._break_connection, errno.ECONNREFUSED)
                kernel.scheduler.after(kernel.delay_s(LATENCY_S), refuse)
            else:
                listener._accept(self)

    def _accept(self, client: Endpoint) -> None:
        server = Endpoint(self._process)
        assert client.remote is not None
        server.local, server.remote = client.remote, client.local
        server._other, client._other, server.target = client, server, client._machine
        server.state = State.OPEN
        server._emit(Flag.SYN_ACK)
        self.accepted.append(server)
        self._notify()

    def _receive(self, content: bytes | Flag) -> None:
        if content is Flag.RST:
            self._break_connection(errno.EPIPE if self.has_ended else errno.ECONNRESET)
        elif self.state in (State.CLOSED, State.BROKEN):
            if content is not Flag.FIN:
                self._emit(Flag.RST)
        else:
            if isinstance(content, bytes):
                self.received += content
            self.has_ended |= content is Flag.FIN
            self.state = State.OPEN
            self._notify()

    def _break_connection(self, error: int) -> None:
        if self.state in (State.CONNECTING, State.OPEN):
            self.state, self.error = State.BROKEN, error
            self._notify()

    def _probe(self, misses: int) -> None:
        other = self._other
        if self.state != State.OPEN or other is None:
            return
        if not self._machine.reaches(self.target):
            if misses >= self._option("TCP_KEEPCNT", 9):
                self._break_connection(errno.ETIMEDOUT)
            again_s = self._option("TCP_KEEPINTVL", 75)
            kernel.scheduler.after(again_s, partial(self._probe, misses + 1))
        elif other.state != State.OPEN and not other._way and not self.has_ended:
            self._break_connection(errno.ECONNRESET)
        else:
            kernel.scheduler.after(self._option("TCP_KEEPIDLE", 7200), partial(self._probe, 0))

    def _option(self, name: str, default: int) -> int:
        value = self.options.get((socket.IPPROTO_TCP, tcp_option(name) or -1))
        return value if isinstance(value, int) else default

    def _notify(self) -> None:
        self.changed.notify()
        for watcher in self.watchers.values():
            watcher()
