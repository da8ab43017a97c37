"""The logging handler never blocks the application, and reports lost records."""

from __future__ import annotations

import io
import json
import logging
import math
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections import UserDict
from collections.abc import Iterator
from datetime import datetime
from itertools import takewhile

import pytest

from cute_logger import Client, LogHandler, Record
from cute_logger.client import log_handler
from cute_logger.client.log_handler import _JsonFormatter
from cute_logger.testing import CuteCluster

pytestmark = pytest.mark.slow


@pytest.fixture
def logger() -> Iterator[logging.Logger]:
    """A logger whose handlers are closed when the test ends."""
    logger = logging.Logger("shop")
    yield logger
    for handler in logger.handlers:
        handler.close()


def until(log: Client, last: bytes) -> list[Record]:
    """Return the stream's records before the one with this value."""
    return [*takewhile(lambda record: record.value != last, log.tail("app", 0))]


@pytest.mark.real
@pytest.mark.quick
def test_a_record_has_text_level_logger_and_time(
    cute_cluster: CuteCluster, logger: logging.Logger
) -> None:
    log = cute_cluster.client()
    log.create_stream("app")
    handler = LogHandler(cute_cluster.urls, "app")
    handler.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    logger.addHandler(handler)
    entry = logger.makeRecord("shop.cart", logging.INFO, "", 0, "no %s: \ud800", ("apples",), None)
    logger.handle(entry)
    handler.close()
    (record,) = log.read("app", consistency="linearizable")
    assert record.value == rb"INFO no apples: \ud800"
    assert record.headers == {"level": "INFO", "logger": "shop.cart"}
    assert record.timestamp == int(entry.created * 1000)


@pytest.mark.real
def test_a_custom_formatter_runs_on_one_thread_at_a_time(
    cute_cluster: CuteCluster, logger: logging.Logger
) -> None:
    log = cute_cluster.client()
    log.create_stream("app")
    other = threading.Thread(target=logger.error, args=("second",))

    class ByLevel(logging.Formatter):
        def format(self, record: logging.LogRecord) -> str:
            self._style._fmt = f"{record.levelname} %(message)s"
            if record.msg == "first":
                other.start()
                other.join(0.2)
            return super().format(record)

    handler = LogHandler(cute_cluster.urls, "app")
    handler.setFormatter(ByLevel())
    logger.addHandler(handler)
    logger.info("first")
    other.join()
    handler.close()
    values = [record.value for record in log.read("app", consistency="linearizable")]
    assert values == [b"INFO first", b"ERROR second"]


@pytest.mark.real
def test_handler_never_blocks_on_a_hung_cluster_and_reports_dropped_records(
    cute_cluster: CuteCluster, logger: logging.Logger, capsys: pytest.CaptureFixture[str]
) -> None:
    log = cute_cluster.client()
    log.create_stream("app")
    handler = LogHandler(cute_cluster.urls, "app", buffer_bytes=10_000)
    logger.addHandler(handler)
    for node in cute_cluster.nodes:
        cute_cluster.pause(node)
    for number in range(1000):
        logger.info("%d", number)
    assert "for stream app: the send buffer is full" in capsys.readouterr().err
    cute_cluster.heal()
    handler._producer.flush()  # there is room again
    logger.info("again")
    *kept, notice = until(log, b"again")
    assert [record.value for record in kept] == [b"%d" % number for number in range(len(kept))]
    assert notice.value == b"%d log records are missing here" % (1000 - len(kept))
    assert notice.headers["lost"] == str(1000 - len(kept))


@pytest.mark.real
def test_missing_stream_is_reported_on_stderr_and_later_in_the_stream(
    cute_cluster: CuteCluster, logger: logging.Logger, capsys: pytest.CaptureFixture[str]
) -> None:
    log = cute_cluster.client()
    handler = LogHandler(cute_cluster.urls, "app", create=False)
    logger.addHandler(handler)
    logger.info("lost")
    told = ""
    while "dropping log records for stream app: " not in told:
        told += capsys.readouterr().err
        time.sleep(0.01)
    log.create_stream("app")
    logger.info("kept")
    (notice,) = until(log, b"kept")
    assert notice.value == b"1 log records are missing here"
    log.delete_stream("app")
    logger.info("lost")
    handler.close()
    assert "dropped for stream app: 1" in capsys.readouterr().err


@pytest.mark.real
def test_signal_handler_may_log(cute_cluster: CuteCluster, logger: logging.Logger) -> None:
    log = cute_cluster.client()
    log.create_stream("app")
    handler = LogHandler(cute_cluster.urls, "app")
    logger.addHandler(handler)
    count = 0

    def on_signal(number: int, frame: object) -> None:
        nonlocal count
        logger.info("signal %d", count)
        count += 1

    before = signal.signal(signal.SIGPROF, on_signal)
    signal.setitimer(signal.ITIMER_PROF, 0.0001, 0.0001)
    try:
        lines = 0
        while count < 100:
            logger.info("line %d", lines)
            lines += 1
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
    handler.close()
    page = log.read_page("app", consistency="linearizable")
    assert page.high_watermark == count + lines


