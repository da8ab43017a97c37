"""Bytes that pass a `MeteredTransport` arrive whole and in order, and count until they are sent."""

from __future__ import annotations

import asyncio
import socket
import ssl
import weakref
from collections.abc import AsyncIterator, Callable
from functools import partial
from itertools import pairwise
from random import Random

import pytest

from cute_logger.common.tls import handshakes
from cute_logger.common.tls.protocol import RECORD_BYTES
from cute_logger.common.units import KiB, MiB
from cute_logger.node.requests import metered_transport
from cute_logger.node.requests.admission.skipping import Skipper
from cute_logger.node.requests.gathered_writes import BYTES_MAX, PARTS_MAX, send_gathered
from cute_logger.node.requests.metered_transport import _STEP_BYTES, PAUSE_BYTES, PIECE_BYTES
from support.extent import extent
from support.metered_link import Link, linked
from support.patience import relax
from support.seeds import SEED, seeds
from support.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.slow, pytest.mark.interpreter, pytest.mark.seeded]

DATA = Random(0).randbytes(6 * MiB)
ALL = float("inf")
only_plain = pytest.mark.parametrize("link", ["plain"], indirect=True)
only_tls = pytest.mark.parametrize("link", ["TLS"], indirect=True)


@pytest.fixture(params=["plain", "TLS"])
async def link(request, tmp_path, caplog, monkeypatch) -> AsyncIterator[Link]:
    relax(monkeypatch, handshakes, CLOSING_S=DEADLINE_S)  # it would drop what is still unsent
    async with linked(tmp_path, is_tls=request.param == "TLS") as link:
        yield link
    assert not caplog.get_records("call")


class Successor(asyncio.Protocol):
    """A protocol that takes over a link's transport, and keeps each read."""

    def __init__(self, link: Link) -> None:
        self.reads: list[bytes] = []
        self.connection_lost = link.connection_lost
        link.transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        self.reads.append(data)


async def iterate(count: int) -> None:
    """Let the event loop run `count` iterations."""
    for _ in range(count):
        await asyncio.sleep(0)


def before_next_step(link: Link, action: Callable[[], None]) -> None:
    """Run `action` once: after the socket had room, and before the transport has used that room."""

    def schedule_and_resume() -> None:
        del link.transport.resume_writing
        asyncio.get_running_loop().call_soon(action)
        link.transport.resume_writing()

    link.transport.resume_writing = schedule_and_resume


# ---- all operations, in a random order

TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""The option's number. Builds of Python with old headers of Linux lack its name."""
SOCKET_OPTIONS = {
    "limited": [(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 * KiB)],
    "default": [],
    "low-water mark": [(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 256 * KiB)],
}
ENDINGS = ("close", "half-close", "abort", "reset")


def around(*thresholds: int) -> list[int]:
    return [threshold + change for threshold in thresholds for change in (-1, 0, 1)]


SIZES = [*around(1, RECORD_BYTES, PAUSE_BYTES, PIECE_BYTES, 2 * PIECE_BYTES), 5000, 100_000]
HUGE_SIZES = around(_STEP_BYTES, _STEP_BYTES + PIECE_BYTES, BYTES_MAX)
TLS_PIECE_BYTES_MAX = PIECE_BYTES + KiB


