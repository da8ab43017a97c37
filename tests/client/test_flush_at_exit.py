"""Records that are buffered when a script or process ends are sent, or reported as lost."""

from __future__ import annotations

import asyncio
import concurrent.futures
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    ClientUnusable,
    CuteError,
    Refused,
    UnknownStream,
)
from cute_logger.client.producer import unchecked_failures
from support.producers import drain, drain_blocking
from support.scripted_node import Plays, ScriptedNode

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

NOBODY = "http://127.0.0.1:9"
MISSING = Plays.refuse(404, "unknown_stream")
forks_with_threads = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")


def run_script(lines: str, url: str) -> subprocess.CompletedProcess[str]:
    imports = "import asyncio, os, sys\nfrom cute_logger.client import AsyncClient, Client\n"
    return subprocess.run(
        [sys.executable, "-c", f"{imports}{lines}", url], capture_output=True, text=True, timeout=60
    )


LEFT = {
    "nothing is closed": """
p = Client([sys.argv[1]]).producer("s")
for i in range(1000): p.send(str(i))
""",
    "nobody knows the producer any more": """
def send():
    p = Client([sys.argv[1]]).producer("s", linger_ms=60_000)
    for i in range(1000): p.send(str(i))
send()
""",
    "the client is closed, the producer is not": """
with Client([sys.argv[1]]) as log:
    p = log.producer("s", linger_ms=60_000)
    for i in range(1000): p.send(str(i))
""",
    "the script fails": """
p = Client([sys.argv[1]]).producer("s")
for i in range(1000): p.send(str(i))
raise KeyError
""",
    "an asynchronous client is closed, its producer is not": """
async def send():
    async with AsyncClient([sys.argv[1]]) as log:
        p = log.producer("s", linger_ms=60_000)
        for i in range(1000): await p.send(str(i))
asyncio.run(send())
""",
}


@pytest.mark.parametrize("script", LEFT.values(), ids=LEFT)
def test_lingering_records_are_sent_at_exit(remote: ScriptedNode, script: str) -> None:
    ended = run_script(script, remote.url.replace("127.0.0.1", "localhost"))
    assert remote.values == [b"%d" % i for i in range(1000)], ended.stderr
    assert "not acknowledged" not in ended.stderr


FORKING = """
p = Client([sys.argv[1]]).producer("s", linger_ms=60_000)
p.send("parent")
if os.fork() == 0:
    p.send("child")
else:
    os.wait()
"""