@pytest.mark.real
def test_handler_survives_a_keyboard_interrupt(
    cute_cluster: CuteCluster, logger: logging.Logger
) -> None:
    class Interrupted(logging.Formatter):
        def format(self, record: logging.LogRecord) -> str:
            if record.msg == "interrupted":
                raise KeyboardInterrupt
            return super().format(record)

    log = cute_cluster.client()
    log.create_stream("app")
    handler = LogHandler(cute_cluster.urls, "app")
    handler.setFormatter(Interrupted())
    logger.addHandler(handler)
    with pytest.raises(KeyboardInterrupt):
        logger.info("interrupted")
    logger.info("behind")
    handler.close()
    assert [record.value for record in log.read("app", consistency="linearizable")] == [b"behind"]


@pytest.mark.real
def test_handler_works_without_stderr(
    cute_cluster: CuteCluster, logger: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed = io.StringIO()
    closed.close()
    monkeypatch.setattr(sys, "stderr", closed)
    log = cute_cluster.client()
    handler = LogHandler(cute_cluster.urls, "app", create=False)
    logger.addHandler(handler)
    for number in range(3):
        logger.info("lost %d", number)
    handler._producer.flush()
    log.create_stream("app")
    logger.info("kept")
    handler.close()
    notice, kept = log.read("app", consistency="linearizable")
    assert (notice.headers["lost"], kept.value) == ("3", b"kept")


SCRIPT = """
import logging, os, sys
from cute_logger import LogHandler
handler = LogHandler(sys.argv[1], "app")
logging.basicConfig(level="DEBUG", format="%(message)s", handlers=[handler])
logging.info("before")
child = os.fork()
logging.info("behind")
if child:
    os.waitpid(child, 0)
"""


@pytest.mark.real
def test_forking_script_with_a_root_handler_flushes_all_records(
    cute_cluster: CuteCluster,
) -> None:
    log = cute_cluster.client()
    log.create_stream("app")
    command = [sys.executable, "-X", "dev", "-W", "ignore", "-c", SCRIPT, *cute_cluster.urls[:1]]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    logged = [
        each.value
        for each in log.read("app", consistency="linearizable")
        if each.headers["logger"] == "root"
    ]
    assert sorted(logged) == [b"before", b"behind", b"behind"], ended.stderr
    assert not ended.stderr


@pytest.mark.real
def test_json_format_keeps_any_extra_and_the_handler_creates_its_stream(
    cute_cluster: CuteCluster, logger: logging.Logger
) -> None:
    handler = LogHandler(cute_cluster.urls, "app", service="till", create=True)
    logger.addHandler(handler)
    extra = {"cart": {"pears": 2}, "level": 7, "ratio": float("nan"), "kind": int}
    logger.error("no %s: \ud800", "apples", extra=extra, exc_info=KeyError("pears"))
    handler._count_lost(3, "the send buffer is full")
    handler.close()
    record, gap = cute_cluster.client().read("app", consistency="linearizable")
    line = record.json()
    assert int(datetime.fromisoformat(line.pop("time")).timestamp()) == record.timestamp // 1000
    assert line == {
        "level": "ERROR",
        "logger": "shop",
        "service": "till",
        "message": r"no apples: \ud800",
        "exception.type": "KeyError",
        "exception.message": "'pears'",
        "exception.stacktrace": "KeyError: 'pears'",
        "cart": {"pears": 2},
        "attribute.level": 7,
        "ratio": "NaN",
        "kind": "<class 'int'>",
    }
    assert gap.json()["lost"] == 3


def test_json_format_survives_an_extra_that_raises_and_spells_nan_as_otlp_does() -> None:
    class Session(UserDict):
        def keys(self):
            raise RuntimeError("working outside of a request")

    fields = {"msg": "kept", "session": Session(), "low": -math.inf}
    line = json.loads(_JsonFormatter(None).format(logging.makeLogRecord(fields)))
    assert (line["message"], line["session"], line["low"]) == ("kept", "{}", "-Infinity")


def test_json_format_keeps_the_fields_of_a_record_factory_set_before_the_import() -> None:
    def factory(*arguments):
        record = logging.LogRecord(*arguments)
        record.request_id = 7
        return record

    before = logging.getLogRecordFactory()
    logging.setLogRecordFactory(factory)
    try:
        module = runpy.run_path(log_handler.__file__, run_name="cute_logger.client.copy")
        text = module["_JsonFormatter"](None).format(logging.makeLogRecord({}))
    finally:
        logging.setLogRecordFactory(before)
    assert json.loads(text)["request_id"] == 7