class Responses:
    """Random writes and the client's reads, with a model of the bytes and of their count."""

    def __init__(self, link: Link, chance: Random, monkeypatch: pytest.MonkeyPatch) -> None:
        self._link = link
        self._chance = chance
        self.written = bytearray()
        self.arrived = bytearray()
        self._passed_bytes = 0
        """Bytes that went to the socket or to the transport below."""
        self._last_piece_bytes = 0
        self._write_below = link.below.write
        monkeypatch.setattr(link.below, "write", self._record_piece)
        monkeypatch.setattr(metered_transport, "send_gathered", self._record_gathered)

    def _record_piece(self, piece) -> None:
        self._passed_bytes += len(piece)
        self._last_piece_bytes = len(piece)
        self._write_below(piece)

    def _record_gathered(self, transport, parts):
        rest = send_gathered(transport, parts)
        self._passed_bytes += sum(map(len, parts)) - sum(map(len, rest))
        return rest

    def _new_parts(self, sizes: list[int]) -> list:
        """Return random bytes of each size, in any kind of buffer, and expect them to arrive."""
        parts = []
        for size in sizes:
            start = self._chance.randrange(len(DATA) - size)
            kind = self._chance.choice((bytes, bytearray, memoryview))
            parts.append(kind(memoryview(DATA)[start : start + size]))
            self.written += parts[-1]
        return parts

    async def write(self) -> None:
        self._link.transport.write(*self._new_parts([self._chance.choice(SIZES)]))

    async def write_tiny(self) -> None:
        for part in self._new_parts(self._chance.choices((1, 2, 30), k=100)):
            self._link.transport.write(part)

    async def write_lines(self) -> None:
        await self._write_cut(self._chance.choice(SIZES), (0, 1, 2, 5, PARTS_MAX + 50))

    async def write_huge(self) -> None:
        await self._write_cut(self._chance.choice(HUGE_SIZES), (0, 40))

    async def _write_cut(self, size: int, cut_counts: tuple[int, ...]) -> None:
        """Write `size` bytes in parts, of which some are empty or end with a piece."""
        chance = self._chance
        cuts = [chance.randint(0, size) for _ in range(chance.choice(cut_counts))]
        if cuts:
            cuts += chance.choices((0, min(size, PIECE_BYTES), size), k=chance.randint(0, 3))
        bounds = [0, *sorted(cuts), size]
        sizes = [end - start for start, end in pairwise(bounds)]
        self._link.transport.writelines(iter(self._new_parts(sizes)))

    async def read(self) -> None:
        size = self._chance.choice((1, PAUSE_BYTES, PIECE_BYTES, MiB))
        await self._read(min(size, len(self.written) - len(self.arrived)))

    async def read_all(self) -> None:
        """Receive everything, without a further write that could restart a stalled transport."""
        await self._read(len(self.written) - len(self.arrived))
        await until(lambda: not (self._link.is_paused or self._link.budget.taken))

    async def _read(self, size: int) -> None:
        end = len(self.arrived) + size
        while len(self.arrived) < end:
            data = await self._link.read(1)
            assert data, f"expected {end} bytes, got {len(self.arrived)} and the connection's end"
            is_expected = self.written.startswith(data, len(self.arrived))
            assert is_expected, f"wrong bytes after the first {len(self.arrived)}"
            self.arrived += data
            self.check()

    def check(self) -> None:
        """Compare the count with what the kernel lacks. A piece counts whole until it is sent."""
        link = self._link
        buffered_bytes = link.socket_transport.get_write_buffer_size()
        assert buffered_bytes <= (TLS_PIECE_BYTES_MAX if link.tls else PIECE_BYTES)
        unsent_bytes = len(self.written) - self._passed_bytes
        if buffered_bytes:
            unsent_bytes += self._last_piece_bytes
        assert link.budget.taken == link.budget.unsent_bytes == unsent_bytes
        assert link.transport.get_write_buffer_size() == unsent_bytes
        assert link.is_paused or unsent_bytes <= PAUSE_BYTES


class Requests:
    """The client's random sends and the node's pauses and skips, with a model of what arrives."""

    def __init__(self, link: Link, chance: Random) -> None:
        self._link = link
        self._chance = chance
        self._expected = bytearray(DATA)
        """The bytes that the client will send, without those that are skipped."""
        self._sent_bytes = 0
        self._sending: asyncio.Task | None = None
        self._skipper: Skipper | None = None
        self._paused_at: int | None = None

    @property
    def _consumed_bytes(self) -> int:
        """Bytes that the node has received or skipped."""
        left = self._skipper.left if self._skipper else 0
        skipped_bytes = len(DATA) - len(self._expected) - left
        return len(self._link.received) + skipped_bytes

    async def send(self) -> None:
        """Send in the background, because a paused node may leave no room in the socket."""
        data = DATA[self._sent_bytes : self._sent_bytes + self._chance.choice(SIZES)]
        if data and (self._sending is None or self._sending.done()):
            self._sent_bytes += len(data)
            self._sending = asyncio.create_task(self._link.client.send(data))

    async def skip(self) -> None:
        start, size = len(self._link.received), self._chance.choice(SIZES)
        is_skipping = self._skipper is not None and self._skipper.left > 0
        if 0 < size <= len(self._expected) - start and not is_skipping:
            del self._expected[start : start + size]
            self._skipper = Skipper(self._link.transport, size)

    async def pause(self) -> None:
        self._link.transport.pause_reading()
        self._paused_at = self._consumed_bytes

    async def resume(self) -> None:
        self._link.transport.resume_reading()
        self._paused_at = None

    async def receive_all(self) -> None:
        await self.resume()
        if self._sending:
            await self._sending
        await until(lambda: self._consumed_bytes >= self._sent_bytes)
        assert self._consumed_bytes == self._sent_bytes

    def check(self) -> None:
        assert self._link.transport.is_reading() == (self._paused_at is None)
        assert self._paused_at in (None, self._consumed_bytes)
        is_expected = self._expected.startswith(self._link.received)
        assert is_expected, "the node received wrong bytes"


