"""Appends that a `Client` makes on the calling thread, to a real node behind a faulty network."""

from __future__ import annotations

import asyncio
import errno
import gc
import socket
import sys
import threading
import warnings
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    ClientUnusable,
    ConditionFailed,
    CuteError,
    NoMatch,
    OutcomeUnknown,
    Unauthenticated,
    UnknownStream,
)
from cute_logger.client.producer import producer_pool
from cute_logger.client.transport import connections
from cute_logger.client.transport.links import direct
from cute_logger.client.transport.routing import leader_watch
from support.certificates import HOST, certified, settings_of
from support.extent import extent
from support.tcp_proxy import CHUNK_BYTES, Chunks, TcpProxy, read_chunks
from support.waiting import until

from ...node.conftest import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

ROOT = "the-root-token"
in_thread = asyncio.to_thread


class Relay(TcpProxy):
    """A TCP relay to a node, which can hold back responses and cut connections."""

    def __init__(self) -> None:
        super().__init__(host=HOST)
        self.requests = bytearray()
        self.passes = asyncio.Event()
        self.passes.set()
        self.is_bytewise = False

    def intercept(
        self, client: asyncio.StreamReader, server: asyncio.StreamReader
    ) -> tuple[Chunks, Chunks]:
        return self._record(client), self._delay(server)

    async def _record(self, client: asyncio.StreamReader) -> Chunks:
        async for data in read_chunks(client):
            self.requests += data
            yield data

    async def _delay(self, server: asyncio.StreamReader) -> Chunks:
        while data := await server.read(7 if self.is_bytewise else CHUNK_BYTES):
            await self.passes.wait()
            yield data
            await asyncio.sleep(0.001 if self.is_bytewise else 0)


class Setup:
    """A node that advertises its relay's address, and its clients."""

    def __init__(self, stack: AsyncExitStack, start_node: Any) -> None:
        self._stack, self._start_node = stack, start_node
        self.relay = Relay()
        self.moves = 0
        """Number of calls that have been passed to a client's event loop."""

    async def start(self, scheme: str = "http", **settings: Any) -> None:
        self.url = f"{scheme}://{HOST}:{self.relay.port}"
        self.node = await self._start_node(http_advertise=self.url, **settings)
        self.relay.node = self.node.config.http
        self.bypass_url = f"{scheme}://{HOST}:{self.relay.node[1]}"
        await self._stack.enter_async_context(self.relay)

    async def client(self, *urls: str, **options: Any) -> Client:
        """Return a client whose next append stays on the calling thread."""
        log = Client([self.url, *urls], timeout=DEADLINE_S, **options)
        self._stack.push_async_callback(in_thread, log.close)
        resume = log._thread._runner.resume

        def counted(*args: Any) -> Any:
            self.moves += 1
            return resume(*args)

        log._thread._runner.resume = counted
        await in_thread(log.create_stream, "s")
        await in_thread(log.cluster)
        await in_thread(connect_directly, log)
        self.moves = 0
        return log

    async def values(self) -> list[bytes]:
        async with AsyncClient(self.url) as log:
            return [record.value async for record in log.read_iter("s")]

    async def held(self, call: Callable[[], Any]) -> asyncio.Task[Any]:
        """Start `call`, which appends b"held",
        and return once the relay has forwarded that append."""
        self.relay.passes.clear()
        task = asyncio.create_task(in_thread(call))
        await until(lambda: b"held" in self.relay.requests)
        return task


def connect_directly(log: Client) -> None:
    for _ in range(10_000):
        log.produce("warm", b"x", create=True)
        if log._client._caller._connections._direct._idle:
            return
    raise AssertionError("no direct connection")


@pytest.fixture
async def unstarted(start_node: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Setup]:
    monkeypatch.setattr(
        connections, "WAITED_S", DEADLINE_S
    )  # no response is late on a busy machine
    monkeypatch.setattr(connections, "ATTEMPT_S", DEADLINE_S)
    monkeypatch.setattr(direct, "REOPEN_S", 0.0)
    async with AsyncExitStack() as stack:
        yield Setup(stack, start_node)


