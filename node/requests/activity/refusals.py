"""Refused appends: counts by stream and error code, and a log line at a limited rate."""

from __future__ import annotations

import logging
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from cute_logger.common.partitions import topic_of
from cute_logger.replication.runtime import clock

from ..admission.access import STRANGER, Caller
from ..names import STREAM_NAME
from .line_limit import LineLimit
from .summary import CREATION_FORBIDDEN, STREAM_CHARS_MAX, UNAVAILABLE, RequestSummary, printable

logger = logging.getLogger(__name__)

KEPT_S: Final = 3600.0
"""Time after its last refusal for which a stream keeps its series, however many others need one."""
EXPECTED: Final = frozenset(
    {"condition_failed", "lease_lost", "partition_required", "producer_expired", "session_lost"}
)
"""Refusals that working programs handle. They are counted, but not logged."""
_NOT_COUNTED: Final = UNAVAILABLE | {"outcome_unknown", "stale_ticket"}
"""Errors of an ordinary failover, which say nothing about the append."""
_OFTEN_TRANSIENT: Final = (CREATION_FORBIDDEN, "unknown_stream", "out_of_order_sequence")
"""Refusals that get no warning: the stream may yet be created, or an earlier batch resent."""
_OF_EXISTING_STREAMS: Final = ("condition_failed", "record_too_large")
"""Refusals by a stream's own state or settings; a follower may not know that stream yet."""


@dataclass(slots=True)
class _StreamRefusals:
    last_at: float = 0.0
    by_code: Counter[str] = field(default_factory=Counter)


class Refusals:
    """The refusals of this node's clients. Those without a series of their own share one."""

    def __init__(self, names_max: Callable[[], int], has_stream: Callable[[str], bool]) -> None:
        self._names_max = names_max
        self._has_stream = has_stream
        self._named: OrderedDict[str, _StreamRefusals] = OrderedDict()
        """Counts by stream, in the order of their last refusals."""
        self._unnamed = Counter(unauthenticated=0, unknown_stream=0)
        """The usual codes start at 0: Prometheus misses the first event of a new series."""
        self._lines = LineLimit(60, period_s=60.0)

    def record(self, request: RequestSummary) -> None:
        for requested, code in request.errors:
            if code in _NOT_COUNTED:
                continue
            stream = topic_of(requested[:STREAM_CHARS_MAX])
            self._counts_for(request.caller, stream, code)[code] += 1
            if code not in EXPECTED:
                self._log(request, stream, code)

    def visible_to(self, caller: Caller) -> Iterator[tuple[str, str, int]]:
        """Yield the stream, code and count of each series that the caller may see."""
        names_max = self._names_max()
        while len(self._named) > names_max:  # the setting was lowered
            self._named.popitem(last=False)
        if not names_max:
            return
        by_stream = {stream: refusals.by_code for stream, refusals in self._named.items()}
        by_stream[""] = self._unnamed
        for stream, by_code in sorted(by_stream.items()):
            if caller.may("read", stream=stream):
                for code, count in sorted(by_code.items()):
                    yield stream, code, count

    def _counts_for(self, caller: Caller, stream: str, code: str) -> Counter[str]:
        if not self._is_known(caller, stream, code):
            return self._unnamed
        if stream not in self._named:
            if not self._make_room(code):
                return self._unnamed
            self._named[stream] = _StreamRefusals()
        self._named.move_to_end(stream)
        refusals = self._named[stream]
        refusals.last_at = clock.now()
        return refusals.by_code

    def _is_known(self, caller: Caller, stream: str, code: str) -> bool:
        """Return whether both the caller and the stream exist."""
        if caller is STRANGER or code == "unauthenticated" or not STREAM_NAME.fullmatch(stream):
            return False
        return code in _OF_EXISTING_STREAMS or self._has_stream(stream)

    def _make_room(self, code: str) -> bool:
        """Return whether another stream may get a series; drop an idle one if necessary."""
        names_max = self._names_max()
        # Busy streams with conditions must not take the names that an alert needs.
        limit = names_max / 2 if code in EXPECTED else names_max
        while len(self._named) >= limit:
            oldest = next(iter(self._named.values()), None)
            if oldest is None or clock.now() - oldest.last_at < KEPT_S:
                return False
            self._named.popitem(last=False)
        return True

    def _log(self, request: RequestSummary, stream: str, code: str) -> None:
        # Callers without a token must not use up the lines by naming many streams.
        is_stranger = request.caller is STRANGER
        subject = (request.sender.protocol, request.sender.address) if is_stranger else stream
        if not self._lines.admit((subject, code, request.caller.name)):
            return
        fields = {"stream": printable(stream), "code": code, **request.log_fields()}
        level = logging.INFO if code in _OFTEN_TRANSIENT else logging.WARNING
        logger.log(level, "refused an append", extra=fields | self._lines.take_suppressed())