async def end_randomly(link: Link, responses: Responses, chance: Random, ending: str) -> None:
    """End the connection, go on using its transport, and compare what the client gets."""
    due_bytes = len(responses.written)
    if ending == "half-close":
        link.client.socket.shutdown(socket.SHUT_WR)
    elif ending == "reset":
        await link.client.leave("reset")
    else:
        getattr(link.transport, ending)()
    for _ in range(3):  # asyncio logs a warning after five writes to a closed socket
        await iterate(chance.randint(0, 2))
        if chance.random() < 0.3:
            link.transport.close()
        await chance.choice((responses.write, responses.write_lines))()
        assert link.budget.taken == link.transport.get_write_buffer_size()
    if ending != "reset":
        responses.arrived += await link.read(ALL)
        await link.client.leave("close")
    await until(lambda: link.is_lost)
    assert link.budget.taken == 0
    is_expected = responses.written.startswith(responses.arrived)
    assert is_expected, "the client received wrong bytes"
    if ending in ("close", "half-close"):
        assert len(responses.arrived) >= due_bytes
    if ending in ("close", "abort"):
        assert len(responses.arrived) <= due_bytes


@pytest.mark.parametrize("seed", seeds(extent(1, 10)))
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("kind", SOCKET_OPTIONS)
async def test_any_order_of_operations_keeps_the_bytes_and_their_count(
    link, kind, ending, seed, monkeypatch
) -> None:
    """The seed determines the operations, but not how many bytes the kernel takes at a time."""
    chance = Random(f"{seed} {kind} {ending} {bool(link.tls)}")
    for option in SOCKET_OPTIONS[kind]:
        link.socket.setsockopt(*option)
    if chance.random() < 0.5:  # few sockets have room for a whole step of the true size
        monkeypatch.setattr(metered_transport, "_STEP_BYTES", 2 * PIECE_BYTES)
    responses, requests = Responses(link, chance, monkeypatch), Requests(link, chance)
    response_weights = {
        partial(iterate, 1): 30,
        responses.write: 12,
        responses.write_lines: 6,
        responses.write_tiny: 2,
        responses.read: 20,
        responses.read_all: 2,
    }
    weights = response_weights | {
        requests.send: 8,
        requests.skip: 3,
        requests.pause: 3,
        requests.resume: 4,
    }
    operations = chance.choices(list(weights), list(weights.values()), k=200)
    operations.insert(chance.randrange(len(operations)), responses.write_huge)
    operations.append(requests.receive_all)  # TCP resets a socket that closes with unread bytes
    operations += chance.choices(list(response_weights), list(response_weights.values()), k=20)
    for operation in operations:
        await operation()
        responses.check()
        requests.check()
    await end_randomly(link, responses, chance, ending)


# ---- writing


async def test_more_pieces_than_a_step_takes_all_arrive(link) -> None:
    link.limit_socket()
    link.transport.write(DATA[:MiB])
    tiny_writes = [b"%d," % number for number in range(500)]
    for data in tiny_writes:
        link.transport.write(data)
    assert await link.read_and_close() == DATA[:MiB] + b"".join(tiny_writes)


