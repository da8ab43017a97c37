"""Query parameters as msgspec structs: typed, bounded, and no unknown ones.

Every query may have `redirect` (0 or 1); only requests that need the leader use it.
"""

from __future__ import annotations

from functools import cached_property
from typing import Annotated, Any, Final, Literal, Self, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType

from ...common.contains import contains_filter, excluded_texts
from ...common.moments import is_time_not_offset
from ...common.where import (
    WHERE_CHARS_MAX,
    Groups,
    field_names,
    level_term,
    parse_where,
    source_named,
)
from ...replication.streams.search.filter import NO_FILTER, Filter
from ...storage.indexes.values import parse_source
from .problems import invalid

INTEGER_MAX: Final = 2**63 - 1

TIMEOUT_MS_DEFAULT: Final = 10_000

OFFSET_HINTS: Final = {
    "offset": "expected an offset (use timestamp= for a time)",
    "until": "expected an offset, not a time (to find the offset of a time, read with"
    " timestamp=TIME&limit=1 and take the record's offset, or high_watermark if there is none)",
}
"""Error messages for a time given to a parameter that accepts only offsets."""

Count: TypeAlias = Annotated[int, Meta(ge=0, le=INTEGER_MAX)]

Timeout: TypeAlias = Annotated[int, Meta(ge=1, le=60_000)]

Consistency: TypeAlias = Literal["local", "bounded", "linearizable"]


_ALL_UNSET: Final = (UNSET,) * 5


def parse_filter(asked: Any) -> Filter:
    """Return the filter in the options that all scans take. Raises Problem `invalid_request`."""
    text, key = asked.contains, getattr(asked, "key", UNSET)
    if (text, key, asked.excludes, asked.where, asked.level) == _ALL_UNSET:
        return NO_FILTER
    try:
        contains = None if text is UNSET else contains_filter(text, bool(asked.ignore_case))
    except ValueError as error:
        raise invalid("contains", str(error)) from error
    text = asked.excludes
    try:
        excludes = () if text is UNSET else excluded_texts(text, bool(asked.ignore_case))
    except ValueError as error:
        raise invalid("excludes", str(error)) from error
    key = None if key is UNSET else key.encode(errors="surrogateescape")
    return Filter(field_filter(asked.where, asked.level), contains, key, excludes=excludes)


def field_filter(where: str | UnsetType, level: str | UnsetType) -> Groups | None:
    """Return the filter that these two parameters describe. Raises Problem `invalid_request`."""
    if where is level is UNSET:
        return None
    try:
        groups = parse_where(where or "")
    except ValueError as error:
        raise invalid("where", str(error)) from error
    for name in field_names(groups):
        check_field_name("where", name)
    try:
        return groups if level is UNSET else tuple((*each, level_term(level)) for each in groups)
    except ValueError as error:
        raise invalid("level", str(error)) from error


def check_field_name(parameter: str, name: str) -> str:
    """Validate and return a name as in a filter. Raises Problem `invalid_request`."""
    try:
        if not 0 < len(name.encode()) <= WHERE_CHARS_MAX:
            raise ValueError(f"expected a name of 1 to {WHERE_CHARS_MAX} bytes")
        parse_source(source_named(name, {}))
    except ValueError as error:
        raise invalid(parameter, f"{error}; got {name!r:.80}") from error
    return name


