"""Tracing of client calls, their outcomes and log messages into a simulation's history."""

from __future__ import annotations

import logging
import reprlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, is_dataclass
from functools import wraps
from typing import Any, Final

from msgspec import UNSET

from ...client.async_client import AsyncClient
from ...client.blocking.guarded_exit import guarded_exit
from ...client.consumer.consumer import Consumer
from ...client.errors import CuteError
from ...client.models.groups import TxAppend, TxCommit, TxJob, TxReceipt
from ...client.models.streams import Receipt
from ...client.producer.send_window import SendWindow
from ...client.record import Record
from ...client.work.job import Job
from ...client.work.worker import Worker
from ...node.logs import extra_fields
from .system.kernel import kernel

TRACED: Final = (
    *("produce", "transact", "commit_offset", "resend", "read", "get"),
    *("create_stream", "alter_stream", "trim", "delete_stream", "delete_group"),
)
"""The methods of `AsyncClient` whose calls are recorded; polls and renewals would swamp them."""
_OPTIONS_TRACED: Final = (
    *("stream", "value", "json", "key", "idempotency_key", "if_offset"),
    *("offset", "limit", "after", "consistency", "max_lag_ms"),
)
AFTER_JOB: Final = "continues after a job"
"""The step that follows `with job`, while another thread sends the job's commit."""


@dataclass(frozen=True, slots=True, eq=False)
class TracedCall:
    """One call of a client's method; it differs from a repetition with the same text."""

    text: str


in_flight: Final[dict[int, list[TracedCall]]] = {}
"""Calls that have no outcome yet, by process id."""
_BATCH: Final = "the producer's batch"


def appends_in_flight(pid: int) -> list[TracedCall]:
    """Return those of a process's calls `in_flight` that append records."""
    calls = in_flight.get(pid, [])
    return [call for call in calls if call.text.startswith(("produce(", "transact(", _BATCH))]


class _ShortRepr(reprlib.Repr):
    def __init__(self) -> None:
        super().__init__()
        self.maxstring = self.maxother = 50
        self.maxlist = 3
        self.maxdict = 8

    def repr_instance(self, value: object, level: int) -> str:
        match value:
            case Record():
                return self.repr1(value.value, level)
            case Receipt():
                span = f"..{value.last_offset}" if value.last_offset > value.first_offset else ""
                again = ", a duplicate" if value.duplicate else ""
                return f"{value.stream}[{value.first_offset}{span}]{again}"
            case TxReceipt():
                return self.repr1(value.appends, level) if value.appends else "done"
            case TxAppend():
                return f"{value.stream}: {self.repr1(value.records, level)}"
            case TxCommit() | TxJob():
                return f"{value.group} at {value.stream}[{value.offset}]"
            case bytes():
                return super().repr_instance(value[:100], level)
        return _describe_value(value)


def _describe_value(value: object) -> str:
    """Return a description of a value without memory addresses, which differ between runs."""
    return repr(value) if isinstance(value, float | bool | None) else type(value).__name__


_brief: Final = _ShortRepr().repr


def _describe_result(result: object) -> str:
    match result:
        case Consumer():
            return "its turn"
        case [Record()]:
            return f"{_brief(result)}, 1 record"
        case [Record(), *_]:
            return f"{_brief(result)}, {len(result)} records"
        case Record() | Receipt() | TxReceipt():
            return _brief(result)
    return "done" if result is None or is_dataclass(result) else _brief(result)


def _log(text: str) -> None:
    if kernel.process.machine.name != "checks":
        kernel.process.on_output(text)