@pytest.mark.parametrize("size", [1, MiB])
@pytest.mark.parametrize("queued_bytes", [0, MiB])
async def test_write_just_before_a_step_keeps_its_place(link, queued_bytes, size) -> None:
    count = link.fill_socket(DATA[:PIECE_BYTES])
    link.transport.write(DATA[:queued_bytes])
    before_next_step(link, lambda: link.transport.write(DATA[-size:]))
    expected = DATA[:PIECE_BYTES] * count + DATA[:queued_bytes] + DATA[-size:]
    assert await link.read(len(expected)) == expected
    await until(lambda: not (link.is_paused or link.budget.taken))


async def test_bytes_of_the_transport_below_do_not_change_the_count(link) -> None:
    """TLS has messages of its own, which can also fill the socket."""
    count = link.fill_socket(DATA[:KiB])
    await link.read(count * KiB)
    await until(lambda: not link.budget.taken)
    link.below.write(DATA[:MiB])
    assert await link.read(MiB) == DATA[:MiB]
    assert link.budget.taken == 0


async def test_writer_pauses_only_above_the_threshold(link) -> None:
    link.fill_socket(DATA[:KiB])
    link.transport.write(DATA[: PAUSE_BYTES - KiB])
    assert (link.budget.taken, link.is_paused) == (PAUSE_BYTES, False)
    link.transport.write(b"1")
    assert link.is_paused


async def test_single_piece_can_pause_the_writer(link) -> None:
    count = link.fill_socket(DATA[:PIECE_BYTES])
    assert (link.budget.taken, link.is_paused) == (PIECE_BYTES, True)
    assert await link.read_and_close() == DATA[:PIECE_BYTES] * count


async def test_writer_may_reuse_a_large_buffer_at_once(link) -> None:
    link.limit_socket()
    buffer = bytearray(DATA[:MiB])
    link.transport.write(buffer)
    buffer.clear()  # raises BufferError while a view of it exists
    assert await link.read_and_close() == DATA[:MiB]


@only_tls
async def test_iteration_passes_on_one_step_at_most(link, monkeypatch) -> None:
    monkeypatch.setattr(metered_transport, "_STEP_BYTES", PIECE_BYTES)
    pieces = []
    monkeypatch.setattr(link.below, "write", pieces.append)  # a socket that always has room
    for _ in range(3):
        link.transport.write(DATA[: 2 * PIECE_BYTES])
    for count in range(1, 7):
        assert len(pieces) == count
        await iterate(1)
    assert (link.budget.taken, link.is_paused) == (0, False)


class InterruptedEncryption:
    """OpenSSL's connection, which refuses writes for a while, as during a renegotiation."""

    def __init__(self, connection: ssl.SSLObject, writes_left: float) -> None:
        self.writes_left = writes_left
        self._connection = connection

    def write(self, data) -> int:
        if not self.writes_left:
            raise ssl.SSLWantReadError
        self.writes_left -= 1
        return self._connection.write(data)

    def __getattr__(self, name: str):
        return getattr(self._connection, name)


@only_tls
@pytest.mark.parametrize("event", ["write", "read"])
async def test_records_that_openssl_refuses_are_sent_later_in_order(link, event) -> None:
    encryption = link.tls._sslobj = InterruptedEncryption(link.tls._sslobj, writes_left=2)
    link.transport.write(DATA[:60_000])
    encryption.writes_left = ALL
    if event == "write":
        link.transport.write(DATA[60_000:100_000])
    else:
        await link.client.send(DATA[:40_000])
    size = 100_000 if event == "write" else 60_000
    assert await link.read(size) == DATA[:size]


@only_tls
async def test_large_read_sends_what_openssl_has_to_send(link) -> None:
    link.tls._sslobj.write(b"pending")  # like a message of TLS itself, which Python cannot request
    await link.client.send(DATA[:40_000])
    assert await link.read(1) == b"pending"


# ---- receiving


async def test_received_bytes_arrive_in_order_across_pauses(link) -> None:
    chance, sent = Random(SEED), 0
    for _ in range(40):
        size = chance.choice((1, 5000, 16 * KiB, 40_000, 100_000))
        if is_paused := chance.random() < 0.3:
            link.transport.pause_reading()
        sending = asyncio.create_task(link.client.send(DATA[sent : sent + size]))
        sent += size
        if is_paused:
            await iterate(10)
            link.transport.resume_reading()
        await sending
    await until(lambda: len(link.received) >= sent)
    assert link.received == DATA[:sent]


