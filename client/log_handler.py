"""A handler of Python's `logging` that sends to a stream."""

from __future__ import annotations

import logging
import os
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from os import PathLike
from threading import get_ident
from time import monotonic

from ..common.log_lines import add_fields
from .arguments import checked_stream
from .errors import ClientUnusable
from .json_values import to_json
from .producer.sent_future import SentFuture
from .record import Record
from .sync_client import Client

KEPT_S = 3600.0
"""Longest time that buffered records wait for an unreachable cluster."""
LINGER_MS = 100
REPORT_EVERY_S = 60.0
_STANDARD = {*vars(logging.LogRecord("", 0, "", 0, "", None, None)), "message", "asctime"}
"""Attributes that every log record has; the others come from `extra` or a record factory."""
_NOT_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}


class _JsonFormatter(logging.Formatter):
    """A formatter of flat JSON objects, with the field names of lines that arrive by OTLP."""

    def __init__(self, service: str | None) -> None:
        super().__init__()
        self._service = {"service": service} if service else {}

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC),
            "level": record.levelname,
            "logger": record.name,
            **self._service,
            "message": record.getMessage(),
        }
        if record.exc_info and record.exc_info[0] is not None:
            line["exception.type"] = record.exc_info[0].__name__
            line["exception.message"] = _as_text(record.exc_info[1])
            line["exception.stacktrace"] = self.formatException(record.exc_info)
        elif record.exc_text:  # from another process
            line["exception.stacktrace"] = record.exc_text
        if record.stack_info:
            line["code.stacktrace"] = record.stack_info
        extra = {name: value for name, value in vars(record).items() if name not in _STANDARD}
        add_fields(line, extra, "attribute")
        try:
            return to_json(line).decode()
        except Exception:  # encoding runs the code of proxies and mappings
            return to_json({_as_text(k): _encodable(v) for k, v in line.items()}).decode()


def _encodable(value: object) -> object:
    """Return `value` if JSON can represent it, else its text."""
    try:
        to_json(value)
    except Exception:
        return _NOT_FINITE.get(text := _as_text(value), text)
    return value


def _as_text(value: object) -> str:
    try:
        return str(value).encode(errors="backslashreplace").decode()
    except Exception:  # a broken `__str__` must not cost the line
        return object.__repr__(value)


class _Outcome(SentFuture[int]):
    """A record's future that nobody waits for; it calls `lose` if the record fails."""

    def __init__(self, lose: Callable[[object], None]) -> None:
        self._lose = lose

    def set_exception(self, exception: BaseException | None) -> None:
        super().set_exception(exception)
        self._lose(self.exception())


class LogHandler(logging.Handler):
    """A `logging` handler that sends to a stream, without ever blocking the application.

    A record's value is the formatted text; its headers are `level` and `logger`. A record is lost
    if it finds no room in `buffer_bytes`, waits for an hour, or is refused. The reason is printed
    on stderr, at most once a minute. The count is appended once the stream accepts records again.
    When the program ends, buffered records are sent for 10 s at most.
    """

    def __init__(
        self,
        urls: Sequence[str] | str | None = None,
        stream: str | None = None,
        *,
        token: str | None = None,
        ca: str | PathLike[str] | None = None,
        buffer_bytes: int = 8 * 1024 * 1024,
        json: bool = False,
        service: str | None = None,
        create: bool = False,
    ) -> None:
        """`stream` is required. `urls`, `token` and `ca` are as in `Client`.

        With `json` or a `service`, values are JSON objects: time, level, logger, service, message,
        any exception, and the fields of `extra`. The default service is `$OTEL_SERVICE_NAME`. With
        `create`, a missing stream is created with the default settings.
        """
        self._stream = stream = checked_stream(stream)
        self._client = client = Client(urls, token=token, ca=ca)
        self._producer = client.producer(
            stream, linger_ms=LINGER_MS, buffer_bytes=buffer_bytes, create=create, timeout=KEPT_S
        )
        super().__init__()  # last: `logging` closes every handler at exit, even a half-made one
        if json or service is not None:
            self.setFormatter(_JsonFormatter(service or os.environ.get("OTEL_SERVICE_NAME")))
        # Drop what the client's own thread logs: it would cause more logging, and could deadlock.
        self.addFilter(lambda record: not client._thread.is_current)
        self._entries: deque[logging.LogRecord] = deque()
        self._sender: int | None = None
        """Id of the thread that is sending `_entries`."""
        self._lost: deque[int] = deque()
        """Counts of lost records not yet reported to the stream; any thread may add one."""
        self._reported_at = -REPORT_EVERY_S

    def emit(self, record: logging.LogRecord) -> None:
        self._entries.append(record)
        # Sending may be interrupted by a signal whose handler logs, and may log itself.
        while self._entries and self._sender != get_ident():
            self._sender = get_ident()
            try:
                while self._entries:
                    self._send_entry(self._entries.popleft())
            finally:
                self._sender = None

    def _send_entry(self, entry: logging.LogRecord) -> None:
        try:
            text = self.format(entry).encode(errors="backslashreplace")
            headers = {"level": entry.levelname, "logger": entry.name}
            self._report_to_stream()
            self._send(Record(text, None, headers, int(entry.created * 1000)))
        except Exception:
            self.handleError(entry)

    def _report_to_stream(self) -> None:
        count = self._take_lost()
        if count:
            headers = {"level": "WARNING", "logger": __name__, "lost": str(count)}
            text = f"{count} log records are missing here"
            if isinstance(self.formatter, _JsonFormatter):
                fields = {"name": __name__, "levelname": "WARNING", "msg": text, "lost": count}
                text = self.format(logging.makeLogRecord(fields))
            self._send(Record(text.encode(), None, headers), count)

    def _take_lost(self) -> int:
        count = 0
        with suppress(IndexError):
            while True:
                count += self._lost.popleft()
        return count

    def _send(self, record: Record, count: int = 1) -> None:
        """Send `record` without blocking; if that fails, add `count` to the number of lost log
        records.
        """
        lose = partial(self._lose, count)
        try:
            if not self._producer.offer(record, _Outcome(lose)):
                lose("the send buffer is full")
        except ClientUnusable as failure:
            lose(failure)

    def _lose(self, count: int, reason: object) -> None:
        self._lost.append(count)
        if monotonic() >= self._reported_at + REPORT_EVERY_S:
            self._reported_at = monotonic()
            self._report_to_stderr(f"dropping log records for stream {self._stream}: {reason}")

    def _report_to_stderr(self, text: str) -> None:
        if sys.stderr is not None:  # as in a program without a console
            with suppress(OSError, ValueError):  # it is closed
                sys.stderr.write(f"{text}\n")

    def close(self) -> None:
        """Send the buffered records, for 10 s at most, and report on stderr the number of lost
        records that could not be reported in the stream.
        """
        self._report_to_stream()
        self._client.close()
        count = self._take_lost()
        if count:
            self._report_to_stderr(f"log records dropped for stream {self._stream}: {count}")
        super().close()
