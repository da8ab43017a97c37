"""`LogHandler` through flushes, closes, reconfigurations, forks and the end of its process."""

from __future__ import annotations

import gc
import logging
import logging.handlers
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from textwrap import dedent
from types import SimpleNamespace

import pytest
from opentelemetry.sdk.trace import TracerProvider

from cute_logger import Client, LogHandler
from cute_logger.client import log_handler
from cute_logger.testing import CuteCluster
from support.extent import sampled
from support.waiting import DEADLINE_S, until_blocking

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

Attach = Callable[..., tuple[logging.Logger, LogHandler]]


@pytest.fixture
def attach(cute_cluster: CuteCluster) -> Iterator[Attach]:
    """A function that returns a new logger and its handler."""
    handlers = weakref.WeakSet()

    def attach(**options: object) -> tuple[logging.Logger, LogHandler]:
        logger = logging.Logger("shop")
        handler = LogHandler(cute_cluster.urls, "app", **{"create": True} | options)
        logger.addHandler(handler)
        handlers.add(handler)
        return logger, handler

    yield attach
    for handler in handlers:
        handler.close()


def stored(cluster: CuteCluster) -> list[str]:
    records = cluster.client().read_iter("app", consistency="linearizable")
    return [record.value.decode() for record in records]


@pytest.fixture
def hung_url() -> Iterator[str]:
    """The address of a server that never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


def reconfigure(handler: LogHandler) -> None:
    """Shut down one handler in the way that `dictConfig` shuts down all of them."""
    with logging._lock:
        logging.shutdown([weakref.ref(handler)])


def test_flush_sends_and_a_closed_handler_reopens_with_its_first_settings(
    cute_cluster: CuteCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUTE_SERVER", ",".join(cute_cluster.urls))
    logger, handler = logging.Logger("shop"), LogHandler(stream="app", create=True)
    logger.addHandler(handler)
    monkeypatch.setenv("CUTE_SERVER", "not a server")
    ends = [handler.flush, handler.close, handler.close, handler.flush, handler.close]
    for number, end in enumerate(ends):
        logger.info("%d", number)
        end()
        assert stored(cute_cluster) == [*map(str, range(number + 1))]
    handler.flush()
    assert not handler._client._thread.is_running


def test_waits_are_bounded_and_reported_while_the_cluster_is_down(
    cute_cluster: CuteCluster,
    attach: Attach,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    logger, handler = attach(wait=True)
    logger.info("0")
    assert stored(cute_cluster) == ["0"]
    for node in cute_cluster.nodes:
        cute_cluster.pause(node)
    with monkeypatch.context() as patch:
        patch.setattr(log_handler, "CLOSING_S", 0.1)
        for number in range(1, 50):
            logger.info("%d", number)
        (warning,) = capsys.readouterr().err.splitlines()  # only the first call has waited
        assert "not acknowledged for stream app after 0.1 s: 1;" in warning
        handler.flush()
        assert "after 0.1 s: 49;" in capsys.readouterr().err
    reconfigure(handler)
    assert not capsys.readouterr().err
    cute_cluster.heal()
    until_blocking(handler._newest.done)
    logger.info("50")
    assert handler._newest.done()
    assert stored(cute_cluster) == [*map(str, range(51))]


@pytest.mark.parametrize("outage", sampled(["hung", "no quorum"], ["hung"]))
def test_only_the_first_flush_of_an_outage_waits_and_the_next_after_it_delivers(
    cute_cluster: CuteCluster, attach: Attach, monkeypatch: pytest.MonkeyPatch, outage: str
) -> None:
    logger, handler = attach()
    for node in cute_cluster.nodes[outage == "no quorum" :]:
        cute_cluster.pause(node)
    if outage == "no quorum":
        with Client(cute_cluster.urls[0]) as survivor:
            until_blocking(lambda: survivor.cluster().leader is None)
    monkeypatch.setattr(log_handler, "CLOSING_S", 0.1)
    logger.info("0")
    handler.flush()
    monkeypatch.setattr(log_handler, "CLOSING_S", 3600)
    flush = threading.Thread(target=handler.flush, daemon=True)
    flush.start()
    flush.join(DEADLINE_S)
    has_returned = not flush.is_alive()
    cute_cluster.heal()
    assert has_returned
    monkeypatch.setattr(log_handler, "PROBE_S", DEADLINE_S)
    handler._overdue = log_handler._Outcome(1, print)  # even if a retry has succeeded already
    logger.info("1")
    handler.flush()
    assert handler._newest.done()
    assert stored(cute_cluster) == ["0", "1"]


def test_shutdown_waits_once_and_counts_what_it_drops(
    hung_url: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    handler = LogHandler(hung_url, "app")
    for _ in range(3):
        handler.handle(logging.makeLogRecord({"name": "shop"}))
    monkeypatch.setattr(sys.stderr, "flush", handler.flush)  # as if redirected to a logger
    monkeypatch.setattr(log_handler, "CLOSING_S", 0.1)
    handler.flush()
    monkeypatch.setattr(log_handler, "CLOSING_S", 3600)
    handler._timed_out_at += 3600  # however long this machine takes between the two calls
    handler.close()
    assert "log records dropped for stream app: 3" in capsys.readouterr().err


def test_handler_that_a_reconfiguration_replaced_ends_its_thread(
    cute_cluster: CuteCluster, attach: Attach
) -> None:
    logger, handler = attach()
    logger.info("kept")
    reconfigure(handler)
    thread = handler._client._thread._runner._thread
    del logger, handler

    def has_ended() -> bool:
        gc.collect()
        return not thread.is_alive()

    until_blocking(has_ended)
    assert stored(cute_cluster) == ["kept"]


def test_first_line_does_not_deadlock_with_a_reconfiguration(
    cute_cluster: CuteCluster, attach: Attach
) -> None:
    logger, handler = attach()
    logger.isEnabledFor(logging.INFO)
    logging.getLogger("asyncio")._cache.clear()
    is_formatting, is_locked = threading.Event(), threading.Event()

    class Slow:
        def __str__(self) -> str:
            is_formatting.set()
            is_locked.wait(DEADLINE_S)
            return "first"

    thread = threading.Thread(target=logger.info, args=[Slow()])
    thread.start()
    is_formatting.wait(DEADLINE_S)
    with logging._lock:
        is_locked.set()
        assert handler.lock.acquire(timeout=30)
        handler.release()
    thread.join()
    handler.flush()
    assert stored(cute_cluster) == ["first"]


@pytest.mark.parametrize("wait", [False, True])
def test_threads_lose_nothing_while_the_handler_is_closed_repeatedly(
    cute_cluster: CuteCluster, attach: Attach, wait: bool
) -> None:
    logger, handler = attach(wait=wait)

    def write(name: str) -> None:
        for number in range(40):
            logger.info("%s %d", name, number)
            if number % 9 == ord(name) % 9:
                handler.close()

    with ThreadPoolExecutor() as threads:
        [*threads.map(write, "abcd")]
    handler.close()
    lines = stored(cute_cluster)
    assert sorted(lines, key=lambda line: line[0]) == [
        f"{a} {n}" for a in "abcd" for n in range(40)
    ]


def test_finalizer_on_the_clients_thread_may_log_and_close(
    cute_cluster: CuteCluster, attach: Attach
) -> None:
    logger, handler = attach(wait=True)

    async def collect_garbage() -> None:
        logger.error("from a finalizer")
        handler.handle(logging.makeLogRecord({"name": "cute_logger.client", "msg": "own"}))
        handler.flush()
        handler.close()

    with handler.lock:
        handler._client._thread.run(collect_garbage())
    handler.flush()
    assert stored(cute_cluster) == ["from a finalizer"]


def test_loss_is_printed_although_stderr_is_redirected_to_the_logger(
    attach: Attach, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    logger, handler = attach(create=False)

    class Redirected:
        write = logger.warning

        def flush(self) -> None:
            handler.flush()

    with monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", Redirected())
        logger.info("lost")
        handler.close()
    printed = capfd.readouterr().err
    assert "dropping log records for stream app: " in printed
    assert "log records dropped for stream app: 1" in printed


def test_stderr_without_flush_fails_neither_a_logging_call_nor_the_clients_thread(
    cute_cluster: CuteCluster, attach: Attach, monkeypatch: pytest.MonkeyPatch
) -> None:
    printed = []
    monkeypatch.setattr(sys, "stderr", SimpleNamespace(write=printed.append))
    monkeypatch.setattr(log_handler, "REPORT_EVERY_S", 0)
    logger, handler = attach(create=False, buffer_bytes=1000)
    logger.info("x" * 1000)
    handler.flush()
    assert "buffer is full" in printed[0]
    cute_cluster.client().create_stream("app")
    logger.info("kept")
    handler.flush()
    assert stored(cute_cluster) == ["1 log records are missing here", "kept"]


def test_gap_is_recorded_although_a_subclass_cannot_format_it(cute_cluster: CuteCluster) -> None:
    class Tagged(LogHandler):
        def format(self, record: logging.LogRecord) -> str:
            return f"{record.tenant} {record.msg}"

    handler = Tagged(cute_cluster.urls, "app", json=True, create=True, buffer_bytes=1000)
    for text in ("x" * 1000, "kept"):
        handler.handle(logging.makeLogRecord({"name": "shop", "msg": text, "tenant": "a"}))
    handler.close()
    assert stored(cute_cluster) == ["1 log records are missing here", "a kept"]


def test_line_from_the_clients_thread_passes_the_emit_of_a_subclass(
    cute_cluster: CuteCluster,
) -> None:
    class Redacting(LogHandler):
        def emit(self, record: logging.LogRecord) -> None:
            record.msg = record.msg.replace("hunter2", "***")
            super().emit(record)

    async def collect_garbage() -> None:
        handler.handle(logging.makeLogRecord({"name": "shop", "msg": "password hunter2"}))

    handler = Redacting(cute_cluster.urls, "app", create=True)
    handler._client._thread.run(collect_garbage())
    handler.close()
    assert stored(cute_cluster) == ["password ***"]


def test_line_without_a_thread_is_counted_and_later_ones_are_sent(
    cute_cluster: CuteCluster, attach: Attach, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: object) -> None:
        raise RuntimeError("can't start new thread")

    cute_cluster.client().create_stream("app")
    logger, _ = attach()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        logger.info("lost")
    logger.info("kept")
    until_blocking(lambda: stored(cute_cluster) == ["1 log records are missing here", "kept"])


def test_create_compresses_only_new_streams_and_recreates_a_deleted_one(
    cute_cluster: CuteCluster, attach: Attach
) -> None:
    log = cute_cluster.client()
    before = log.create_stream("app", {"retention.ms": "30d"}).config
    logger, _ = attach(wait=True)
    logger.info("old")
    assert log.stream("app").config == before
    log.delete_stream("app")
    logger.info("new")
    assert stored(cute_cluster) == ["new"]
    assert log.stream("app").config["compression.type"] == "zstd"


def test_queue_listener_feeds_the_handler(cute_cluster: CuteCluster, attach: Attach) -> None:
    logger, handler = attach()
    listener = logging.handlers.QueueListener(queue.SimpleQueue(), handler)
    logger.handlers = [logging.handlers.QueueHandler(listener.queue)]
    listener.start()
    logger.error("failed", exc_info=KeyError("pears"))
    handler.close()
    listener.stop()
    handler.flush()
    assert stored(cute_cluster) == ["failed\nKeyError: 'pears'"]


def test_line_gets_the_ids_of_its_own_span_only(cute_cluster: CuteCluster, attach: Attach) -> None:
    logger, handler = attach(json=True)
    older = logger.makeRecord("shop", logging.INFO, "", 0, "buffered", (), None)
    older.created -= 1
    with TracerProvider().get_tracer("shop").start_as_current_span("checkout") as span:
        logger.info("inside")
        logger.info("explicit", extra={"trace_id": "mine"})
        logger.handle(older)
        formatter, handler.formatter = handler.formatter, None
        logger.info("text")
        handler.formatter = formatter
    logger.info("outside")
    handler.flush()
    context = span.get_span_context()
    ids = {"trace_id": f"{context.trace_id:032x}", "span_id": f"{context.span_id:016x}"}
    records = cute_cluster.client().read("app", consistency="linearizable")
    assert records.pop(3).headers.items() > ids.items()
    found = [{name: each.json()[name] for name in ids.keys() & each.json()} for each in records]
    assert found == [ids, {"trace_id": "mine"}, {}, {}]


# --- whole programs, each with a `FileHandler` beside the `LogHandler`

SETUP = """
import logging, logging.config, logging.handlers, multiprocessing, os, signal, sys, threading

