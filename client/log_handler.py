"""A handler of Python's `logging` that sends to a stream."""

from __future__ import annotations

import logging
import os
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from os import PathLike
from time import monotonic
from traceback import walk_stack
from typing import Any, NamedTuple, Self, cast
from weakref import WeakSet

from ..common.log_lines import LOG_STREAM_CONFIG, add_fields
from .api.base import nodes_and_trust
from .async_client import CLOSING_S
from .blocking.client_loop import ClientLoop
from .blocking.loop_thread import LoopThread
from .blocking.process_end import Hooks, process_end
from .blocking.sent_future import SentFuture
from .blocking.stderr import write_line
from .blocking.waiting import Latch
from .errors import ClientUnusable
from .host.forks import after_fork, notice_fork
from .host.lazy import LazyAttribute
from .host.native import thread_id, unpatched_attribute
from .parameters.arguments import checked_application_name, checked_stream, checked_token
from .producer.config import ProducerConfig
from .producer.producer import BatchingProducer
from .record import Record
from .sync_client import Client
from .sync_producer import SyncProducer
from .values.json_values import to_json

KEPT_S = 3600.0
"""Longest time that buffered records wait for an unreachable cluster."""
LINGER_MS = 100
REPORT_EVERY_S = 60.0
RECONFIGURING_S = 1.0
"""Longest flush inside `dictConfig` and `fileConfig`, which hold a lock that all loggers need."""
PROBE_S = 0.5
"""Longest wait for a node to name a leader, once a flush has timed out."""
DEFERRED_MAX = 10_000
"""Maximum number of records that were logged on the client's thread and are not sent yet."""
_ASYNCIO_LOG = logging.getLogger("asyncio")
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
        if "trace_id" not in extra and "span_id" not in extra:
            line.update(_span_ids(record))
        add_fields(line, extra, "attribute")
        try:
            return to_json(line).decode()
        except Exception:  # encoding runs the code of proxies and mappings
            return to_json({_as_text(k): _to_encodable(v) for k, v in line.items()}).decode()


_STATELESS_FORMATTERS = (type(None), logging.Formatter, _JsonFormatter)


def _span_ids(record: logging.LogRecord) -> dict[str, str]:
    """Return the ids of the current OpenTelemetry span, if the program has one."""
    current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    if current_span is None:
        return {}
    span = current_span()
    context = span.get_span_context()
    # A `MemoryHandler` passes on records that are older than the span.
    if not context.is_valid or (getattr(span, "start_time", 0) or 0) / 1e9 > record.created + 1e-3:
        return {}
    return {"trace_id": f"{context.trace_id:032x}", "span_id": f"{context.span_id:016x}"}


def _to_encodable(value: object) -> object:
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
    """A record's future, which even a signal handler or gevent's hub can wait for."""

    _log_traceback = False  # the handler reports failures

    def __init__(self, count: int, on_done: Callable[[int, object], None]) -> None:
        """`on_done` gets `count`, and the failure or None."""
        self._count = count
        self._on_done = on_done

    @LazyAttribute
    def _latch(self) -> Latch:
        return Latch()

    def set_result(self, result: Any) -> None:
        self._on_done(self._count, result if isinstance(result, BaseException) else None)
        del self._on_done  # the producer keeps its last outcome, which must not keep the handler
        self._outcome = result
        if "_latch" in vars(self):
            self._latch.set()

    def _reference(self) -> Callable[[], Self]:
        """Return a strong reference, since this outcome's failure is never raised."""
        return lambda: self

    def wait(self, seconds: float) -> bool:
        """Return True as soon as there is an outcome, or False after `seconds`."""
        latch = self._latch
        return self.done() or latch.wait(seconds)


class _HandlerResources(NamedTuple):
    """A handler's client and producer, from its opening until it is closed."""

    client: Client
    producer: SyncProducer
    successor: dict[None, _HandlerResources]
    """Several callers may reopen the handler at once; the first one that is put here is used."""


