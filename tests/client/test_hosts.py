"""Hosts that fork without hooks, clone or end a process, or replace its event loop.

`tests/campaigns/hosts` runs the real programs.
"""

from __future__ import annotations

import asyncio
import copy
import pickle  # noqa: TID251
import subprocess
import sys
from importlib.util import find_spec
from textwrap import dedent
from unittest.mock import MagicMock

import pytest

from cute_logger import AsyncClient, Client, ClientUnusable, IdempotencyConflict
from cute_logger.client.blocking.client_loop import ClientLoop
from cute_logger.testing import CuteCluster
from support.scripted_node import ScriptedNode
from support.waiting import DEADLINE_S, until_blocking

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

PRELUDE = """
import asyncio, ctypes, logging, multiprocessing, os, signal, sys, threading, time
from cute_logger import AsyncClient, Client, ClientUnusable, CuteError, LogHandler
url = sys.argv[1]
log = Client(url)
producer = log.producer("s", linger_ms=600_000)
logger = logging.Logger("shop")
"""


def run(node: ScriptedNode, program: str, *, status: int = 0, before: str = "") -> str:
    """Run a program, and return its stderr."""
    command = [sys.executable, "-W", "ignore", "-c", before + PRELUDE + dedent(program), node.url]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert ended.returncode == status, ended.stderr
    return ended.stderr


# --- forks without Python's hooks

WITHOUT_CLEARED_BYTE = (
    "from cute_logger.client.host import platforms; platforms._MADV_WIPEONFORK = -1"
)


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("before", ["", WITHOUT_CLEARED_BYTE], ids=["byte", "process id"])
def test_any_first_use_notices_a_fork_without_hooks(remote: ScriptedNode, before: str) -> None:
    program = f"""
        logger.addHandler(handler := LogHandler(url, "s", wait=True))
        logger.info("parent"); log.produce("s", "parent")
        records = log.tail("s")
        producer.send("parent")
        if {bool(before)}:
            producer.flush()

        def threads():
            callers = [threading.Thread(target=log.produce, args=("s", "thread")) for _ in "abc"]
            [caller.start() for caller in callers]; [caller.join() for caller in callers]
        def inherited_iterator():
            try:
                next(records)
            except ClientUnusable:
                log.produce("s", "refused")
        def new_client():
            own = Client(url).producer("s", linger_ms=600_000)
            own.send("own"); log.streams(); own.close()
        uses = [
            threads, inherited_iterator, new_client, log.streams, log.close, handler.close,
            producer.flush, producer.close, lambda: next(log.tail("s")),
            lambda: logger.info("line"),
            lambda: (producer.send("send"), producer.flush()),
            lambda: (producer.send_many(["many"]), producer.flush()),
        ]

        # Park the clients' threads: one that waits for the interpreter lock would hang the child.
        # They wait on a pipe, as an idle loop does. Recent Pythons keep the waiters of all locks
        # on those threads' stacks, which the child reuses, so that it can crash on any lock.
        parked, (pause, resume) = threading.Semaphore(0), os.pipe()
        for client in log, handler._client:
            client._thread.call_later(0, lambda: (parked.release(), os.read(pause, 1)))
            parked.acquire()
        def states():
            for task in os.listdir("/proc/self/task"):
                yield open(f"/proc/self/task/{{task}}/stat").read().rpartition(") ")[2][0]
        while time.sleep(0.1) or [*states()].count("R") > 1:
            pass
        try:
            for use in uses:
                if ctypes.PyDLL(None).fork() == 0:
                    signal.alarm(60); use(); os._exit(0)
                assert (status := os.wait()[1]) == 0, (use, status)
        finally:
            os.close(resume)
    """
    assert not run(remote, program, before=before)
    expected = [b"parent", b"thread"] * 3 + [b"refused", b"own", b"line", b"send", b"many"]
    assert sorted(remote.values) == sorted(expected)


def test_async_client_reconnects_on_an_inherited_event_loop(remote: ScriptedNode) -> None:
    program = """
        loop, own = asyncio.new_event_loop(), AsyncClient(url)
        batching = own.producer("s")
        async def append():
            await own.produce("s", "same"); await (await batching.send("same"))
        loop.run_until_complete(append())
        for _ in range(2):
            if os.fork() == 0:
                loop.run_until_complete(append()); os._exit(0)
            os.wait()
    """
    run(remote, program)
    assert remote.values == [b"same"] * 6


