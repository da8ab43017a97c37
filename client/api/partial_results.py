"""The error or warning for a result that lacks removed records.

A range of time that a trim has cut raises Gap. A read without a start gets the retained records and
a warning, or with `strict` the error.

A response says only that a stream was trimmed. Whether that concerns the caller depends on the
stream's settings and its oldest record, which are fetched once for each trim.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf
from time import monotonic, time
from typing import Any, Literal, TypeAlias

import msgspec

from ...common.moments import moment_text
from ...common.partitions import is_partition, public_name, stored_name, topic_of
from ..errors import CuteError, Gap, OffsetTrimmed, Refused, UnknownStream
from ..host.loggers import get_logger
from ..models.conditions import Removal
from ..models.descriptions import StreamInfo, stream_info_from
from ..models.log import LogPage, log_page_from
from ..models.streams import Page, parse_page
from ..protocol import wire
from ..transport.caller import ClusterCaller
from ..transport.calls.call import Call
from ..transport.calls.freshness import NO_SESSION
from ..transport.calls.retry import Attempts

Times: TypeAlias = tuple[int | None, int | None]
"""The start and the exclusive end of a range of time, in ms."""

_log = get_logger(__name__)

RETENTION = ("retention.ms", "retention.bytes", "retention.records")
_CHECK_S = 1.0
"""Time limit of the requests for a warning, which must neither fail nor hold up a read."""
_CHECKED_MAX = 16
"""Streams of one pattern that are examined for a warning. Nodes list them by their
`trimmed_until`, from the latest down, so those with retention come last.
"""
_NAMED_MAX = 5
"""Other partitions that a topic's warning names."""
_REMEMBERED_MAX = 1000
_WARNED_MAX = 100
_ADVICE = "use `cute read --history` or HistoryClient"


class _Trim(msgspec.Struct):
    """The facts about a trimmed stream; None until they are needed."""

    info: StreamInfo
    timestamp: int | None = None
    """Time of the oldest retained record, else of the last removed one."""
    has_history: bool | None = None


