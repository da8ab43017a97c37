"""Logging setup: one line per event on stderr, as text or as JSON.

The format string of an event is constant; its facts are the `extra` fields of the logging call.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import errno
import logging
import os
import stat
import sys
import time
from collections import Counter
from typing import Any, Final

import msgspec

from ..common.platforms import descriptor_path
from ..common.rate_limit import RATE_LIMITED
from .log_queue import LogQueue

logger = logging.getLogger(__name__)

LINES_KEPT: Final = 200
QUIET_S: Final = 10.0
"""Minimum time between two lines about the same rate-limited event."""
_EXHAUSTED: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_STANDARD: Final = frozenset(
    [*vars(logging.makeLogRecord({})), "message", "asctime", "taskName", RATE_LIMITED]
)
_queue: LogQueue | None = None


def queue_stderr() -> None:
    """Pass all that this process writes to stderr through a `LogQueue`, until it exits.

    A regular file has no reader to wait for. It gets each line at once, so that a kill loses none.
    """
    global _queue
    try:
        descriptor = sys.stderr.fileno()
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            return
    except AttributeError, OSError:  # it is closed, or not a file
        return
    _queue = LogQueue(descriptor)
    sys.stderr = _queue.text_stream()
    atexit.register(drain_stderr)


def drain_stderr() -> None:
    """Wait briefly for the queued lines to be written, just before the process exits."""
    if _queue is not None:
        _queue.drain()


def dropped_lines() -> int:
    """Return the number of lines that were dropped because stderr was not read."""
    return 0 if _queue is None else _queue.dropped


def configure_logging(level: str, log_format: str) -> None:
    """Log to stderr at `level` and above. Only node processes call this function."""
    handler = _queue or logging.StreamHandler(sys.stderr)
    if not handler.filters:  # the queue outlasts a reload
        handler.addFilter(RateLimit())
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    logging.basicConfig(level=level.upper(), handlers=[handler, LAST_LINES], force=True)
    logging.getLogger("asyncio").setLevel(logging.WARNING)


class LogFiles:
    """The regular files that stdout and stderr are redirected to, if any."""

    def __init__(self) -> None:
        self._paths: dict[int, str] = {}
        for number in (1, 2):
            with contextlib.suppress(OSError):
                if stat.S_ISREG(os.fstat(number).st_mode):
                    self._paths[number] = descriptor_path(number)

    def follow(self) -> None:
        """Reopen each file that log rotation has moved away."""
        for number, path in self._paths.items():
            try:
                if os.path.exists(path) and os.path.samestat(os.stat(path), os.fstat(number)):
                    continue
                file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640)
                os.dup2(file, number)
                os.close(file)
            except OSError as error:
                logger.warning("cannot reopen the rotated log file", extra={"error": str(error)})


class RateLimit(logging.Filter):
    """A rate limit of one line in `QUIET_S` for aiohttp, and for each `rate_limited` event.

    The next line that passes reports in `untold` how many were dropped.
    """

    def __init__(self) -> None:
        super().__init__()
        self._logged: dict[str, tuple[float, int]] = {}
        """Time of the last logged line and number of lines suppressed since, by event."""

    def filter(self, record: logging.LogRecord) -> bool:
        event = record.name if record.name.startswith("aiohttp.") else record.msg
        if event is record.msg and not hasattr(record, RATE_LIMITED):
            return True
        logged_at, suppressed = self._logged.get(event, (-QUIET_S, 0))
        if logged_at <= record.created < logged_at + QUIET_S:
            self._logged[event] = (logged_at, suppressed + 1)
            return False
        self._logged[event] = (record.created, 0)
        if suppressed:
            record.untold = suppressed
        return True


class LoopErrors:
    """An exception handler for the event loop that rate-limits failures to accept connections.

    While file descriptors are exhausted, asyncio reports every attempt, many a second.
    """

    def __init__(self) -> None:
        self._quiet_until = 0.0
        self._suppressed = 0
        """Number of failed `accept` calls since the last logged error."""

    def __call__(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        is_about_accepting = isinstance(error, OSError) and error.errno in _EXHAUSTED
        if not is_about_accepting or "socket" not in context:
            loop.default_exception_handler(context)
            return
        self._suppressed += 1
        if loop.time() >= self._quiet_until:
            extra = {"error": str(error), "attempts": self._suppressed}
            logger.error("cannot accept connections", extra=extra)
            self._quiet_until, self._suppressed = loop.time() + QUIET_S, 0


def extra_fields(record: logging.LogRecord) -> dict[str, Any]:
    return {name: value for name, value in vars(record).items() if name not in _STANDARD}


def _format_time(record: logging.LogRecord) -> str:
    seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{seconds}.{int(record.msecs):03d}Z"


class TextFormatter(logging.Formatter):
    """A plain-text log formatter.

    Example: `2026-01-31T12:00:00.000Z INFO node.node: node started http='127.0.0.1:8101'`
    """

    def format(self, record: logging.LogRecord) -> str:
        parts = [
            f"{_format_time(record)} {record.levelname} {_short_name(record.name)}:"
            f" {record.getMessage()}"
        ]
        parts += [f"{name}={value!r}" for name, value in extra_fields(record).items()]
        if record.exc_info:
            parts.append(f"exception={self.formatException(record.exc_info)!r}")
        return " ".join(parts)


class JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = extra_fields(record) | {
            "time": _format_time(record),
            "level": record.levelname.lower(),
            "logger": _short_name(record.name),
            "event": record.getMessage(),
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return msgspec.json.encode(line, enc_hook=repr).decode()


class Line(msgspec.Struct, frozen=True):
    at: int
    """Time of the event, ms since the Unix epoch."""
    level: str
    """Log level: `info`, `warning`, `error`."""
    event: str
    """Text of the event."""
    facts: dict[str, Any]
    """Details of this occurrence; sizes end in `_bytes`, durations in `_ms` or `_s`."""


class RecentLogHandler(logging.Handler):
    """A logging handler that keeps recent log lines in memory, for the web UI.

    When it is full, it drops the oldest line of the most frequent event. So routine lines, such as
    those of retention, do not displace a rare election.
    """

    def __init__(self) -> None:
        super().__init__(logging.INFO)  # at `debug`, the web UI would list its own requests
        self._records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        self._records.append(record)
        if len(self._records) > LINES_KEPT:
            events = [str(each.msg) for each in self._records]
            [(most_frequent, _)] = Counter(events).most_common(1)
            del self._records[events.index(most_frequent)]

    def since(self, moment: int) -> list[Line]:
        """Return the lines logged after `moment`, in ms since the Unix epoch."""
        return [_to_line(each) for each in list(self._records) if int(each.created * 1000) > moment]


def _to_line(record: logging.LogRecord) -> Line:
    return Line(
        at=int(record.created * 1000),
        level=record.levelname.lower(),
        event=record.getMessage(),
        facts=msgspec.to_builtins(extra_fields(record), str_keys=True, enc_hook=str),
    )


LAST_LINES: Final = RecentLogHandler()


def _short_name(name: str) -> str:
    return name.removeprefix("cute_logger.")