def test_parent_and_child_send_their_records_if_all_imports_are_lazy(
    remote: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")  # has an effect from Python 3.15
    ended = run_script(FORKING, remote.url)
    assert remote.values == [b"child", b"parent"], ended.stderr
    assert "not acknowledged" not in ended.stderr


def test_records_unsendable_at_exit_are_reported(remote: ScriptedNode) -> None:
    script = """
async def send():
    p = AsyncClient([sys.argv[1]]).producer("s", linger_ms=60_000)
    for i in range(1000): await p.send(str(i))
asyncio.run(send())
"""
    ended = run_script(script, remote.url)
    assert "sent to stream s but not acknowledged: 1000 (" in ended.stderr


def test_send_after_the_flush_at_exit_raises(remote: ScriptedNode) -> None:
    script = """
import atexit, sys
atexit.register(lambda: p.send("late"))  # before the client's hook, so it runs after it
from cute_logger.client import Client
p = Client([sys.argv[1]]).producer("s")
p.send("early")
"""
    command = [sys.executable, "-c", script, remote.url]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert remote.values == [b"early"]
    assert "ClientUnusable: the producer is closed" in ended.stderr


@pytest.mark.parametrize("script", LEFT.values(), ids=LEFT)
def test_records_for_an_unreachable_cluster_are_reported_at_exit(script: str) -> None:
    ended = run_script(script.replace('producer("s"', 'producer("s", timeout=0.5'), NOBODY)
    assert "sent to stream s but not acknowledged: 1000 (" in ended.stderr


@pytest.mark.skipif(sys.platform == "win32", reason="it has no fork")
@forks_with_threads
@pytest.mark.parametrize("is_inherited", [False, True])
def test_worker_process_flushes_its_records_at_exit(
    remote: ScriptedNode, is_inherited: bool
) -> None:
    def work() -> None:
        producer = inherited if is_inherited else Client([remote.url]).producer("s")
        for i in range(100):
            producer.send(b"%d" % i)

    with Client([remote.url]) as log, log.producer("s") as inherited:
        worker = multiprocessing.get_context("fork").Process(target=work)
        worker.start()
        worker.join(60)
    assert remote.values == [b"%d" % i for i in range(100)]


def test_producer_block_exit_raises_unretrieved_failures(remote: ScriptedNode) -> None:
    remote.plays = [MISSING]
    with Client([remote.url]) as log, pytest.raises(UnknownStream), log.producer("s") as producer:
        producer.send("a")


async def test_async_producer_block_exit_raises_unretrieved_failures(node: ScriptedNode) -> None:
    node.plays = [MISSING]
    async with AsyncClient([node.url]) as log:
        with pytest.raises(UnknownStream):
            async with log.producer("s") as producer:
                await producer.send("a")


LOOKS: list[Callable[[Any], Any]] = [
    lambda future: future.exception(5),
    lambda future: concurrent.futures.wait([future], 5).done.pop().exception(),
    lambda future: asyncio.run(looked_at_on_a_loop(future)),
]


async def looked_at_on_a_loop(future: concurrent.futures.Future[int]) -> None:
    with pytest.raises(UnknownStream):
        await asyncio.wrap_future(future)


@pytest.mark.parametrize("look", LOOKS, ids=["exception", "wait", "await"])
def test_retrieved_failure_is_not_raised_again(
    remote: ScriptedNode, look: Callable[[Any], Any]
) -> None:
    remote.plays = [MISSING]
    with Client([remote.url]) as log, log.producer("s") as producer:
        look(producer.send("a"))
        assert producer.send("b").result(60) == 0


def test_many_failures_are_counted_and_the_first_is_raised(remote: ScriptedNode) -> None:
    remote.plays = [Plays.refuse(413, "record_too_large"), *[MISSING] * 30]
    with Client([remote.url]) as log:
        producer = log.producer("s", batch_records=1000, in_flight=1)
        producer.send_many([b"x"] * 30_000)
        producer.send("last")
        with pytest.raises(Refused) as raised:
            producer.close()
    assert raised.value.code == "record_too_large"


def test_exception_in_the_block_propagates_and_mentions_the_send_failure(
    remote: ScriptedNode,
) -> None:
    remote.plays = [MISSING]

    def fail_after_a_send(log: Client) -> None:
        with log.producer("s") as producer:
            producer.send("a")
            raise KeyError

    with Client([remote.url]) as log, pytest.raises(KeyError) as raised:
        fail_after_a_send(log)
    assert "unknown_stream" in raised.value.__notes__[0]


@pytest.fixture
def times(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The clock of unchecked failures: the list's last item is the current time."""
    times = [0.0]
    monkeypatch.setattr(unchecked_failures, "monotonic", lambda: times[-1])
    return times


def test_later_send_warns_of_unchecked_failures_on_its_own_thread(
    remote: ScriptedNode, caplog: pytest.LogCaptureFixture, times: list[float]
) -> None:
    """On the client's thread, it could wait for a log handler that waits for the client."""
    remote.plays = [MISSING]
    with Client([remote.url]) as log:
        producer = log.producer("s")
        producer.send_many(["a", "b"])
        drain_blocking(producer)
        for now in (1, 6, 60):
            times.append(now)
            producer.send("c").result()
        (warning,) = (each for each in caplog.records if "not checked: 2 (" in each.message)
        assert warning.thread == threading.get_ident()
        with pytest.raises(UnknownStream):
            producer.close()


async def test_send_does_not_warn_of_checked_or_recent_failures(
    remote: ScriptedNode, caplog: pytest.LogCaptureFixture, times: list[float]
) -> None:
    remote.plays = [MISSING, MISSING]
    async with AsyncClient([remote.url]) as log, log.producer("s") as producer:
        with pytest.raises(UnknownStream):
            await (await producer.send("checked"))
        times.append(4)
        recent = await producer.send("recent")
        await drain(producer)
        times.append(6)
        await producer.send("a")
        assert "not checked" not in caplog.text
        times.append(12)
        await producer.send("b")
        assert "not checked: 1 (" in caplog.text
        assert isinstance(recent.exception(), UnknownStream)


def test_close_reports_the_number_of_unacknowledged_records(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with pytest.raises(CuteError), Client([NOBODY]) as log:
        futures = [log.producer("s").send("a") for _ in range(3)]
    assert all(isinstance(future.exception(0), CuteError) for future in futures)
    assert "sent to stream s but not acknowledged: 1 (" in caplog.text


@pytest.mark.skipif(sys.platform == "win32", reason="it has no fork")
@forks_with_threads
def test_parent_and_child_keep_working_after_fork(remote: ScriptedNode) -> None:
    """The child exits normally, which must leave the connections of its parent untouched."""
    with Client([remote.url]) as log, log.producer("s", linger_ms=60_000) as producer:
        log.produce("s", "parent")
        tail = log.tail("s", 0)
        assert next(tail).value == b"parent"
        producer.send("parent's, sent later")
        member = log._client.member
        log._client._caller._endpoints.learn([("n2", NOBODY)], None, index=99)
        child = os.fork()
        if child == 0:
            signal.alarm(20)
            code = 1
            try:
                assert log._client.member != member
                assert NOBODY in log._client._caller._endpoints.urls
                with pytest.raises(ClientUnusable, match="fork"):
                    next(tail)
                log.produce("s", "child")
                producer.send("child's producer")
                producer.close()
                log.close()
                code = 0
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert [next(tail).value, next(tail).value] == [b"child", b"child's producer"]
    assert remote.values[-1] == b"parent's, sent later"


FINALIZER = """
import gc
gc.set_threshold(0)  # when it collects by itself depends on the allocations of all threads
log = Client([sys.argv[1]])
class Session:
    def __init__(self):
        self.events, self.cycle = log.producer("s", linger_ms=60_000), self
    def __del__(self):
        {send}
{before}
Session()
{after}
"""


@pytest.mark.parametrize("before", ["", "log.producer('s').flush()"])
@pytest.mark.parametrize("after", ["gc.collect()", "gc.collect(); log.close()"])
@pytest.mark.parametrize(
    "send", ["self.events.send('last')", "self.events.flush(); self.events.send('last')"]
)
def test_record_from_a_finalizer_in_a_cycle_is_sent(
    remote: ScriptedNode, send: str, before: str, after: str
) -> None:
    ended = run_script(FINALIZER.format(send=send, before=before, after=after), remote.url)
    assert (remote.values, ended.stderr) == ([b"last"], "")


@pytest.mark.parametrize("before", ["", "log.producer('s').flush()"])
@pytest.mark.parametrize("send", ["self.events.send('last')", "self.events.send_many(['last'])"])
def test_finalizer_that_runs_after_the_exit_hooks_gets_an_error(
    remote: ScriptedNode, send: str, before: str
) -> None:
    ended = run_script(FINALIZER.format(send=send, before=before, after=""), remote.url)
    assert not remote.values
    assert "Session.__del__" in ended.stderr


def test_finalizer_can_close_its_producer_after_the_exit_hooks(remote: ScriptedNode) -> None:
    script = FINALIZER.format(
        send="self.events.close()", before="log.producer('s').flush()", after=""
    )
    ended = run_script(script, remote.url)
    assert (ended.returncode, ended.stderr) == (0, "")