class PartialResults:
    """One client's knowledge of trims, and the warnings that it has logged."""

    def __init__(self, caller: ClusterCaller, timeout: float, *, is_strict: bool) -> None:
        self._caller = caller
        self.skips_gaps = False
        """True if every range of time gets only a warning, as with `on_gap="skip"`."""
        self._full_timeout = timeout
        self._timeout = timeout if is_strict else min(timeout, _CHECK_S)
        self._is_strict = is_strict
        self._trims: dict[tuple[str, int], _Trim | None] = {}
        self._warned: set[str] = set()
        self._notices: set[str] = set()
        self._oldest: dict[str, _Trim | None] = {}
        """For a pattern with emptied streams, its stream with the oldest retained record."""

    async def check(
        self,
        asked: str,
        starts: Mapping[str, int],
        times: Times = (None, None),
        advice: str = _ADVICE,
        on_gap: Literal["raise", "skip"] = "raise",
    ) -> None:
        """Report if a read of the name or pattern `asked` wanted records that were removed.

        `starts` has the log start offsets by stream, or other numbers that each trim increases.
        `advice` says how to get them from history. Raises Gap if the client is strict, or if a trim
        has cut the range of time, unless `on_gap` is "skip".
        """
        if not any(starts.values()):
            return
        since, before = times
        if since and since < (before or inf) and on_gap == "raise" and not self.skips_gaps:
            await self._check_range(asked, starts, since, advice)
        if not self._may_warn(asked):
            return
        deadline = monotonic() + self._timeout
        for stream, start in islice(starts.items(), None if self._is_strict else _CHECKED_MAX):
            with suppress(UnknownStream if self._is_strict else CuteError):
                trim = await self._trim_of(stream, start, deadline)
                if trim and await self._is_wanted(trim, times, deadline):
                    others = await self._other_trimmed(asked, trim.info, deadline)
                    self.report(asked, _trim_error(trim, advice, others))
                    return

    async def _check_range(
        self, asked: str, starts: Mapping[str, int], since: int, advice: str
    ) -> None:
        """Raise Gap if a trim has removed records of the time `since` or later."""
        for number, (stream, start) in enumerate(starts.items()):
            deadline = monotonic() + self._full_timeout
            with suppress(UnknownStream):
                if (trim := await self._trim_of(stream, start, deadline)) is None:
                    continue
                if since < (until := await self._trimmed_until(trim, deadline)):
                    self._trims.pop((stream, start), None)  # a later stream may be like it
                    raise await self._latest_error(asked, trim.info, until, advice)
                is_ordered = trim.info.trimmed_until is not None or not until
                if is_ordered and number >= _CHECKED_MAX:
                    return

    async def _latest_error(self, asked: str, info: StreamInfo, until: int, advice: str) -> Gap:
        """Return the error for the stream of `asked` that is trimmed up to the latest time."""
        deadline = monotonic() + self._full_timeout
        with suppress(CuteError):
            if info.partitions or is_partition(info.name):
                trimmed = (await self._first_log_page(asked, deadline)).trimmed
                for name in islice(trimmed, 1):
                    latest = await self._get(
                        deadline, stream_info_from, "streams", stored_name(name)
                    )
                    if (latest.trimmed_until or 0) > until:
                        return _range_error(latest, latest.trimmed_until or 0, advice)
        return _range_error(info, until, advice)

    async def removal(self, stream: str, start: int) -> Removal | None:
        """Return what has moved the stream's log start offset to `start`, unless compaction has."""
        deadline = monotonic() + self._full_timeout
        with suppress(UnknownStream):
            if start and (trim := await self._trim_of(stream, start, deadline)):
                return Removal(stream, start, await self._trimmed_until(trim, deadline) > 0)
        return None

    async def _trimmed_until(self, trim: _Trim, deadline: float) -> int:
        """Return the time from which no trim has removed a record; 0 if only retention has."""
        if trim.info.trimmed_until is not None:
            return trim.info.trimmed_until
        if _limits_of(trim.info) and not await self._has_history(trim, deadline):
            return 0
        return await self._oldest_time(trim, deadline) + 1

    async def _other_trimmed(self, asked: str, info: StreamInfo, deadline: float) -> list[str]:
        """Return a topic's other trimmed partitions, which will get no warning of their own."""
        topic, has_others = topic_of(info.name), is_partition(info.name) or info.partitions
        if self._is_strict or not has_others or topic_of(asked) != topic:
            return []
        with suppress(CuteError):
            trimmed = (await self._first_log_page(topic, deadline)).trimmed
            others = {public_name(name) for name in trimmed if stored_name(name) != info.name}
            return sorted(others, key=lambda name: (len(name), name))
        return []

    async def check_emptied(self, asked: str, emptied: Sequence[str], since: int | None) -> None:
        """Warn if a read of a pattern wanted the records of streams that were trimmed and deleted.

        Their settings are unknown, so a stream that still matches the pattern stands in for them.
        """
        if not emptied or not self._may_warn(asked):
            return
        deadline = monotonic() + min(self._timeout, _CHECK_S)
        with suppress(CuteError):
            oldest = await self._oldest_of(asked, deadline)
            if oldest and not await self._is_wanted(oldest, (since, None), deadline):
                return
        self.warn(
            asked,
            f"the result may be incomplete: streams such as {emptied[0]} were trimmed, and then"
            f" deleted. If they were copied to history, {_ADVICE}",
        )

    async def _oldest_of(self, pattern: str, deadline: float) -> _Trim | None:
        if pattern not in self._oldest:
            if len(self._oldest) >= _REMEMBERED_MAX:
                self._oldest.clear()
            self._oldest[pattern] = None  # a request that fails is not repeated
            if records := (await self._first_log_page(pattern, deadline)).records:
                info = await self._get(deadline, stream_info_from, "streams", records[0].stream)
                self._oldest[pattern] = _Trim(info, records[0].timestamp)
        return self._oldest[pattern]

    async def _first_log_page(self, pattern: str, deadline: float) -> LogPage:
        await self._caller.lifetime.switch_to_loop()
        query: dict[str, int | str] = {"streams": pattern, "limit": 1, "within": ""}
        query["consistency"] = "local"
        call = Call("GET", "/v1/log", query, {"Accept": wire.LOG}, freshness=NO_SESSION)
        decode = partial(log_page_from, is_down=False)
        return await self._caller.call(call, Attempts(deadline), decode)

    def warn(self, subject: str, text: str) -> None:
        """Log a warning once for each `subject`. A strict client does not raise it."""
        if subject not in self._notices and len(self._notices) < _WARNED_MAX:
            self._notices.add(subject)
            _log.warning("%s", text)

    def report(self, asked: str, error: Gap) -> None:
        """Raise `error` if the client is strict; else log it, once for each name or pattern."""
        if self._is_strict:
            raise error
        if self._may_warn(asked):
            self._warned.add(topic_of(asked))
            _log.warning("%s", error.detail)

    @property
    def has_warned(self) -> bool:
        return bool(self._warned or self._notices)

    def _may_warn(self, asked: str) -> bool:
        return topic_of(asked) not in self._warned and len(self._warned) < _WARNED_MAX

    async def _trim_of(self, stream: str, start: int, deadline: float) -> _Trim | None:
        """Return None if the stream has been deleted, or only compaction has moved its start."""
        if (stream, start) not in self._trims:
            trim = None
            with suppress(UnknownStream):
                info = await self._get(deadline, stream_info_from, "streams", stored_name(stream))
                trim = _Trim(info) if info.log_start_offset else None
                if "compact" in str(info.config.get("cleanup.policy")):
                    with suppress(OffsetTrimmed):
                        await self._first_page(info, deadline, offset=0)
                        trim = None
            if len(self._trims) >= _REMEMBERED_MAX:
                self._trims.clear()
            self._trims[stream, start] = trim
        return self._trims[stream, start]

    async def _is_wanted(self, trim: _Trim, times: Times, deadline: float) -> bool:
        """Return whether the caller would miss the records that were removed."""
        info, (since, before) = trim.info, times
        limits = _limits_of(info)
        if info.trimmed_until:
            return (since or 0) < info.trimmed_until
        if since and not self._is_strict and not await self._trimmed_until(trim, deadline):
            return False
        if since or before:
            oldest = await self._oldest_time(trim, deadline)
            kept_ms = int(info.config.get("retention.ms", -1))
            if since and since > oldest:
                return False
            # A sparse log has no record at the start of a range that its retention has left whole.
            is_whole = limits == ["retention.ms"] and (since or 0) >= time() * 1000 - kept_ms
            if (before and before <= oldest) or (since and not is_whole):
                return True
        if self._is_strict:
            return True
        # Readers of a log expect its retention, but not that a copy to history trims it further.
        return info.trimmed_until is None and (
            not limits or await self._has_history(trim, deadline)
        )

    async def _oldest_time(self, trim: _Trim, deadline: float) -> int:
        if trim.timestamp is None:
            records = (await self._first_page(trim.info, deadline)).records
            trim.timestamp = records[0].timestamp if records else trim.info.last_timestamp
        return trim.timestamp or 0

    async def _has_history(self, trim: _Trim, deadline: float) -> bool:
        if trim.has_history is None:
            trim.has_history = False  # a request that fails is not repeated
            with suppress(Refused):  # the token may not list groups
                name = public_name(trim.info.name)
                trim.has_history = await self._get(deadline, _has_copy, "groups", stream=name)
        return trim.has_history

    async def _first_page(self, info: StreamInfo, deadline: float, **query: int) -> Page:
        await self._caller.lifetime.switch_to_loop()
        decode = partial(parse_page, stream=info.name)
        path = ("streams", public_name(info.name), "records")
        return await self._get(deadline, decode, *path, limit=1, **query)

    async def _get[T](
        self, deadline: float, decode: Callable[[Any], T], *path: str, **query: int | str
    ) -> T:
        call = Call.read(wire.build_path("v1", *path), query)
        return await self._caller.call(call, Attempts(deadline), decode)


