"""The client in real processes: the environment, gevent, forks, dropped clients, failures."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cute_logger import AsyncClient, Client, ClientUnusable, LogHandler, OutcomeUnknown
from cute_logger.client.transport.links.connecting import connect_protocol
from cute_logger.client.transport.links.trust import load_ca_context
from cute_logger.testing.cluster import ProcessCluster
from support.certificates import HOST, certified, files_of
from support.extent import sampled
from support.scripted_node import Plays, ScriptedNode
from support.waiting import until_blocking

pytestmark = [
    pytest.mark.slow,
    pytest.mark.interpreter,
    pytest.mark.skipif(sys.platform != "linux", reason="needs fork and /proc"),
]


@pytest.fixture(scope="module")
def tls_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Yield environment variables that point to a TLS node by its host name."""
    folder = tmp_path_factory.mktemp("tls")
    certified(folder, "n1")
    cluster = ProcessCluster(folder, 1, certificates=folder)
    cluster.start()
    try:
        asyncio.run(cluster.leader())
        yield cluster.variables | {"CUTE_SERVER": f"localhost:{cluster.http['n1']}"}
    finally:
        cluster.stop()


@pytest.fixture
def log(tls_node: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    for name, value in tls_node.items():
        monkeypatch.setenv(name, value)
    with Client() as log:
        yield log


def python(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", "-W", "ignore", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=120)


# --- the environment


async def test_clients_without_arguments_read_cute_server_and_cute_ca(log: Client) -> None:
    log.create_stream("environment")
    async with AsyncClient() as other:
        assert (await other.produce("environment", "x")).first_offset == 0


def test_cute_ca_does_not_apply_to_explicit_urls(log: Client, remote: ScriptedNode) -> None:
    with Client(remote.url.removeprefix("http://")) as plain:
        assert plain.read("s") == []


def test_empty_variables_mean_the_nodes_of_cute_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUTE_SERVER", "")
    monkeypatch.setenv("CUTE_CA", "")
    assert AsyncClient()._caller.urls == [f"http://127.0.0.1:810{n}" for n in (1, 2, 3)]


def test_log_handler_requires_a_stream() -> None:
    with pytest.raises(TypeError, match="stream: expected a name"):
        LogHandler()


# --- gevent


@pytest.mark.parametrize(
    "when",
    sampled(["before-import", "after-import", "after-use"], ["before-import", "after-import"]),
)
def test_client_works_under_gevent(log: Client, when: str) -> None:
    ended = python(str(Path(__file__).with_name("gevent_program.py")), when)
    assert ended.returncode == 0, ended.stderr
    # Every thread that was started before gevent's patch prints a KeyError when it ends.
    assert when == "after-use" or not ended.stderr
    assert [each.value for each in log.read(when, 28)] == [b"child", b"sent at exit"]
    assert [each.value for each in log.read(f"{when}-logs")] == [b"logged at exit"]


# --- forks

CHILD_EXITS = """
import os, sys
from cute_logger import Client
os.chdir(os.path.dirname(os.environ["CUTE_CA"]))
with Client(ca="ca.pem") as log, log.producer("forks") as producer:
    os.chdir("/")
    with log.consume("forks", group="c") as records, log.work("forks", group="w") as jobs:
        next(records)
        with next(jobs):
            if not (child := os.fork()):
                producer.send("child")
                jobs.stop()
                sys.exit(0)
            assert os.waitpid(child, 0)[1] == 0
        assert next(records).value == next(jobs).record.value == b"child"
"""


def test_forked_child_leaves_the_blocks_of_its_parent_without_an_error(log: Client) -> None:
    log.produce("forks", "parent", create=True)
    ended = python("-c", CHILD_EXITS)
    assert (ended.returncode, ended.stderr) == (0, "")


PARENT_DIES = """
import asyncio, os, sys
from cute_logger import AsyncClient, Client
def die():
    if os.fork():
        os._exit(0)
    sys.stdin.read()
    os._exit(0)
async def main():
    async with AsyncClient().consume("orphans", group="async"):
        die()
with Client().consume("orphans", group="sync"):
    asyncio.run(main())
"""


def test_forked_child_does_not_keep_the_lease_of_its_dead_parent(log: Client) -> None:
    log.create_stream("orphans")
    with subprocess.Popen([sys.executable, "-Pc", PARENT_DIES], stdin=subprocess.PIPE) as parent:
        assert parent.wait(60) == 0
        for group in "sync", "async":
            last_seen_ms = 15_000
            while (lease := log.group(group).streams[0].lease) and lease.expires_in_ms:
                last_seen_ms = lease.expires_in_ms
                time.sleep(0.01)
            assert last_seen_ms > 1000, "the lease ran out instead of ending with its process"


# --- dropped clients


def resources() -> tuple[int, int]:
    gc.collect()
    return threading.active_count(), len(os.listdir("/proc/self/fd"))


def test_dropped_clients_release_threads_and_descriptors(log: Client) -> None:
    log.create_stream("dropped")
    threads, descriptors = resources()
    Client().produce("dropped", "a")
    Client().producer("dropped").send("b").result(60)
    with Client().producer("dropped") as producer:
        producer.send("c")
    del producer
    assert next(Client().tail("dropped")).value == b"a"
    # `log` may open one more connection meanwhile.
    until_blocking(lambda: (now := resources())[0] <= threads and now[1] <= descriptors + 1)


def test_iterators_and_consumers_keep_their_client_open(log: Client) -> None:
    log.produce("kept", "a", create=True)
    tail, consumer = Client().tail("kept"), Client().consume("kept", group="kept")
    gc.collect()
    with consumer as records:
        assert next(tail).value == next(records).value == b"a"


def test_dropped_producer_keeps_retrying_beyond_the_closing_time(
    remote: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cute_logger.client.async_client.CLOSING_S", 0)
    remote.plays = [Plays.refuse(503, "no_leader")] * 2
    assert Client(remote.url).producer("s").send("a").result(60) == 0


# --- a failed thread


def break_selector(loop: asyncio.AbstractEventLoop) -> None:
    loop._selector._selector.close()


@pytest.mark.parametrize(
    "fault",
    [lambda loop: sys.exit(), lambda loop: loop.stop(), break_selector],
    ids=["exit", "stop", "selector"],
)
def test_callers_get_an_error_when_the_loop_thread_dies(
    remote: ScriptedNode,
    monkeypatch: pytest.MonkeyPatch,
    fault: Callable[[asyncio.AbstractEventLoop], None],
) -> None:
    monkeypatch.setattr("cute_logger.client.async_client.CLOSING_S", 0.01)
    monkeypatch.setattr("cute_logger.client.blocking.loop_thread.ENDING_S", 0.01)
    remote.plays = [Plays.after(asyncio.Event()), Plays.after(asyncio.Event())]
    with ThreadPoolExecutor() as threads, Client(remote.url) as log:
        waiting = threads.submit(log.produce, "s", "a")
        producer = log.producer("s")
        sent = producer.send("b")
        until_blocking(lambda: len(remote.appends) == 2)
        log._thread.call_later(0, lambda: fault(asyncio.get_running_loop()))
        with pytest.raises(OutcomeUnknown, match="thread has failed"):
            waiting.result(60)
        assert isinstance(sent.exception(60), OutcomeUnknown)
        for call in lambda: log.read("s"), lambda: producer.send("c"):
            with pytest.raises(ClientUnusable, match="thread has failed"):
                call()


def test_callback_that_exits_does_not_end_the_loop_thread(
    remote: ScriptedNode, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(remote.url) as log, log.producer("s", linger_ms=60_000) as producer:
        producer.send("a").add_done_callback(lambda _: sys.exit(1))
        second = producer.send("b")
        producer.flush()
        assert second.result(60) == 1
    assert "callback tried to exit" in caplog.text


# --- closing


async def test_connection_cancelled_just_after_its_tls_handshake_is_closed_at_once(
    tmp_path: Path,
) -> None:
    certified(tmp_path, "n1")
    files = files_of(tmp_path, "n1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    is_lost = asyncio.Event()

    class Cancelling(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            connecting.cancel()

        def connection_lost(self, error: Exception | None) -> None:
            is_lost.set()

    with socket.create_server((HOST, 0)) as node:
        port = node.getsockname()[1]
        connecting = asyncio.create_task(
            connect_protocol(Cancelling, HOST, port, load_ca_context(files.ca))
        )
        silent = await asyncio.to_thread(
            lambda: context.wrap_socket(node.accept()[0], server_side=True)
        )
        with silent:
            await asyncio.wait({connecting})
            await asyncio.wait_for(is_lost.wait(), 10)  # asyncio would wait 30 s for the peer


FORK_DURING_DECODING = """
import os, signal, sys, threading
from cute_logger import Client
from cute_logger.client.models import decoding

is_decoding, has_forked, type_hints = threading.Event(), threading.Event(), decoding.get_type_hints
def wait_for_fork(kind):
    is_decoding.set()
    has_forked.wait()
    return type_hints(kind)
decoding.get_type_hints = wait_for_fork
log = Client(sys.argv[1])
call = threading.Thread(target=log.produce, args=["s", "parent"])
call.start()
is_decoding.wait()
decoding.get_type_hints = type_hints
if not (pid := os.fork()):
    signal.alarm(120)
    log.produce("s", "child")
    os._exit(0)
has_forked.set()
call.join()
sys.exit(os.waitpid(pid, 0)[1] != 0)
"""


async def test_child_works_after_a_fork_during_the_first_decoding(node: ScriptedNode) -> None:
    """The child inherits every lock that the client's thread holds, but not that thread."""
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-c", FORK_DURING_DECODING, node.url
    )
    assert await program.wait() == 0
    assert sorted(node.values) == [b"child", b"parent"]  # both append after the fork


FORK_DURING_IMPORT = """
import os, signal, sys, threading
from cute_logger import Client

is_importing, is_forking = threading.Event(), threading.Event()
class Finder:
    def find_spec(self, name, path, target=None):
        if name == sys.argv[2]:
            sys.meta_path.remove(self)
            spec = importlib.util.find_spec(name)
            execute = spec.loader.exec_module
            def slowly(module):
                is_importing.set()
                is_forking.wait()
                execute(module)
            spec.loader.exec_module = slowly
            return spec
import importlib.util
sys.meta_path.insert(0, Finder())
os.register_at_fork(before=is_forking.set)
sys.setswitchinterval(60)  # the import goes on only if the fork waits for it
log = Client(sys.argv[1])
call = threading.Thread(target=lambda: log.produce("s", "parent" * 20, compression="lz4"))
call.start()
assert is_importing.wait(60)
if not (pid := os.fork()):
    signal.alarm(60)
    log.produce("s", "child" * 20, compression="lz4")
    os._exit(0)
call.join()
sys.exit(os.waitpid(pid, 0)[1] != 0)
"""


@pytest.mark.parametrize("module", ["crc32c", "lz4.frame"])
async def test_child_works_after_a_fork_during_a_lazy_import(
    node: ScriptedNode, module: str
) -> None:
    """The child would inherit the module's lock, but not the thread that holds it."""
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-c", FORK_DURING_IMPORT, node.url, module
    )
    assert await program.wait() == 0
    assert sorted(node.values) == [b"child" * 20, b"parent" * 20]


FORK_DURING_CONNECT = """
import os, signal, sys, threading
from cute_logger import Client

signal.alarm(60)
may_fork, is_forking = threading.Event(), threading.Event()
os.register_at_fork(before=is_forking.set)
def profile(frame, event, argument):
    if is_armed and event == "call" and frame.f_code.co_name in ("submit", "start_thread"):
        may_fork.set()
        is_forking.wait()
is_armed = False
threading.setprofile(profile)
with Client(sys.argv[1]) as first:
    first.streams()  # whatever this imports has registered its own fork handlers
with Client(sys.argv[1]) as log:
    is_armed = True
    call = threading.Thread(target=lambda: sys.setprofile(None) or log.produce("s", "parent"))
    call.start()
    may_fork.wait()
    if not (pid := os.fork()):
        os._exit(0)
    call.join()
os.waitpid(pid, 0)
"""


async def test_fork_does_not_hang_while_the_client_starts_to_connect(node: ScriptedNode) -> None:
    """A thread pool takes a lock that fork also takes, so no other such lock may be held then."""
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-c", FORK_DURING_CONNECT, node.url
    )
    assert await program.wait() == 0
    assert node.values == [b"parent"]


SIGNAL_DURING_IMPORT = """
import signal, sys, threading
from cute_logger import Client

signal.alarm(60)
log = Client(sys.argv[1])
log.produce("s", "first") if sys.argv[2] != "crc32c" else log.streams()
def append(value):
    log.produce("s", value * 20, idempotency_key=value, compression="lz4")
is_handled = threading.Event()
def handle(*_):
    append("handler")
    is_handled.set()
signal.signal(signal.SIGUSR1, handle)
class Finder:
    def find_spec(self, name, path, target=None):
        if name == sys.argv[2]:
            sys.meta_path.remove(self)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
sys.meta_path.insert(0, Finder())
append("main")
is_handled.wait()
"""


@pytest.mark.parametrize("module", ["crc32c", "lz4.frame"])
async def test_signal_handler_may_append_during_a_lazy_import(
    node: ScriptedNode, module: str
) -> None:
    """The handler's append would wait for an import that the interrupted thread has begun."""
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-c", SIGNAL_DURING_IMPORT, node.url, module
    )
    assert await program.wait() == 0
    assert {b"main" * 20, b"handler" * 20} <= set(node.values)


EVENTLET = """
import sys
from cute_logger import Client
import eventlet

eventlet.monkey_patch()
with Client(sys.argv[1]) as log:
    receipts = eventlet.GreenPool().imap(lambda value: log.produce("s", value), "abcd")
    assert len([*receipts]) == 4
"""


async def test_client_works_if_eventlet_patches_after_the_import(node: ScriptedNode) -> None:
    program = await asyncio.create_subprocess_exec(sys.executable, "-P", "-c", EVENTLET, node.url)
    assert await program.wait() == 0
    assert sorted(node.values) == [b"a", b"b", b"c", b"d"]