class Query(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The parameters that every request takes."""

    redirect: Literal[0, 1] = 0
    """If 1, redirect a request that needs the leader instead of forwarding it."""


class WriteQuery(Query, frozen=True, kw_only=True):
    timeout_ms: Timeout = TIMEOUT_MS_DEFAULT
    """Maximum wait for the outcome, in ms. After a timeout the outcome may be unknown."""


class LeaseQuery(WriteQuery, frozen=True, kw_only=True):
    hold_ms: Annotated[int, Meta(ge=0, le=60_000)] = 0
    """Time to delay the response, in ms; at most `timeout_ms`. If the client disconnects meanwhile,
    the lease ends immediately instead of at its expiry."""


class WorkQuery(WriteQuery, frozen=True, kw_only=True):
    """A worker's parameters. A disconnected worker gets no jobs, whichever node it called."""


class AppendQuery(WriteQuery, frozen=True, kw_only=True):
    if_offset: Count | UnsetType = UNSET
    """The offset that a packed batch's first record must get. Other bodies have a field `if`."""
    condition: str | UnsetType = msgspec.field(name="if", default=UNSET)
    """A packed batch's other conditions, as the JSON of the field `if` in other bodies."""
    if_route: Annotated[str, Meta(min_length=1, max_length=256)] | UnsetType = UNSET
    """The `route_id` of the topic's partitioner by which the client has chosen this partition. If
    the topic has another by now, the append is refused as `partition_required`, with a `reason`."""
    create: Literal[0, 1] = 0
    """If 1, create the stream with default settings if it does not exist."""
    key_field: str | UnsetType = UNSET
    """The field of each JSON line or array element that holds the record's key."""
    time_field: str | UnsetType = UNSET
    """The field of each JSON line or array element that holds the record's time: ISO 8601 with a
    zone, or seconds, ms, µs or ns since the Unix epoch."""


OnGap: TypeAlias = Literal["refuse", "skip"]


class LevelQuery(Query, frozen=True, kw_only=True):
    """The parameters that say how fresh a response has to be."""

    consistency: Consistency | UnsetType = UNSET
    """The consistency level. `linearizable`: all that was acknowledged before; it needs a majority.
    `local`: what this node has. `bounded`: the same, if it has heard from the leader within
    `max_lag_ms`; a node that is catching up may have much older data. The default is
    `linearizable`, but `local` for a read that waits for an index or for records, or has a cursor.
    """
    max_lag_ms: Count | UnsetType = UNSET
    """Maximum time since this node heard from the leader, in ms; requires `consistency=bounded`."""
    after: Count | UnsetType = UNSET
    """Wait until this node has applied this Raft index, taken from an earlier response."""

    @property
    def is_local_by_default(self) -> bool:
        """Whether the read names a Raft index to wait for, or waits for new records."""
        return self.after is not UNSET

    def for_subscription(self) -> Self:
        """Return the query of a streaming read, which is `local` unless it names another level."""
        if self.consistency is not UNSET:
            return self
        return msgspec.structs.replace(self, consistency="local")


class StreamQuery(LevelQuery, frozen=True, kw_only=True):
    stream_id: str | None = None
    """Expected stream id; the request is refused if another stream now has the name."""


class ReadQuery(StreamQuery, frozen=True, kw_only=True, dict=True):
    offset: Annotated[int, Meta(ge=-INTEGER_MAX, le=INTEGER_MAX)] | UnsetType = UNSET
    """First offset; -10 means the last ten records. With `order=desc` the read begins below it."""
    timestamp: Count | str | UnsetType = UNSET
    """Begin with the first record at or after this time, instead of an offset; with `order=desc`
    end there. In ms since the Unix epoch, or as text: `2026-01-31T12:00:00Z`, `-10m`.
    """
    limit: Annotated[int, Meta(ge=1, le=10_000)] = 500
    """Maximum number of records to return."""
    max_bytes: Annotated[int, Meta(ge=1, le=8 << 20)] = 1 << 20
    """Approximate limit of the bytes scanned, or returned if an index finds the `key`. At least one
    record is returned in any case."""
    wait_ms: Annotated[int, Meta(ge=0, le=60_000)] = 0
    """Time to wait for a record at the end of the stream, in ms."""
    key: str | UnsetType = UNSET
    """Return only records with this key. A `btree` index on `key` avoids the scan."""
    until: Count | UnsetType = UNSET
    """End before this offset; with `order=desc` at it. A time is refused, even in ms."""
    order: Literal["asc", "desc"] = "asc"
    """Order of the records; `desc` returns the newest first."""
    from_time: Count | str | UnsetType = UNSET
    """Return only records with this time or a later one, anywhere in the range; same format as
    `timestamp`."""
    to_time: Count | str | UnsetType = UNSET
    """Return only records with an earlier time, anywhere in the range."""
    contains: str | UnsetType = UNSET
    """Return only records whose value contains this text, also where JSON has escaped it."""
    excludes: str | tuple[str, ...] | UnsetType = UNSET
    """Return only records that `contains` would not select for this text, or any of several."""
    ignore_case: Literal[0, 1] = 0
    """If 1, `contains` and `excludes` ignore case, by Unicode's case folding."""
    where: str | UnsetType = UNSET
    """Return only records whose fields match this filter: `level=ERROR service!=mail ms>2000`."""
    level: str | UnsetType = UNSET
    """Return only records whose field `level` is this level, such as `warning`, or a higher one."""
    append_time: Literal[0, 1] = 0
    """If 1, each record has `append_time`. Unlike `timestamp`, a writer cannot set it."""
    on_gap: OnGap = "refuse"
    """With `skip`, a range of time or a descending page may lack removed records."""

    def __post_init__(self) -> None:
        record_filter = parse_filter(self)
        if self.from_time is UNSET and self.to_time is UNSET:
            # Fill the cached properties, which saves a small read their calls.
            self.__dict__.update(has_time_range=False, filter=record_filter)
        if self.until is not UNSET and is_time_not_offset(self.until, self.offset or None):
            raise invalid("until", f"{OFFSET_HINTS['until']}; got {self.until}")

    @property
    def is_local_by_default(self) -> bool:
        return self.after is not UNSET or self.wait_ms > 0

    @cached_property
    def has_time_range(self) -> bool:
        return self.from_time is not UNSET or self.to_time is not UNSET

    @cached_property
    def filter(self) -> Filter:
        """The records to return. Valid after `pages.with_times_in_ms`."""
        if not self.has_time_range:
            return parse_filter(self)
        assert not isinstance(self.from_time, str)
        assert not isinstance(self.to_time, str)
        end = INTEGER_MAX + 1 if self.to_time is UNSET else self.to_time
        return parse_filter(self)._replace(times=range(self.from_time or 0, end))