def _limits_of(info: StreamInfo) -> list[str]:
    return [name for name in RETENTION if info.config.get(name, -1) != -1]


def _has_copy(listing: Any) -> bool:
    """Return whether a group is that of `cute history copy`, which notes its default name."""
    return any(
        group["name"].startswith("history") or " history-" in position.get("metadata", "")
        for group in listing["groups"]
        for position in group["streams"]
    )


def _gap_facts(info: StreamInfo) -> dict[str, object]:
    return {
        "stream": public_name(info.name) if info.partitions else info.name,
        "log_start_offset": info.log_start_offset,
        "high_watermark": info.high_watermark,
    }


def _range_error(info: StreamInfo, until: int, advice: str) -> Gap:
    facts = _gap_facts(info) | {"trimmed_until": until}
    detail = (
        f"the range lacks records of {facts['stream']}: those before"
        f" {moment_text(until, exact=True)} were removed by a trim. Start at that time or later."
        f" If they were copied to history, {advice}"
    )
    return Gap(0, info.log_start_offset, facts=facts, detail=detail)


def _trim_error(trim: _Trim, advice: str, others: Sequence[str]) -> Gap:
    facts = _gap_facts(trim.info)
    start = trim.info.log_start_offset
    when = "" if trim.timestamp is None else f" ({moment_text(trim.timestamp)})"
    detail = (
        f"the result may be incomplete: the records of {facts['stream']} before offset"
        f" {start}{when} were removed. If they were copied to history, {advice}"
    )
    if others:
        detail += f". Records were also removed from {', '.join(others[:_NAMED_MAX])}"
    if len(others) > _NAMED_MAX:
        detail += f" and {len(others) - _NAMED_MAX} more"
    return Gap(0, start, facts=facts, detail=detail)


_warned_of_conditions: set[str | None] = set()


def check_partial_condition(removal: Removal, stream_id: str | None) -> None:
    """Report that an append relies on a query that lacked removed records.

    Raises Gap if a trim removed them. Retention gets a warning, once for each stream.
    """
    stream, start, is_trim = removal
    if is_trim:
        option = f"after={start - 1}"
        if is_partition(stream):
            option = f"from_time, or by the partition's name with {option}"
        detail = (
            f"the query behind this condition lacked the records of {stream} before offset {start},"
            " which were removed by a trim. To decide by the retained records alone, query with"
            f" {option}"
        )
        raise Gap(0, start, facts={"stream": stream, "log_start_offset": start}, detail=detail)
    if stream_id not in _warned_of_conditions and len(_warned_of_conditions) < _WARNED_MAX:
        _warned_of_conditions.add(stream_id)
        _log.warning(
            "the query behind this condition lacked the records that retention removed from %s",
            stream,
        )
