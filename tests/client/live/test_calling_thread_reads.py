"""Reads that a `Client` makes on the calling thread, at a real node behind a faulty network."""

from __future__ import annotations

import asyncio
import errno
import gc
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    ClientUnusable,
    ClusterUnreachable,
    Unauthenticated,
    UnknownKey,
)
from cute_logger.client.blocking.loop_thread import LoopThread
from cute_logger.client.transport import connections
from cute_logger.client.transport.links.direct import DirectPool
from cute_logger.common.headers import to_mapping
from support.certificates import certified, settings_of
from support.extent import extent
from support.waiting import until

from ...node.conftest import DEADLINE_S
from . import test_calling_thread
from .test_calling_thread import ROOT, Setup, in_thread, interrupted_at

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

unstarted = test_calling_thread.unstarted
setup = test_calling_thread.setup
impatient = test_calling_thread.impatient

KEYS = [b"a", b"b", b"held"]
READS: dict[str, Callable[[Client, bytes], Any]] = {
    "get": lambda log, key: log.get("s", key),
    "read": lambda log, key: log.read("s", KEYS.index(key))[0],
    "read_page": lambda log, key: log.read_page("s", KEYS.index(key), limit=1).records[0],
    "search_page": lambda log, key: log.search_page("s", "by-key", eq=key).records[0],
    "query_page": lambda log, key: log.query_page("s", [("by-key", key)]).records[0],
}
"""The ways to read the record of a key."""


def connect_directly(log: Client, nodes: int = 1) -> None:
    deadline = monotonic() + DEADLINE_S
    pools = log._client._caller._connections._direct_reads.pools
    while sum(bool(pool._idle) for pool in [*pools.values()]) < nodes:
        assert monotonic() < deadline, "no direct connection"
        log.read("s")


async def reader(setup: Setup, *urls: str, **options: Any) -> Client:
    """Return a client of a stream with the `KEYS`, whose next read stays on the calling thread."""
    log = await setup.client(*urls, **options)
    await in_thread(log.create_index, "s", "by-key", "key")
    for key, compression in zip(KEYS, (None, "lz4", "zstd"), strict=True):
        await in_thread(log.produce, "s", key * 200, key=key, compression=compression)
    await in_thread(connect_directly, log)
    setup.moves = 0
    setup.relay.requests.clear()
    return log


async def test_reads_and_refusals_need_no_thread_switch(setup: Setup) -> None:
    log = await reader(setup)

    async def notebook() -> None:  # the calling thread may run an event loop of its own
        for read in READS.values():
            assert [read(log, key).value for key in KEYS] == [key * 200 for key in KEYS]
        with pytest.raises(UnknownKey):
            log.get("s", "missing")
        assert log.offset_at("s", "-1h") == 0

    await in_thread(asyncio.run, notebook())
    assert setup.moves == 0
    assert b"after=%d" % log.session_token in setup.relay.requests


async def test_tls_tokens_and_responses_in_pieces(unstarted: Setup, tmp_path: Path) -> None:
    certified(tmp_path / "certs", "n1")
    (root := tmp_path / "root").touch(mode=0o600)
    root.write_text(ROOT)
    settings, ca = settings_of(tmp_path / "certs", "n1"), tmp_path / "certs/ca.pem"
    await unstarted.start("https", root_token_file=str(root), **settings)
    async with AsyncClient(unstarted.url, token=ROOT, ca=ca) as admin:
        log = await reader(unstarted, token=await admin.create_token("app", "admin"), ca=ca)
        for size in (16_000, 17_000, 900_000):
            await admin.produce("s", value := os.urandom(size), key="secret")
            assert (await in_thread(log.get, "s", "secret")).value == value
        unstarted.relay.is_bytewise = True
        for key in KEYS[:2]:
            assert (await in_thread(log.get, "s", key)).key == key
        unstarted.relay.is_bytewise = False
        assert unstarted.moves == 0
        await admin.revoke_token("app")
        with pytest.raises(Unauthenticated):
            await in_thread(log.get, "s", "secret")
    assert b"secret" not in unstarted.relay.requests