async def test_paused_connection_delivers_nothing_and_buffers_one_record_at_most(link) -> None:
    link.transport.pause_reading()
    await link.client.send(DATA[:1000])  # a whole record, within even the shortest read
    await link.client.send(DATA[1000:50_000])
    await iterate(10)
    assert not link.received
    if link.tls:
        assert link.below.get_read_buffer_size() <= RECORD_BYTES
    link.transport.resume_reading()
    await until(lambda: len(link.received) >= 50_000)
    assert link.received == DATA[:50_000]


@only_plain
async def test_reads_without_tls_are_small(link) -> None:
    reads = Successor(link).reads
    await link.client.send(DATA[:MiB])
    await until(lambda: sum(map(len, reads)) == MiB)
    assert max(map(len, reads)) <= 64 * KiB


@only_tls
async def test_only_the_later_reads_of_a_request_are_large(link) -> None:
    tls = link.tls
    assert len(tls.get_buffer(-1)) == 64 * KiB
    await link.client.send(DATA[:MiB])
    await until(lambda: len(link.received) == MiB)
    assert len(tls.get_buffer(-1)) == 256 * KiB
    link.transport.write(b"the response")
    assert len(tls.get_buffer(-1)) == 64 * KiB


async def test_large_request_may_arrive_with_the_end_of_the_handshake(tmp_path) -> None:
    async with linked(tmp_path, is_tls=True, first_bytes=DATA[:50_000]) as link:
        await until(lambda: len(link.received) >= 50_000)
        assert link.received == DATA[:50_000]


@only_tls
@pytest.mark.parametrize("trailer", [b"", b"bytes after the shutdown"], ids=["alone", "trailer"])
async def test_tls_shutdown_in_a_large_read_closes_the_connection(link, trailer) -> None:
    await link.client.send_raw(link.client.encode(DATA[:40_000], is_last=True) + trailer)
    await until(lambda: link.is_lost)
    assert link.received == DATA[:40_000]


@only_tls
async def test_damaged_record_in_a_large_read_closes_the_connection(link) -> None:
    encrypted = bytearray(link.client.encode(DATA[:40_000]))
    encrypted[RECORD_BYTES + 1000] ^= 1
    await link.client.send_raw(encrypted)
    await until(lambda: link.is_lost)
    assert link.received in (b"", DATA[:RECORD_BYTES])


# ---- skipping a request


@pytest.mark.parametrize("size", [1, RECORD_BYTES, 30_000, 300_000])
async def test_skip_discards_exactly_its_bytes(link, size) -> None:
    Skipper(link.transport, size)
    await link.client.send(DATA[: size + 50_000])
    await until(lambda: len(link.received) >= 50_000)
    assert link.received == DATA[size : size + 50_000]
    assert link.transport.get_protocol() is link


async def test_response_is_counted_and_sent_during_a_skip(link) -> None:
    link.limit_socket()
    Skipper(link.transport, 1)
    link.transport.write(DATA[:MiB])
    assert link.is_paused
    assert await link.read_and_close() == DATA[:MiB]


async def test_skip_ends_when_the_client_leaves(link) -> None:
    link.limit_socket()
    link.transport.write(DATA[:MiB])
    skipper = Skipper(link.transport, 1)
    await link.client.leave("reset")
    await until(skipper.ended.is_set)
    assert (link.is_lost, link.budget.taken) == (True, 0)


# ---- closing


async def test_closing_delivers_what_is_unsent(link) -> None:
    link.limit_socket()
    link.transport.write(DATA[:MiB])
    assert not link.transport.is_closing()
    link.transport.close()
    assert link.transport.is_closing()
    assert link.budget.taken > MiB // 2
    assert await link.read(ALL) == DATA[:MiB]


async def test_writes_after_a_close_with_unsent_bytes_are_discarded(link) -> None:
    link.limit_socket()
    link.transport.write(DATA[:MiB])
    link.transport.close()
    assert await link.read(ALL) == DATA[:MiB]
    await link.client.leave("close")
    await until(lambda: link.is_lost)
    for size in (1, MiB):
        link.transport.write(DATA[:size])
        assert link.budget.taken == 0