@pytest.fixture
async def setup(unstarted: Setup) -> Setup:
    await unstarted.start()
    return unstarted


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch, unstarted: Setup) -> None:
    monkeypatch.setattr(connections, "WAITED_S", 0.02)


async def test_appends_and_refusals_need_no_thread_switch(setup: Setup) -> None:
    log = await setup.client()
    await in_thread(log.create_index, "s", "by-key", "key")
    await in_thread(log.produce, "warm", b"x", compression="zstd")  # the loop imports the library
    setup.moves = 0

    def append() -> None:
        assert log.produce("s", b"a", key="k", only_if=NoMatch("by-key", "k", -1)).count == 1
        with pytest.raises(ConditionFailed):
            log.produce("s", b"refused", if_offset=0)
        with pytest.raises(UnknownStream):
            log.produce("missing", b"refused")
        log.produce("s", [b"b", b"c" * 200], compression="zstd", if_offset=1)
        keyed = [log.produce("s", b"d", idempotency_key="k") for _ in range(2)]
        assert [each.duplicate for each in keyed] == [False, True]
        assert log.produce("s", json=5).index == log.session_token

    await in_thread(append)
    assert setup.moves == 0
    assert await setup.values() == [b"a", b"b", b"c" * 200, b"d", b"5"]


async def test_appends_that_need_the_loop_keep_their_order(setup: Setup) -> None:
    log = await setup.client()
    values = [b"a", bytes(direct.BATCH_BYTES_MAX), b"b"]
    for value in values:
        await in_thread(log.produce, "s", value)
    assert setup.moves == 1
    assert (await in_thread(log.produce, "new", b"c", create=True)).first_offset == 0
    assert await setup.values() == values


async def test_calling_thread_may_run_an_event_loop_of_its_own(setup: Setup) -> None:
    log = await setup.client()

    async def notebook() -> None:
        log.produce("s", b"a")
        log.produce("new", b"b", create=True)

    await in_thread(asyncio.run, notebook())
    assert await setup.values() == [b"a"]


async def test_tls_and_tokens(unstarted: Setup, tmp_path: Path) -> None:
    certified(tmp_path / "certs", "n1")
    (root := tmp_path / "root").touch(mode=0o600)
    root.write_text(ROOT)
    settings, ca = settings_of(tmp_path / "certs", "n1"), tmp_path / "certs/ca.pem"
    await unstarted.start("https", root_token_file=str(root), **settings)
    async with AsyncClient(unstarted.url, token=ROOT, ca=ca) as admin:
        log = await unstarted.client(token=await admin.create_token("app", "admin"), ca=ca)
        values = [b"secret", b"secret" * 10_000]
        for value in values:
            await in_thread(log.produce, "s", value)
        assert unstarted.moves == 0
        unstarted.relay.is_bytewise = True
        await in_thread(log.produce, "s", b"in pieces")
        unstarted.relay.is_bytewise = False
        await admin.revoke_token("app")
        with pytest.raises((Unauthenticated, OutcomeUnknown)):
            await in_thread(log.produce, "s", b"refused")
        assert [record.value for record in await admin.read("s")] == [*values, b"in pieces"]
    assert b"secret" not in unstarted.relay.requests


async def test_late_response_is_awaited_without_sending_again(setup: Setup, impatient) -> None:
    log = await setup.client()
    appending = await setup.held(lambda: log.produce("s", b"held"))
    await until(lambda: setup.moves == 1)
    setup.relay.is_bytewise = True
    setup.relay.passes.set()
    assert not (await appending).duplicate
    assert setup.relay.requests.count(b"held") == 1
    assert log._client._caller._connections._direct._idle


