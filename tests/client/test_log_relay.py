"""A program's own log handler may wait for the client whose thread logs."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path

import pytest

from cute_logger import client
from cute_logger.client.blocking import log_relay
from cute_logger.client.blocking.loop_thread import LoopThread
from cute_logger.client.host.loggers import get_logger
from support.waiting import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

LOG = get_logger("cute_logger.client.test")


class Handler(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []
        self.action: Callable[[], object] = lambda: None

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())
        self.action()


@pytest.fixture
def handler() -> Iterator[Handler]:
    handler = Handler()
    logging.root.addHandler(handler)
    yield handler
    logging.root.removeHandler(handler)


@pytest.fixture
def thread(monkeypatch: pytest.MonkeyPatch) -> Iterator[LoopThread]:
    monkeypatch.setattr(log_relay, "HANDLING_S", 0.01)
    thread = LoopThread(lambda: asyncio.sleep(0))
    thread.run(asyncio.sleep(0))
    yield thread
    thread.stop()


def warn_on(thread: LoopThread, messages: str, logger: logging.Logger = LOG) -> None:
    async def warn() -> None:
        for message in messages:
            logger.warning(message)

    assert thread.submit(warn()).wait(DEADLINE_S), "the client's thread is blocked"


def flush(thread: LoopThread) -> None:
    assert thread._runner.log_relay.flush(DEADLINE_S)


@pytest.mark.parametrize("name", [LOG.name, "asyncio", "concurrent.futures"])
def test_client_continues_while_a_handler_holds_its_lock(thread, handler, name) -> None:
    with handler.lock:
        warn_on(thread, "abc", logging.getLogger(name))
    flush(thread)
    assert handler.messages == ["a", "b", "c"]


def test_client_continues_while_logging_is_reconfigured(thread, handler) -> None:
    LOG.setLevel(logging.NOTSET)  # which clears the cache of levels
    with logging._lock:
        warn_on(thread, "a")
    flush(thread)
    assert handler.messages == ["a"]


def test_handler_may_call_the_client_for_a_record_of_the_client(thread, handler) -> None:
    handler.action = lambda: handler.messages.append(thread.run(asyncio.sleep(0, "sent")))
    warn_on(thread, "a")
    flush(thread)
    assert handler.messages == ["a", "sent"]


def test_record_is_handled_before_its_call_returns_and_in_its_context(
    thread, handler, monkeypatch
) -> None:
    monkeypatch.setattr(log_relay, "HANDLING_S", DEADLINE_S)
    request = ContextVar[str]("request")
    request.set("r1")
    handler.action = lambda: handler.messages.append(request.get())
    warn_on(thread, "a")
    assert handler.messages == ["a", "r1"]


def test_full_queue_and_failing_handler_are_reported(thread, handler, monkeypatch, capsys) -> None:
    monkeypatch.setattr(log_relay, "RECORDS_MAX", 2)
    handler.action = lambda: 1 / 0
    others = set(threading.enumerate())
    with handler.lock:
        warn_on(thread, "abcde")
        [relay] = set(threading.enumerate()) - others
    relay.join(DEADLINE_S)
    assert handler.messages == ["a", "b"]
    stderr = capsys.readouterr().err
    assert "ZeroDivisionError" in stderr
    assert "dropped for slow handlers: 3" in stderr


@pytest.mark.usefixtures("slowly_ending_threads")
def test_flush_waits_for_the_end_of_the_handling_thread(thread, handler) -> None:
    before = set(threading.enumerate())
    warn_on(thread, "a")
    warn_on(thread, "b")
    flush(thread)
    assert handler.messages == ["a", "b"]
    assert set(threading.enumerate()) <= before


AT_EXIT = """
import asyncio, atexit, logging, time
from cute_logger.client.blocking import log_relay, loop_thread
log_relay.HANDLING_S, log_relay.EXIT_S = 0, 60
thread = loop_thread.LoopThread(lambda: asyncio.sleep(0))
async def warn(text): loop_thread._log.warning(text)
class Slow(logging.Handler):
    def emit(self, record): time.sleep(0.05); print(record.msg)
    def close(self): thread.run(warn("under the lock"))
logging.root.addHandler(Slow())
thread.run(warn("last statement"))
atexit.register(lambda: thread.run(warn("exit hook")))
"""


def test_records_are_handled_at_exit() -> None:
    output = subprocess.check_output([sys.executable, "-c", AT_EXIT], text=True, timeout=DEADLINE_S)
    assert output.splitlines() == ["last statement", "exit hook", "under the lock"]


def test_every_module_of_the_client_uses_get_logger() -> None:
    paths = Path(client.__file__).parent.rglob("*.py")
    assert not [path for path in paths if "_log = logging.getLogger" in path.read_text()]