@pytest.mark.parametrize("is_skipping", [False, True])
async def test_client_that_has_only_stopped_sending_gets_its_response(link, is_skipping) -> None:
    link.limit_socket()
    link.transport.write(DATA[:MiB])
    if is_skipping:
        Skipper(link.transport, 1)
    link.client.socket.shutdown(socket.SHUT_WR)
    await until(lambda: link.transport._is_closed)
    unsent_bytes = link.budget.taken
    link.transport.write(b"too late")
    assert link.budget.taken == unsent_bytes
    assert await link.read(ALL) == DATA[:MiB]


@only_tls
async def test_client_that_has_shut_down_tls_gets_its_response(link) -> None:
    link.limit_socket()
    link.transport.write(DATA[:MiB])
    await link.client.send_raw(link.client.encode(b"request", is_last=True))
    await until(link.transport.is_closing)
    assert await link.read(ALL) == DATA[:MiB]


@only_plain
async def test_write_may_fail_just_after_the_socket_had_room(link, monkeypatch) -> None:
    link.limit_socket()
    link.transport.write(DATA)
    resume_writing = link.transport.resume_writing

    def break_and_resume() -> None:
        link.socket.shutdown(socket.SHUT_WR)
        resume_writing()

    monkeypatch.setattr(link.transport, "resume_writing", break_and_resume)
    assert DATA.startswith(await link.read(ALL))
    await until(lambda: link.is_lost)


@pytest.mark.parametrize("ending", ["close", "abort"])
async def test_writer_is_not_resumed_after_the_end(link, ending) -> None:
    link.fill_socket(DATA[:PIECE_BYTES])
    before_next_step(link, getattr(link.transport, ending))
    await link.read(ALL)
    assert link.is_paused


async def test_closing_a_broken_socket_logs_nothing(link, caplog) -> None:
    link.limit_socket()
    link.transport.write(DATA[: 2 * MiB])

    def break_and_close() -> None:
        link.socket.shutdown(socket.SHUT_WR)
        link.transport.close()

    before_next_step(link, break_and_close)
    assert DATA.startswith(await link.read(ALL))
    await until(lambda: link.is_lost)
    assert not caplog.messages


@only_tls
@pytest.mark.parametrize("size", [1, RECORD_BYTES + 1, MiB])
async def test_writes_to_a_broken_socket_log_nothing(link, size, caplog) -> None:
    link.socket.shutdown(socket.SHUT_WR)
    for _ in range(20):
        link.transport.write(DATA[:size])
    await until(lambda: link.is_lost)
    assert not caplog.messages


@pytest.mark.parametrize("iterations", range(5))
@pytest.mark.parametrize("ending", ["abort", "reset"])
async def test_transport_stays_usable_after_closing_a_broken_connection(
    link, ending, iterations
) -> None:
    """The protocol learns of the end a few iterations late, and may close the connection first."""
    if ending == "abort":
        link.transport.abort()
    else:
        await link.client.leave(ending)
    await iterate(iterations)
    link.transport.close()
    link.transport.write(b"too late")
    link.transport.pause_reading()
    link.transport.resume_reading()
    assert link.transport.get_extra_info("peercert") is None
    await until(lambda: link.is_lost)


async def test_write_after_an_abort_does_not_count(link) -> None:
    link.transport.abort()
    link.transport.write(DATA[:MiB])
    assert (link.budget.taken, link.is_paused) == (0, False)


@pytest.mark.parametrize("way", ["close", "reset", "TLS shutdown"])
async def test_unsent_bytes_stop_counting_when_the_client_leaves(link, way) -> None:
    link.limit_socket()
    link.transport.write(DATA)
    await link.client.leave(way)
    await until(lambda: link.is_lost)
    for size in (1, len(DATA)):
        link.transport.write(DATA[:size])
        assert link.budget.taken == 0


async def test_lost_connection_frees_its_protocol_and_its_pieces_at_once(link) -> None:
    link.limit_socket()
    link.transport.write(DATA[:MiB])
    protocol = weakref.ref(Successor(link))
    link.transport.abort()
    await until(lambda: link.is_lost)
    assert protocol() is None
    assert not link.transport._pieces