async def test_lost_response_is_retried_under_the_same_sequence(setup: Setup) -> None:
    log = await setup.client()
    appending = await setup.held(lambda: log.produce("s", b"held"))
    async with AsyncClient(setup.bypass_url) as other:
        await other.read_page("s", 0, wait_ms=60_000)
    setup.relay.cut()
    setup.relay.passes.set()
    assert (await appending).duplicate
    await in_thread(log.produce, "s", b"next")
    assert await setup.values() == [b"held", b"next"]


async def test_leader_watch_abandons_a_silent_node(
    setup: Setup, impatient, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = await setup.client(setup.bypass_url)
    monkeypatch.setattr(leader_watch, "LEADER_SILENT_S", 0.1)
    appending = await setup.held(lambda: log.produce("s", b"held", timeout=DEADLINE_S / 2))
    assert (await appending).first_offset == 0
    setup.relay.passes.set()
    await in_thread(log.produce, "s", b"next")
    assert await setup.values() == [b"held", b"next"]


async def test_deadline_leaves_the_outcome_unknown_and_the_sequence_unused(setup: Setup) -> None:
    log = await setup.client()
    appending = await setup.held(lambda: log.produce("s", b"held", timeout=0.3))
    with pytest.raises(OutcomeUnknown):
        await appending
    setup.relay.passes.set()
    assert not (await in_thread(log.produce, "s", b"next")).duplicate
    assert await setup.values() == [b"held", b"next"]


async def test_connection_that_closed_while_idle_leaves_a_refusal_certain(setup: Setup) -> None:
    log = await setup.client()
    setup.relay.cut()
    framed = log._client._caller._connections.framed
    await until(lambda: not framed.is_open(setup.url, log._client._caller.session.cluster))
    await until(lambda: not setup.relay.open)
    with pytest.raises(UnknownStream):
        await in_thread(log.produce, "missing", b"a")
    await in_thread(connect_directly, log)


@pytest.mark.parametrize("has_moved", [False, True])
async def test_close_from_another_thread_leaves_the_outcome_unknown(
    setup: Setup, monkeypatch: pytest.MonkeyPatch, has_moved: bool
) -> None:
    log = await setup.client()
    monkeypatch.setattr(connections, "WAITED_S", 0.01 if has_moved else 0.5)
    appending = await setup.held(lambda: log.produce("s", b"held"))
    await until(lambda: setup.moves >= has_moved)
    await in_thread(log.close)
    with pytest.raises(OutcomeUnknown):
        await appending
    with pytest.raises(ClientUnusable):
        log.produce("s", b"late")
    await until(lambda: not setup.relay.open)


async def test_unreferenced_client_closes_its_direct_connection(setup: Setup) -> None:
    log = Client(setup.url)
    await in_thread(connect_directly, log)
    reference = weakref.ref(log)
    del log
    await until(lambda: reference() is None or not gc.collect())
    await until(lambda: not setup.relay.open)


def test_abandoned_connection_in_a_reference_cycle_closes_without_a_warning() -> None:
    ours, theirs = socket.socketpair()
    with theirs, warnings.catch_warnings(record=True, action="always") as caught:
        connection = direct.DirectConnection("node", ours)
        connection.cycle = connection
        del connection, ours
        gc.collect()
        assert (theirs.recv(1, socket.MSG_DONTWAIT), caught) == (b"", [])


async def test_threads_share_a_client(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer_pool, "PRODUCERS_MAX", 2)
    log = await setup.client()
    offsets: dict[int, bytes] = {}

    def append(name: int) -> None:
        for number in range(15):
            receipt = log.produce("s", value := b"%d %02d" % (name, number))
            assert log.session_token >= receipt.index
            offsets[receipt.first_offset] = value

    appending = asyncio.gather(*(in_thread(append, name) for name in range(5)))
    await until(lambda: len(offsets) >= 20)
    setup.relay.cut()
    await appending
    values = await setup.values()
    assert values == [offsets[offset] for offset in range(75)]
    assert sorted(values, key=lambda value: value[0]) == sorted(values)
    assert log._client._pool._free_slots == 2


def interrupted_at(step: int, handler: Callable[[], object], call: Callable[[], object]) -> bool:
    """Make `call`, and run `handler` at the `step`-th point where Python may run a signal handler.

    Return False if the call has fewer such points.
    """
    steps, has_run = count(), threading.Event()

    def profile(frame: Any, event: str, argument: object) -> None:
        if event in ("call", "c_return") and next(steps) == step:
            has_run.set()
            handler()

    gc.disable()  # an interrupt in a finalizer would be reported, not raised
    sys.setprofile(profile)
    try:
        call()
    finally:
        sys.setprofile(None)
        gc.enable()
    return has_run.is_set()


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError, None])
async def test_signal_handler_may_raise_or_append_at_any_point(
    setup: Setup, kind: type[BaseException] | None
) -> None:
    log = await setup.client()
    acknowledged: dict[int, bytes] = {}
    raised = []

    def append(value: bytes) -> None:
        acknowledged[log.produce("s", value).first_offset] = value

    def sweep() -> None:
        for step in count(0, extent(5, 1)):

            def handler(step: int = step) -> None:
                if kind is None:
                    return append(b"handler %d" % step)
                raised.append(step)
                raise kind

            with suppress(KeyboardInterrupt, TimeoutError):
                if not interrupted_at(step, handler, lambda step=step: append(b"call %d" % step)):
                    assert step > 50
                    return
                assert kind is None, f"the interrupt at step {step} was swallowed"
            assert log._client._caller.lifetime.calling_thread is None
            append(b"after %d" % step)
            if not log._client._caller._connections._direct._idle:
                connect_directly(log)

    await in_thread(sweep)
    gc.collect()
    values = await setup.values()
    assert len(set(values)) == len(values)
    assert {offset: values[offset] for offset in acknowledged} == acknowledged
    assert bool(raised) == (kind is not None)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("kind", [UnknownStream, ClientUnusable])