class LogHandler(logging.Handler):
    """A `logging` handler that sends to a stream. By default a logging call does not wait.

    A record's value is the formatted text; its headers are `level` and `logger`. A record is lost
    if it finds no room in `buffer_bytes`, waits for an hour, or is refused. The reason is printed
    on stderr, at most once a minute. The count is appended once the stream accepts records again.

    Buffered records are sent, for 10 s at most, before the program, a worker of `multiprocessing`
    or Celery, or a uvicorn server ends. Like a `FileHandler`, a closed handler reopens when used.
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
        create: bool = True,
        wait: bool = False,
        process_hooks: bool = True,
        application_name: str | None = None,
    ) -> None:
        """`stream` is required. `urls`, `token`, `ca` and `application_name` are as in `Client`.

        With `json` or a `service`, values are JSON objects: time, level, logger, service, message,
        any exception, the ids of the current OpenTelemetry span, and the fields of `extra`. The
        default service is `$OTEL_SERVICE_NAME`. A missing stream is created, with
        `compression.type=zstd`; with `create=False`, its records are lost instead.

        With `wait`, a logging call returns when its record is acknowledged, so that a killed
        process loses nothing. After 10 s without a response, calls stop waiting until there is one.

        With `process_hooks=False`, the handler leaves `multiprocessing`, Celery and uvicorn alone:
        a pool's tasks do not wait for their records, and a worker loses those that it has buffered
        when it ends. A normal exit of the program still sends them.
        """
        self._stream = checked_stream(stream)
        # Resolved once: when the handler reopens, the directory or the environment may differ.
        urls, trust = nodes_and_trust(urls, ca, token)
        self._new_client = partial(
            Client,
            urls,
            token=checked_token(token),
            ca=cast("Any", trust),
            application_name=checked_application_name(application_name),
        )
        self._config = ProducerConfig(LINGER_MS, buffer_bytes=buffer_bytes, timeout_s=KEPT_S)
        self._creates = create
        self._waits = wait
        self._has_process_hooks = process_hooks
        self._opened = self._open()
        self._reset()
        super().__init__()  # last: `logging` closes every handler at exit, even a half-made one
        if json or service is not None:
            self.setFormatter(_JsonFormatter(service or os.environ.get("OTEL_SERVICE_NAME")))
        _handlers.add(self)
        if process_hooks:
            process_end.hosts_serve_handlers = True
            process_end.install_hooks()

    def _open(self) -> _HandlerResources:
        client, stream, config = self._new_client(), self._stream, self._config
        settings = LOG_STREAM_CONFIG if self._creates else None

        def create_producer() -> tuple[LoopThread, BatchingProducer]:
            return client._thread, client._client._log_producer(stream, config, settings)

        # Not `client.producer`: that is closed at exit, before the last hooks have logged.
        producer = SyncProducer(create_producer, client._producers)
        return _HandlerResources(client, producer, {})

    @property
    def _client(self) -> Client:
        return self._opened.client

    @property
    def _producer(self) -> SyncProducer:
        return self._opened.producer

    @property
    def _newest(self) -> _Outcome | None:
        return cast("_Outcome | None", self._producer._newest)

    def _reset(self) -> None:
        """Start without records; in the child of a fork, they belong to the parent."""
        self._entries: deque[Record] = deque()
        """Records that were logged where they could not be sent."""
        self._accepted_count = self._resolved_count = 0
        self._overdue: _Outcome | None = None
        """The outcome that a flush last timed out on, at `_timed_out_at`."""
        self._timed_out_at = 0.0
        self._is_abandoned = False
        """True if the last flush of the process has timed out."""
        self._lost: deque[int] = deque()
        """Counts of lost records not yet reported to the stream; any thread may add one."""
        self._reported_at = -REPORT_EVERY_S
        self._reporters: set[int] = set()
        """Ids of the threads that are writing to stderr."""

    # --- logging

    def handle(self, record: logging.LogRecord) -> bool:
        """Emit the record if the filters pass it; with `wait`, wait for its acknowledgement."""
        notice_fork()
        if self._reporters and thread_id() in self._reporters:
            write_line(sys.__stderr__, record.getMessage())  # stderr is redirected to a logger
            return False
        if self._client._thread.has_logged(record):
            return self._defer(record)
        # A new event loop logs. Filling that logger's cache takes the lock of `logging`, which
        # `dictConfig` holds while it waits for this handler's: so fill it first.
        _ASYNCIO_LOG.isEnabledFor(logging.DEBUG)
        if not (passed := self.filter(record)):
            return False
        # Only the program's own code may rely on the lock; see the rule in `blocking/__init__.py`.
        is_builtin = type(self) is LogHandler and type(self.formatter) in _STATELESS_FORMATTERS
        with nullcontext() if is_builtin else self.lock or nullcontext():
            self.emit(passed if isinstance(passed, logging.LogRecord) else record)
        if (self._waits or process_end.is_reached) and not _is_from_new_loop(record):
            self._flush_unless_stalled(monotonic() + CLOSING_S)
        return True

    def _defer(self, record: logging.LogRecord) -> bool:
        """Keep a record from the client's thread, which must never wait, for the next call.

        The garbage collector runs the program's finalizers there too. The client's own records are
        ignored, because sending them could cause more.
        """
        is_own = record.name.startswith("cute_logger.") or (
            record.name == "asyncio" and record.levelno < logging.ERROR
        )
        if is_own or not (passed := self.filter(record)):
            return False
        if len(self._entries) < DEFERRED_MAX:
            self.emit(passed if isinstance(passed, logging.LogRecord) else record)
        else:
            self._count_lost(1, "the send buffer is full")
        return True

    def emit(self, record: logging.LogRecord) -> None:
        notice_fork()
        entry = self._build_entry(record)
        if entry is None:
            return
        if self._client._thread.has_logged(record) or _is_from_new_loop(record):
            self._entries.append(entry)
            return
        self._send_entries()
        self._send(entry)
        if self._entries:  # sending may log
            self._send_entries()
        if self._producer._pending_bytes > self._config.buffer_bytes // 4:
            # Threads that log in a loop starve the client's thread of the interpreter lock, and
            # would fill the buffer although the cluster is idle.
            unpatched_attribute("time", "sleep")(0)

    def _build_entry(self, record: logging.LogRecord) -> Record | None:
        try:
            text = self.format(record)
            if self._is_abandoned or sys.is_finalizing():  # the client's thread runs no more
                self._report_to_stderr(f"log record dropped for stream {self._stream}: {text}")
                return None
            if self._has_process_hooks:
                process_end.install_hooks()
            headers = {"level": record.levelname, "logger": record.name}
            if not isinstance(self.formatter, _JsonFormatter):
                headers |= _span_ids(record)
            value = text.encode(errors="backslashreplace")
            return Record(value, None, headers, int(record.created * 1000))
        except Exception:
            self.handleError(record)
            return None

    def _send_entries(self) -> None:
        """Offer the number of lost records and `_entries` to the producer."""
        if self._lost:
            self._report_to_stream()
        while self._entries:
            with suppress(IndexError):  # another thread has taken the last one
                self._send(self._entries.popleft())

    def _send(self, record: Record, count: int = 1) -> None:
        """Send `record` without blocking; if that fails, add `count` to the number of lost log
        records.
        """
        outcome = _Outcome(count, self._on_done)
        try:
            is_accepted = self._try_send(record, outcome)
        except Exception as failure:  # such as an invalid logger name, or no thread or descriptor
            self._count_lost(count, failure)
            return
        if is_accepted:
            self._accepted_count += count
        else:
            self._count_lost(count, "the send buffer is full")

    def _try_send(self, record: Record, outcome: _Outcome) -> bool:
        while True:
            opened = self._opened
            if opened.client._thread.is_closed:
                opened.client.close()  # wait for its records, which later ones must not overtake
                self._opened = opened.successor.setdefault(None, self._open())
                continue
            with suppress(ClientUnusable):  # the handler was closed meanwhile
                return opened.producer.offer(record, outcome)

    def _on_done(self, count: int, failure: object) -> None:
        self._resolved_count += count
        if failure is not None:
            self._count_lost(count, failure)

    # --- losses

    def _count_lost(self, count: int, reason: object) -> None:
        self._lost.append(count)
        if monotonic() >= self._reported_at + REPORT_EVERY_S:
            self._reported_at = monotonic()
            self._report_to_stderr(f"dropping log records for stream {self._stream}: {reason}")

    def _take_lost_count(self) -> int:
        count = 0
        with suppress(IndexError):
            while self._lost:
                count += self._lost.popleft()
        return count

    def _report_to_stream(self) -> None:
        count = self._take_lost_count()
        if count:
            headers = {"level": "WARNING", "logger": __name__, "lost": str(count)}
            text = f"{count} log records are missing here"
            if isinstance(self.formatter, _JsonFormatter):
                fields = {"name": __name__, "levelname": "WARNING", "msg": text, "lost": count}
                with suppress(Exception):  # a subclass may need attributes that this record lacks
                    text = self.format(logging.makeLogRecord(fields))
            self._send(Record(text.encode(), None, headers), count)

    def _report_to_stderr(self, text: str) -> None:
        try:
            self._reporters.add(thread_id())
            write_line(sys.stderr, text)
        finally:
            self._reporters.discard(thread_id())

    # --- flushing and closing

    def flush(self) -> None:
        """Wait until the records logged so far are acknowledged or lost, for 10 s at most.

        A timeout is reported on stderr, and the records stay in the buffer. Until they are sent,
        later calls wait only if a node names a leader within 0.5 s.
        """
        notice_fork()
        deadline = monotonic() + CLOSING_S
        if _is_reconfiguring():
            self._wait(monotonic() + RECONFIGURING_S)
        elif self._is_stalled and self._can_wait() and not self._has_recovered():
            self._report_overdue()
        else:
            self._flush(deadline)

    def _has_recovered(self) -> bool:
        """Ask all nodes at once for a leader; the producer may be pausing between its retries."""
        client, found = self._client, Latch()

        async def probe() -> None:
            if await client._client._caller.has_leader(PROBE_S):
                found.set()

        client._thread.submit(probe()).wait(PROBE_S)
        return found.is_set or not self._is_stalled

    def _flush_in_hook(self, deadline: float) -> None:
        if self._has_process_hooks:  # another handler may have installed the hook
            self._flush_unless_stalled(deadline)

    def _flush_unless_stalled(self, deadline: float) -> None:
        if not self._is_stalled:
            self._flush(deadline)

    @property
    def _is_stalled(self) -> bool:
        """True if the records that a flush timed out on are still waiting."""
        return self._overdue is not None and not self._overdue.done()

    def _flush(self, deadline: float) -> None:
        if overdue := self._wait(deadline):
            self._overdue, self._timed_out_at = overdue, monotonic()
            self._report_overdue()

    def _report_overdue(self) -> None:
        self._report_to_stderr(
            f"log records not acknowledged for stream {self._stream} after {CLOSING_S:g} s: "
            f"{self._accepted_count - self._resolved_count}; "
            "unacknowledged records are dropped when the process ends"
        )

    def _can_wait(self) -> bool:
        """Return False where a flush could not finish, or would report itself again."""
        is_inside = self._client._thread.is_current or thread_id() in self._reporters
        return not is_inside and not sys.is_finalizing()

    def _wait(self, deadline: float) -> _Outcome | None:
        """Send the buffered records now; return the newest one's outcome if the wait times out."""
        if not self._can_wait():
            return None
        self._send_entries()
        producer = self._producer
        newest = cast("_Outcome | None", producer._newest)
        if newest is None or newest.done():
            return None
        with suppress(ClientUnusable):  # closing resolves the records
            producer._send_now()
        return None if newest.wait(deadline - monotonic()) else newest

    def close(self) -> None:
        """Send the buffered records, for 10 s at most, and report on stderr the number of lost
        records that could not be reported in the stream.

        When `dictConfig` or `fileConfig` closes the handler, it keeps its records and goes on
        sending them.
        """
        notice_fork()
        if self._can_wait() and not _is_reconfiguring():
            self._finish(monotonic() + CLOSING_S, is_last=process_end.is_reached)
        super().close()

    def _finish(self, deadline: float, *, is_last: bool = True) -> None:
        if self._is_stalled and monotonic() < self._timed_out_at + 1:
            deadline = 0  # `logging.shutdown` flushes first: do not wait twice
        self._wait(deadline)
        client, producer, _ = self._opened
        if self._wait(deadline):  # other threads may have logged meanwhile
            producer._abort()
            self._is_abandoned = is_last
        client.close()
        if count := self._take_lost_count():
            self._report_to_stderr(f"log records dropped for stream {self._stream}: {count}")


def _is_from_new_loop(record: logging.LogRecord) -> bool:
    """Return whether a client's new event loop is logging; sending that would create another."""
    if record.name != "asyncio":
        return False
    callers = walk_stack(sys._getframe())
    return any(frame.f_code is ClientLoop.__init__.__code__ for frame, _ in callers)


def _is_reconfiguring() -> bool:
    """Return whether the caller is `dictConfig` or `fileConfig`: it holds the lock of `logging`."""
    return bool(logging._lock._is_owned())  # type: ignore[attr-defined]


_handlers: WeakSet[LogHandler] = WeakSet()
"""All handlers. The list in `logging` lacks those that `dictConfig` has closed."""


def _call_on_handlers(method: Callable[[LogHandler, float], None]) -> None:
    deadline = monotonic() + CLOSING_S
    for handler in [*_handlers]:
        method(handler, deadline)


def _reset_in_child() -> None:
    for handler in _handlers:
        handler._reset()


_flush_handlers = partial(_call_on_handlers, LogHandler._flush_in_hook)
process_end.handlers["handler"] = Hooks(
    after_task=_flush_handlers,
    flush=_flush_handlers,
    finish=partial(_call_on_handlers, LogHandler._finish),
)
after_fork(_reset_in_child)