def setup(**options):
    from cute_logger import LogHandler
    handlers = [LogHandler(stream="app", create=True, **options), logging.FileHandler("app.log")]
    logging.basicConfig(level="DEBUG", format="%(message)s", handlers=handlers)
    return handlers[0]

def work(number):
    logging.info("line %d", number)
"""
POOL = """
    setup()
    if __name__ == "__main__":
        work(100)
        with multiprocessing.get_context("{}").Pool(2) as pool:
            pool.map(work, range(6))
"""
PROGRAMS = {
    "dictConfig": """
        setup(); work(0)
        logging.config.dictConfig({"version": 1}); work(1)
    """,
    "fileConfig": """
        import io
        text = '''
        [loggers]\\nkeys=root\\n[handlers]\\nkeys=cute,file\\n[formatters]\\nkeys=
        [logger_root]\\nlevel=INFO\\nhandlers=cute,file
        [handler_cute]\\nclass=cute_logger.LogHandler\\nkwargs={"stream": "app", "create": True}
        [handler_file]\\nclass=FileHandler\\nargs=("app.log",)
        '''
        for number in range(3):
            logging.config.fileConfig(io.StringIO(text)); work(number)
    """,
    "exit hooks before and after logging's": """
        import atexit
        atexit.unregister(logging.shutdown)
        atexit.register(work, 2); atexit.register(logging.shutdown); atexit.register(work, 1)
        setup()
    """,
    "MemoryHandler at exit": """
        handler = setup()
        logging.root.removeHandler(handler)
        logging.root.addHandler(logging.handlers.MemoryHandler(100, target=handler))
        work(0)
    """,
    "flush and os._exit": "handler = setup(); work(0); handler.flush(); os._exit(0)",
    "wait and SIGKILL": "setup(wait=True); work(0); work(1); os.kill(os.getpid(), signal.SIGKILL)",
    "shutdown in a signal handler that interrupts a line": """
        handler = setup(); work(0)
        signal.signal(signal.SIGTERM, lambda *_: (work(1), logging.shutdown(), os._exit(0)))
        offer = handler._producer.offer
        def interrupted(*arguments):
            handler._producer.offer = offer
            signal.raise_signal(signal.SIGTERM)
        handler._producer.offer = interrupted
        work(2)
    """,
    "close in a signal handler that interrupts a line": """
        handler = setup(); work(0)
        signal.signal(signal.SIGHUP, lambda *_: handler.close())
        offer = handler._producer.offer
        handler._producer.offer = lambda *row: signal.raise_signal(signal.SIGHUP) or offer(*row)
        work(1)
    """,
    "fork after close": """
        setup().close(); work(0)
        if child := os.fork():
            os.waitpid(child, 0)
        work(1)
    """,
    "thread that outlives its process's target": """
        def late():
            threading.main_thread().join(); work(1)
        def target():
            work(0); threading.Thread(target=late).start()
        setup()
        multiprocessing.get_context("fork").Process(target=target).start()
    """,
    "fork inside a process": """
        def target():
            work(0)
            if child := os.fork():
                os.waitpid(child, 0)
            work(1)
        setup()
        multiprocessing.get_context("fork").Process(target=target).start()
    """,
    "forkserver process that logs only while importing": """
        setup(); work(0)
        if __name__ == "__main__":
            multiprocessing.get_context("forkserver").Process(target=int).start()
    """,
    "spawn pool that logs only while importing": """
        setup(); work(0)
        if __name__ == "__main__":
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                pool.apply(int)
    """,
    "fork pool": POOL.format("fork"),
    "spawn pool": POOL.format("spawn"),
    "forkserver pool": POOL.format("forkserver"),
    "process executor": """
        from concurrent.futures import ProcessPoolExecutor
        setup()
        if __name__ == "__main__":
            with ProcessPoolExecutor(2) as pool:
                pool.map(work, range(6))
    """,
    "gevent": """
        from gevent import monkey; monkey.patch_all()
        import gevent
        handler = setup(wait=True)
        gevent.joinall([gevent.spawn(work, n) for n in range(20)], raise_error=True)
        handler.close(); handler._waits = False; work(20)
        gevent.get_hub().loop.run_callback(lambda: (handler.flush(), os._exit(0)))
        gevent.sleep(100)
    """,
    "eventlet": """
        import eventlet; eventlet.monkey_patch()
        handler = setup(); work(0); handler.close(); work(1); handler.flush(); os._exit(0)
    """,
}
COSTLY = (
    "fileConfig",
    "fork inside a process",
    "forkserver process that logs only while importing",
    "spawn pool that logs only while importing",
    "spawn pool",
    "forkserver pool",
    "process executor",
    "eventlet",
    "MemoryHandler at exit",
    "flush and os._exit",
)


def run(urls: list[str], folder: Path, program: str) -> subprocess.CompletedProcess[str]:
    (folder / "program.py").write_text(SETUP + dedent(program))
    return subprocess.run(
        [sys.executable, "-W", "ignore", "program.py"],
        cwd=folder,
        env=os.environ | {"CUTE_SERVER": ",".join(urls)},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


@pytest.mark.parametrize("name", sampled(PROGRAMS, PROGRAMS.keys() - COSTLY))
def test_stream_has_the_lines_of_the_file(
    cute_cluster: CuteCluster, tmp_path: Path, name: str
) -> None:
    ended = run(cute_cluster.urls, tmp_path, PROGRAMS[name])
    assert (ended.returncode, ended.stderr) == (-signal.SIGKILL if "KILL" in name else 0, "")
    in_file, in_stream = (
        sorted(line for line in lines if line.startswith("line "))
        for lines in ((tmp_path / "app.log").read_text().splitlines(), stored(cute_cluster))
    )
    assert in_file
    assert in_stream == in_file


def test_tasks_of_a_pool_do_not_wait_for_a_handler_without_process_hooks(
    hung_url: str, tmp_path: Path
) -> None:
    program = """
        from cute_logger import LogHandler
        logging.basicConfig(level="INFO", handlers=[LogHandler(stream="app", process_hooks=False)])
        sys.modules["cute_logger.client.log_handler"].CLOSING_S = 0.1
        for start in (None, lambda: LogHandler(stream="other")):
            with multiprocessing.get_context("fork").Pool(1, start) as pool:
                pool.map(work, range(3))
        work(3)
    """
    ended = run([hung_url], tmp_path, program)
    assert (ended.returncode, "not acknowledged" in ended.stderr) == (0, False)
    assert "log records dropped for stream app: 1" in ended.stderr  # the exit has tried to send it


LATE_THREADS = {
    "thread": """
        def target():
            work(0)
            late = lambda: (threading.main_thread().join(), work(1), work(2))
            threading.Thread(target=late).start()
    """,
    "daemon thread while a child is joined": """
        def target():
            work(0)
            is_exiting, has_logged = threading.Event(), context.Event()
            multiprocessing.util.Finalize(None, is_exiting.set, exitpriority=1)
            context.Process(target=has_logged.wait).start()
            late = lambda: (is_exiting.wait(), time.sleep(0.5), work(1), work(2), has_logged.set())
            threading.Thread(target=late, daemon=True).start()
    """,
}


@pytest.mark.parametrize("name", sampled(LATE_THREADS, ["thread"]))
def test_process_keeps_buffering_after_its_target_has_returned(
    hung_url: str, tmp_path: Path, name: str
) -> None:
    program = """
        import time
        setup(); logging.root.setLevel("INFO")
        sys.modules["cute_logger.client.log_handler"].CLOSING_S = 0.1
        context = multiprocessing.get_context("fork")
        context.Process(target=target).start()
    """
    ended = run([hung_url], tmp_path, LATE_THREADS[name] + program)
    assert ended.stderr.splitlines()[-1] == "log records dropped for stream app: 3"


def test_lines_of_a_memory_handler_are_not_awaited_one_by_one_at_exit(
    cute_cluster: CuteCluster, tmp_path: Path
) -> None:
    program = """
        memory = logging.handlers.MemoryHandler(1000)  # older, so it is closed after its target
        memory.setTarget(handler := setup())
        logging.root.handlers = [memory]; logging.root.setLevel("INFO")
        wait = handler._wait
        handler._wait = lambda deadline: print("wait") or wait(deadline)
        for number in range(100):
            work(number)
    """
    ended = run(cute_cluster.urls, tmp_path, program)
    assert stored(cute_cluster) == [f"line {number}" for number in range(100)]
    assert ended.stdout.count("wait") < 10


def test_exit_during_an_outage_reports_every_line(hung_url: str, tmp_path: Path) -> None:
    program = """
        import atexit
        atexit.unregister(logging.shutdown)
        atexit.register(work, 2); atexit.register(logging.shutdown)
        setup(); logging.root.setLevel("INFO")
        sys.modules["cute_logger.client.log_handler"].CLOSING_S = 0.1
        logging.config.dictConfig({"version": 1}); work(0); work(1)
    """
    ended = run([hung_url], tmp_path, program)
    assert ended.stderr.splitlines()[1:] == [
        "log records dropped for stream app: 2",
        "log record dropped for stream app: line 2",
    ]


def test_line_during_the_interpreters_teardown_is_printed(
    cute_cluster: CuteCluster, tmp_path: Path
) -> None:
    program = """
        class Resource:
            def __del__(self, error=logging.error):
                error("never closed")
        setup(); work(0); resource = Resource()
    """
    ended = run(cute_cluster.urls, tmp_path, program)
    assert ended.stderr == "log record dropped for stream app: never closed\n"