async def test_refusal_raised_by_a_signal_handler_does_not_cost_the_next_record(
    setup: Setup, kind: type[CuteError]
) -> None:
    """If it were mistaken for the node's refusal,
    the next append would reuse the sequence number."""
    log = await setup.client()
    acknowledged = []

    def handler() -> None:
        raise kind("from a call in the handler")

    def sweep() -> None:
        for step in count(0, extent(5, 1)):
            with suppress(CuteError):
                if not interrupted_at(step, handler, lambda: log.produce("s", b"interrupted")):
                    return
            acknowledged.append(value := b"after %d" % step)
            log.produce("s", value)
            if not log._client._caller._connections._direct._idle:
                connect_directly(log)

    await in_thread(sweep)
    assert [each for each in await setup.values() if each != b"interrupted"] == acknowledged


async def test_signal_handler_may_end_the_wait_with_a_system_error(setup: Setup) -> None:
    log = await setup.client()

    def profile(frame: Any, event: str, function: Any) -> None:
        if event == "c_return" and function.__name__ == "poll" and frame.f_code.co_name == "append":
            raise TimeoutError(errno.ETIMEDOUT, "from the handler")

    def append() -> None:
        sys.setprofile(profile)  # which Python removes when it raises
        log.produce("s", b"a")

    with pytest.raises(TimeoutError, match="from the handler"):
        await in_thread(append)


FORK = """
import os, sys
from cute_logger import Client

log = Client(sys.argv[1])
def append(name):
    for _ in range(10_000):
        log.produce("warm", b"x", create=True)
        if log._client._caller._connections._direct._idle:
            break
    for number in range(10):
        assert not log.produce("s", f"{name} {number}", create=True).duplicate
append("before")
child = os.fork()
append("parent" if child else "child")
log.close()
sys.exit(os.waitpid(child, 0)[1] != 0 if child else 0)
"""


async def test_parent_and_child_of_a_fork_share_no_connection_or_sequence(setup: Setup) -> None:
    program = await asyncio.create_subprocess_exec(sys.executable, "-P", "-c", FORK, setup.url)
    assert await program.wait() == 0
    values = await setup.values()
    assert len(set(values)) == len(values) == 30