def test_no_timer_wakes_the_thread_of_an_idle_client(
    cute_cluster: CuteCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The child of a fork at that moment would hang on the interpreter lock."""
    timers: list[asyncio.TimerHandle] = []
    call_at = ClientLoop.call_at

    def postpone(loop, when, callback, *args, **options):
        is_transport = ".client.transport." in repr(callback)
        if is_transport and log._thread.is_current:
            timers.append(call_at(loop, when + 3600, callback, *args, **options))
            return timers[-1]
        return call_at(loop, when, callback, *args, **options)

    cute_cluster.client().create_stream("s")
    with Client(cute_cluster.urls[0]) as log, log.producer("s") as producer:
        monkeypatch.setattr(ClientLoop, "call_at", postpone)
        log.read("s", consistency="linearizable")
        for _ in range(5):
            producer.send("a").result()
        assert timers
        until_blocking(lambda: all(timer.cancelled() for timer in timers))


def test_mock_of_uwsgi_is_ignored(remote: ScriptedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", MagicMock())
    with Client(remote.url) as log:
        assert log.produce("s", "a").first_offset == 0


@pytest.mark.parametrize("patch", ["", "monkey.patch_all()", "monkey.patch_socket()"])
@pytest.mark.parametrize("is_uwsgi", [True, False])
def test_clients_threads_block_stop_signals_only_under_uwsgi(
    remote: ScriptedNode, is_uwsgi: bool, patch: str
) -> None:
    if patch and find_spec("gevent") is None:
        pytest.skip("needs gevent")
    program = f"""
        from types import SimpleNamespace
        expected = {{signal.SIGINT}}
        signal.pthread_sigmask(signal.SIG_SETMASK, expected)
        if {is_uwsgi}:
            sys.modules["uwsgi"] = SimpleNamespace(has_threads=1, worker_id=lambda: 1, opt={{}})
            expected |= {{signal.SIGHUP, signal.SIGTERM}}

        def blocked():
            return signal.pthread_sigmask(signal.SIG_BLOCK, ())

        async def blocked_in_loop_and_helper():
            return blocked(), await asyncio.to_thread(blocked)

        assert log._thread.run(blocked_in_loop_and_helper()) == (expected, expected)
        log.close()
        assert blocked() == {{signal.SIGINT}}
    """
    assert not run(remote, program, before=patch and f"from gevent import monkey; {patch}")


def test_interrupted_start_of_a_thread_restores_the_callers_mask(remote: ScriptedNode) -> None:
    """A signal handler can raise at the entry of any Python function."""
    program = """
        from contextlib import suppress
        from types import SimpleNamespace
        from cute_logger.client.blocking.uwsgi import start_without_stop_signals
        sys.modules["uwsgi"] = SimpleNamespace(has_threads=1)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

        def interrupt(frame, event, argument):
            raise TimeoutError

        with suppress(TimeoutError):
            start_without_stop_signals(lambda: sys.settrace(interrupt))
            sys.settrace(None)
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())
    """
    assert not run(remote, program)


def test_record_from_an_earlier_fork_hook_is_sent(remote: ScriptedNode) -> None:
    before = "import os; os.register_at_fork(after_in_child=lambda: producer.send('hook'))"
    program = """
        if os.fork() == 0:
            producer.send("child"); producer.flush(); os._exit(0)
        os.wait()
    """
    assert not run(remote, program, before=before)
    assert remote.values == [b"hook", b"child"]


# --- the end of a process


def test_pool_warns_once_of_each_workers_buffered_records(remote: ScriptedNode) -> None:
    program = """
        logging.basicConfig(handlers=[logging.NullHandler()])
        def single(value): producer.send(value)
        def many(value): producer.send_many([value])
        def flushed(value): producer.send(value); producer.flush()
        for task in single, many, flushed:
            with multiprocessing.get_context("fork").Pool(1) as pool:
                pool.map(task, "abc")
            print(task.__name__, file=sys.stderr)
    """
    lines = ["warning" if "flush()" in line else line for line in run(remote, program).splitlines()]
    assert lines == ["warning", "single", "warning", "many", "flushed"]
    assert remote.values == [b"a", b"b", b"c"]


def test_producer_gives_no_hooks_to_a_handler_that_declined_them(remote: ScriptedNode) -> None:
    program = """
        logger.addHandler(LogHandler("127.0.0.1:9", "s", process_hooks=False))
        def work(): logger.info("line"); producer.send("sent")
        multiprocessing.get_context("fork").Process(target=work).start()
    """
    assert not run(remote, program)
    assert remote.values == [b"sent"]


def test_async_producer_stops_lingering_when_uvicorn_stops(remote: ScriptedNode) -> None:
    program = """
        import uvicorn
        audit = AsyncClient(url).producer("s", linger_ms=600_000)
        async def app(scope, receive, send):
            await receive()
            sent = await audit.send("in time")
            await send({"type": "lifespan.startup.complete"})
            while not server.started: await asyncio.sleep(0.01)
            signal.raise_signal(signal.SIGTERM)
            await sent
            await receive()
            await audit.send("too late")
            await send({"type": "lifespan.shutdown.complete"})
        server = uvicorn.Server(uvicorn.Config(app, port=0, log_level="error"))
        server.run()
    """
    assert "not acknowledged: 1 (the server is ending" in run(remote, program, status=-15)
    assert remote.values[0] == b"in time"


def test_call_fails_at_once_after_the_program_has_closed_all_descriptors(
    remote: ScriptedNode,
) -> None:
    program = """
        log.streams()
        os.closerange(3, 100)
        try:
            log.streams()
        except CuteError as error:
            print(error, file=sys.stderr)
        log.close()
    """
    assert "create a new client after that" in run(remote, program)


def test_handler_flushes_when_uvicorn_ends_without_a_signal(remote: ScriptedNode) -> None:
    program = """
        import uvicorn
        sys.modules[LogHandler.__init__.__module__].LINGER_MS = 600_000
        logger.addHandler(LogHandler(url, "s"))
        async def app(scope, receive, send):
            logger.info("line")
            server.should_exit = True
        server = uvicorn.Server(uvicorn.Config(app, port=0, log_level="error"))
        server.run()
        os._exit(0)
    """
    run(remote, program)
    assert remote.values == [b"line"]


def test_worker_sends_a_first_record_that_follows_its_target(remote: ScriptedNode) -> None:
    program = """
        def send(producer): threading.main_thread().join(); producer.send("late")
        def inherited(): threading.Thread(target=send, args=[producer]).start()
        def own():
            producer = Client(url).producer("s", linger_ms=600_000)
            threading.Thread(target=send, args=[producer]).start()
        for work in inherited, own:
            multiprocessing.get_context("fork").Process(target=work).start()
            log.close()
    """
    assert not run(remote, program)
    assert remote.values == [b"late"] * 2


# --- an event loop for each request


@pytest.mark.parametrize(
    "use",
    [lambda p: p.send("b"), lambda p: p.send_many(["b"]), lambda p: p.flush(), lambda p: p.close()],
    ids=["send", "send_many", "flush", "close"],
)
def test_producer_refuses_a_second_event_loop(
    remote: ScriptedNode, caplog: pytest.LogCaptureFixture, use
) -> None:
    producer = AsyncClient(remote.url).producer("shared", linger_ms=600_000)
    asyncio.run(producer.send("a"))
    for _ in range(2):
        with pytest.raises(ClientUnusable, match="another event loop"):
            asyncio.run(use(producer))
    assert caplog.text.count("shared but not acknowledged: 1 (their event loop has ended") == 1


def test_unclosed_producer_of_a_request_is_reported_during_the_next(
    remote: ScriptedNode, caplog: pytest.LogCaptureFixture
) -> None:
    async def next_view() -> None:
        async with AsyncClient(remote.url) as log:
            await log.producer("s").send("b")

    asyncio.run(AsyncClient(remote.url).producer("unclosed", linger_ms=600_000).send("a"))
    asyncio.run(next_view())
    assert "unclosed but not acknowledged: 1 (their event loop has ended" in caplog.text


# --- clones and copies


async def test_clones_append_although_they_share_a_producer(cute_cluster: CuteCluster) -> None:
    async with AsyncClient(cute_cluster.urls) as first, AsyncClient(cute_cluster.urls) as second:
        await first.produce("s", "before", create=True)
        second._pool._free = copy.deepcopy(first._pool._free)
        offsets = [
            (await clone.produce("s", str(number))).first_offset
            for number, clone in enumerate([first, second] * 2)
        ]
    assert offsets == [1, 2, 3, 4]


@pytest.mark.parametrize(("ahead", "batches"), [(1, 1), (3, 3), (1, 4), (2, 7), (7, 10)])
async def test_cloned_batching_producer_neither_repeats_nor_reorders(
    cute_cluster: CuteCluster, ahead: int, batches: int
) -> None:
    async with AsyncClient(cute_cluster.urls) as log:
        first = log.producer("s", batch_records=1, create=True)
        second = log.producer("s", batch_records=1, in_flight=10)
        await (await first.send("before"))
        second._window._producer, second._window._sequence = first._window._producer, 1
        await (await first.send_many(["first"] * ahead))
        sent = [await second.send(b"%d" % number) for number in range(batches)]
        await asyncio.wait(sent)
        failures = [future.exception() for future in sent if future.exception()]
        stored = [int(record.value) for record in await log.read("s", 1 + ahead)]
    assert stored == [number for number, future in enumerate(sent) if not future.exception()]
    assert len(failures) <= (ahead if batches > ahead else 0)
    assert all(isinstance(failure, IdempotencyConflict) for failure in failures)


def test_pickle_refuses_a_client_and_names_the_remedy(remote: ScriptedNode) -> None:
    refusal = pytest.raises((AttributeError, pickle.PicklingError), match="client_in_each_process")
    with Client(remote.url, token="secret") as log, refusal:
        pickle.dumps(log)


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_unused_client_can_be_copied(remote: ScriptedNode, duplicate) -> None:
    with Client(remote.url) as log, duplicate(log) as other:
        other.produce("s", "a")
    assert remote.values == [b"a"]