def _with_trace(
    method: Callable[..., Awaitable[Any]], words: Callable[..., str]
) -> Callable[..., Awaitable[Any]]:
    """Wrap `method` to record `words(*arguments)` and the outcome of each call."""

    @wraps(method)
    async def call(*args: Any, **options: Any) -> Any:
        text, calls = words(*args, **options), in_flight.setdefault(kernel.process.pid, [])
        traced = TracedCall(text)
        calls.append(traced)
        try:
            result = await method(*args, **options)
        except CuteError as failure:
            _log(f"{text} raises {type(failure).__name__}: {failure.detail}")
            raise
        finally:
            calls.remove(traced)
        _log(f"{text} → {_describe_result(result)}")
        return result

    return call


def _is_given(option: str, value: object) -> bool:
    """Return whether an option has a value; None is one only as the content of a record."""
    return value is not UNSET and (value is not None or option in ("value", "json"))


def _call_formatter(name: str) -> Callable[..., str]:
    def format_call(_: object, *args: object, **options: object) -> str:
        given = [each for each in _OPTIONS_TRACED if _is_given(each, options.get(each, UNSET))]
        named = [f"{each}={_brief(options[each])}" for each in given]
        return f"{name}({', '.join([*map(_brief, args), *named])})"

    return format_call


def _traced_take(
    take: Callable[[Any], Record | Job | None],
) -> Callable[[Any], Record | Job | None]:
    @wraps(take)
    def traced(source: Consumer | Worker) -> Record | Job | None:
        item = take(source)
        if item is not None:
            record = item.record if isinstance(item, Job) else item
            attempt = f", attempt {item.attempt}" if isinstance(item, Job) else ""
            partition = record.stream if record.index is None else None  # not the global order
            _log(f"gets {partition or source._stream}[{record.offset}] {_brief(record)}{attempt}")
            kernel.process.before_step("handles a record")
        return item

    return traced


def _hooked_take_batch(
    take: Callable[[Consumer, int], list[Record]],
) -> Callable[[Consumer, int], list[Record]]:
    @wraps(take)
    def hooked(consumer: Consumer, size: int) -> list[Record]:
        records = take(consumer, size)
        if records:
            kernel.process.before_step("handles a batch")
        return records

    return hooked


def _hooked_job_exit(exit_job: Callable[..., bool]) -> Callable[..., bool]:
    @wraps(exit_job)
    def hooked(job: Job, kind: object, error: object, trace: object) -> bool:
        is_handled = exit_job(job, kind, error, trace)
        if error is None and job._taker is None:  # else this thread has to send the commit
            kernel.process.before_step(AFTER_JOB)
        return is_handled

    return guarded_exit(hooked)


class _LogLines(logging.Formatter):
    """The format for a program that has not set up logging."""

    def format(self, record: logging.LogRecord) -> str:
        facts = "".join(f" {name}={value!r}" for name, value in extra_fields(record).items())
        error = f": {record.exc_info[1]!r}" if record.exc_info else ""
        return f"{record.levelname} {record.getMessage()}{facts}{error}"


def install() -> None:
    """Wrap the client's methods. `Client` binds them when it is imported, so call this first."""
    replaced: list[tuple[type, str, object]] = [
        *(
            (AsyncClient, name, _with_trace(getattr(AsyncClient, name), _call_formatter(name)))
            for name in TRACED
        ),
        (
            SendWindow,
            "_send_with_retries",
            _with_trace(SendWindow._send_with_retries, lambda *_: _BATCH),
        ),
        (Consumer, "__aenter__", _with_trace(Consumer.__aenter__, _describe_consumer)),
        (Consumer, "take", _traced_take(Consumer.take)),
        (Consumer, "_take_batch", _hooked_take_batch(Consumer._take_batch)),
        (Worker, "take", _traced_take(Worker.take)),
        (Job, "__exit__", _hooked_job_exit(Job.__exit__)),
    ]
    for owner, name, value in replaced:
        setattr(owner, name, value)
    assert logging.lastResort is not None
    logging.lastResort.setLevel(logging.INFO)
    logging.lastResort.setFormatter(_LogLines())


def _describe_consumer(consumer: Consumer) -> str:
    return f"consume({consumer._stream!r}, group={consumer._group!r})"