@pytest.mark.parametrize("name", ["get", "search_page"])
async def test_late_response_is_awaited_without_sending_again(
    setup: Setup, impatient, name: str
) -> None:
    log = await reader(setup)
    reading = await setup.held(lambda: READS[name](log, b"held"))
    await until(lambda: setup.moves == 1)
    setup.relay.passes.set()
    assert (await reading).key == b"held"
    assert setup.relay.requests.count(b"held") == 1


async def test_closed_connection_does_not_count_against_the_node(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = await reader(setup)
    failures = []
    monkeypatch.setattr(
        log._client._caller._endpoints, "record_failure", lambda url, now: failures.append(url)
    )
    reading = await setup.held(lambda: log.get("s", "held"))
    setup.relay.cut()
    setup.relay.passes.set()
    assert (await reading).key == b"held"
    await in_thread(connect_directly, log)
    setup.relay.cut()
    assert (await in_thread(log.get, "s", "a")).key == b"a"
    assert failures == []


async def test_response_after_the_deadline_is_not_taken_for_the_next(setup: Setup) -> None:
    log = await reader(setup)
    reading = await setup.held(lambda: log.search_page("s", "by-key", eq=b"held", timeout=0.3))
    with pytest.raises(ClusterUnreachable):
        await reading
    setup.relay.passes.set()
    assert (await in_thread(READS["search_page"], log, b"a")).key == b"a"


@pytest.mark.parametrize("has_moved", [False, True])
async def test_close_from_another_thread_ends_the_read(
    setup: Setup, monkeypatch: pytest.MonkeyPatch, has_moved: bool
) -> None:
    log = await reader(setup)
    monkeypatch.setattr(connections, "WAITED_S", 0.01 if has_moved else 0.5)
    reading = await setup.held(lambda: log.get("s", "held"))
    await until(lambda: setup.moves >= has_moved)
    await in_thread(log.close)
    with pytest.raises(ClientUnusable):
        await reading
    await until(lambda: not setup.relay.open)


async def test_long_poll_leaves_the_direct_connections_to_other_threads(setup: Setup) -> None:
    log = await reader(setup)
    polling = asyncio.create_task(in_thread(log.read, "s", len(KEYS), wait_ms=60_000))
    await until(lambda: setup.node.context.polls)
    await in_thread(log.get, "s", "a")
    await in_thread(log.produce, "s", b"new")
    assert [record.value for record in await polling] == [b"new"]
    assert setup.moves == 1


async def test_threads_share_a_client(setup: Setup) -> None:
    log = await reader(setup)

    def read_all(read: Callable[[Client, bytes], Any]) -> list[bytes]:
        return [read(log, key).key for key in KEYS * 5]

    reading = asyncio.gather(*(in_thread(read_all, read) for read in READS.values()))
    await until(lambda: b"held" in setup.relay.requests)
    setup.relay.cut()
    assert await reading == [KEYS * 5] * len(READS)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("name", ["get", "read", "search_page"])
async def test_signal_handler_may_raise_or_read_at_any_point(setup: Setup, name: str) -> None:
    log = await reader(setup)

    def read(key: bytes) -> None:
        assert READS[name](log, key).key == key

    def sweep(first: int, kind: type[BaseException] | None) -> None:
        def handler() -> None:
            if kind is not None:
                raise kind
            read(b"held")

        for step in count(first, extent(21, 1)):
            with suppress(KeyboardInterrupt, TimeoutError):
                if not interrupted_at(step, handler, lambda: read(b"a")):
                    assert step > 50
                    return
                assert kind is None, f"the interrupt at step {step} was swallowed"
            assert log._client._caller.lifetime.calling_thread is None
            read(b"b")
            connect_directly(log)

    for number, kind in enumerate([KeyboardInterrupt, TimeoutError, None]):
        await in_thread(sweep, number * extent(7, 0), kind)
    gc.collect()


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("kind", [ValueError, TypeError, AttributeError])
async def test_error_of_a_signal_handler_is_not_taken_for_a_malformed_response(
    setup: Setup, kind: type[Exception]
) -> None:
    log = await reader(setup)
    await in_thread(log.produce, "s", b"", headers=to_mapping([("a", "1"), ("a", "2")]))
    decoders = {
        "decode_body",
        "decode_record",
        "decode_record_list",
        "_decode_with",
        "records",
        "from_stored",
    }
    reached = set()

    def is_interrupted(step: int, read: Callable[[], object]) -> bool:
        steps, raised, caught = count(), None, None

        def handler(number: int, frame: Any, event: str, argument: object) -> None:
            nonlocal raised
            name = (frame.f_back if event == "call" else frame).f_code.co_name
            if event in ("call", "c_return") and name in decoders and next(steps) == step:
                reached.add(name)
                raised = kind("from the handler")
                raise raised

        connect_directly(log)
        gc.disable()
        sys.setprofile(partial(handler, signal.SIGALRM))
        try:
            with suppress(UnknownKey):
                read()
        except kind as error:
            caught = error
        finally:
            sys.setprofile(None)
            gc.enable()
        assert caught is raised
        return raised is not None

    def sweep(read: Callable[[], object]) -> None:
        step = 0
        while is_interrupted(step, read):
            step += 1

    await in_thread(sweep, lambda: log.read("s", len(KEYS), limit=1))
    await in_thread(sweep, lambda: log.read("s", len(KEYS)))
    await in_thread(sweep, lambda: log.get("s", "missing"))
    assert reached == decoders
    gc.collect()


@pytest.mark.parametrize("name", READS)
async def test_read_that_is_interrupted_before_it_moves_to_the_loop_closes_quietly(
    setup: Setup, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = await reader(setup)
    abandoned = []

    def interrupt(self: LoopThread, work: Any) -> None:
        abandoned.append(work)
        raise TimeoutError("from the handler")

    with monkeypatch.context() as patch:
        patch.setattr(DirectPool, "take_idle", lambda *_: None)
        patch.setattr(LoopThread, "run", interrupt)
        with pytest.raises(TimeoutError, match="from the handler"):
            await in_thread(READS[name], log, b"a")
    assert abandoned[0].cr_suspended
    abandoned.pop().close()  # as the garbage collector does
    assert (await in_thread(READS[name], log, b"b")).key == b"b"


async def test_reads_run_no_finalizer_that_could_swallow_an_interrupt(setup: Setup) -> None:
    log = await reader(setup)
    called = set()

    def read_all() -> None:
        gc.disable()
        sys.setprofile(lambda frame, event, argument: called.add(frame.f_code.co_name))
        try:
            for read in READS.values():
                read(log, b"a")
        finally:
            sys.setprofile(None)
            gc.enable()

    await in_thread(read_all)
    assert called & {"search_page", "__del__"} == {"search_page"}


async def test_signal_handler_may_end_the_wait_with_a_system_error(setup: Setup) -> None:
    log = await reader(setup)

    def profile(frame: Any, event: str, function: Any) -> None:
        if event == "c_return" and function.__name__ == "poll" and frame.f_code.co_name == "read":
            raise TimeoutError(errno.ETIMEDOUT, "from the handler")

    def read() -> None:
        sys.setprofile(profile)  # which Python removes when it raises
        log.get("s", "a")

    with pytest.raises(TimeoutError, match="from the handler"):
        await in_thread(read)


PROGRAM = """
import os, sys, time
from cute_logger import Client

log = Client(sys.argv[1])
deadline = time.monotonic() + 120
def read(offset):
    assert time.monotonic() < deadline
    for _ in range(10):
        assert log.read("s", offset)[0].offset == offset
def connect():
    pools = log._client._caller._connections._direct_reads.pools
    while not any(pool._idle for pool in pools.values()):
        read(0)
connect()
"""
FORK = """
child = os.fork()
read(1 if child else 2)
connect()
log.close()
sys.exit(os.waitpid(child, 0)[1] != 0 if child else 0)
"""
GEVENT = """
import gevent.monkey
gevent.monkey.patch_all(ssl=False)
others = [gevent.spawn(read, offset) for offset in (1, 2)]
while not all(other.ready() for other in others):  # they run only if a read yields
    read(0)
gevent.joinall(others, raise_error=True)
"""


@pytest.mark.parametrize("rest", [FORK, GEVENT], ids=["fork", "gevent"])
async def test_reads_continue_after_a_change_to_the_process(setup: Setup, rest: str) -> None:
    await reader(setup)
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-c", PROGRAM + rest, setup.url
    )
    assert await program.wait() == 0
