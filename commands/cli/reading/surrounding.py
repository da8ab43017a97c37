"""`-A`, `-B` and `-C`: the records around each match, from the match's own stream or topic."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import click

from ....client.async_client import AsyncClient
from ....client.record import Record
from ....common.partitions import EVERY_PARTITION, is_partition, public_name, topic_of
from ....common.where import FieldTerm, TermLiteral, parse_where, source_named
from ...reading.pages import Found
from .neighbors import NeighborReader, Source, offset_of, position_text
from .topic_neighbors import TopicNeighborReader

RECORDS_MAX: Final = 5000
_REMEMBERED_MAX: Final = 100_000

_Stretch: TypeAlias = Mapping[str | None, range]
"""Consecutive records, as their offsets by `Record.stream`."""

_COUNT = click.IntRange(0, RECORDS_MAX)
_OPTIONS = (
    click.option("-A", "--after-context", type=_COUNT, help="Also N records after each match."),
    click.option("-B", "--before-context", type=_COUNT, help="Also N records before each match."),
    click.option("-C", "--context", type=_COUNT, help="Also N records before and after each."),
    click.option(
        "--same",
        metavar="NAME",
        help="With -A, -B or -C: only records with the match's value of this field.",
    ),
)


def surrounding_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options whose values `context_counts` takes to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


class ContextCounts(NamedTuple):
    """The numbers of records to print before and after each match."""

    before: int
    after: int
    same: str | None


def context_counts(
    after_context: int | None, before_context: int | None, context: int | None, same: str | None
) -> ContextCounts | None:
    """Return None if no surrounding records are wanted. Raises UsageError."""
    if after_context is before_context is context is None:
        if same is not None:
            raise click.UsageError("--same requires -A, -B or -C")
        return None
    before, after = (context if each is None else each for each in (before_context, after_context))
    return ContextCounts(before or 0, after or 0, same)


class MatchGroup(NamedTuple):
    """A match with its surrounding records, less those that an earlier group had."""

    records: list[Record]
    is_apart: bool
    """True if the records do not continue the previous group."""


class ContextReader:
    """The reader of the records around the matches of one command."""

    def __init__(self, client: AsyncClient, stream: str, around: ContextCounts) -> None:
        self._client, self._stream, self._around = client, stream, around
        # One more on each side shows whether a group touches the previous one.
        self._neighbors = NeighborReader(client, around.before + 1, around.after + 1)
        self._in_topic = TopicNeighborReader(client, around.before + 1, around.after + 1)
        self._partitions = [
            each.strip()
            for each in stream.split(",")
            if is_partition(each) and not each.strip().endswith(EVERY_PARTITION)
        ]
        """The names and patterns in `stream` that give a partition's number."""
        self._sources: dict[str, str] = {}
        """The source of the field `same`, by partition."""
        self._shown: dict[Source, _Stretch] = {}
        """The records of the latest group, by stream and value of the field `same`."""
        self._latest: Source | None = None

    async def groups(
        self,
        found: Found,
        count_max: int | None,
        *,
        is_reverse: bool,
    ) -> AsyncGenerator[MatchGroup]:
        """Yield one group for each match, of `count_max` matches at most."""
        count = 0
        async with aclosing(found):
            while count != count_max and (matches := await anext(found, None)) is not None:
                for match in matches[: None if count_max is None else count_max - count]:
                    count += 1
                    group = await self._build_group(match)
                    yield group._replace(records=group.records[::-1]) if is_reverse else group

    async def _build_group(self, match: Record) -> MatchGroup:
        partition = match.stream or self._stream
        is_topic = self._is_in_topic(match)
        where = await self._same_field_filter(partition, match)
        key = Source(topic_of(partition) if is_topic else partition, where)
        older, newer = await (self._in_topic if is_topic else self._neighbors).read(key, match)
        before, after, _ = self._around
        records = [*older[max(0, len(older) - before) :], match, *newer[:after]]
        shown = self._shown.pop(key, {})
        touches = any(_is_in(shown, each) for each in (*older, match, *newer))
        self._shown[key] = _extended(shown if touches else {}, records)
        if len(self._shown) > _REMEMBERED_MAX:
            del self._shown[next(iter(self._shown))]
        if not (records := [each for each in records if not _is_in(shown, each)]):
            return MatchGroup([], False)
        is_apart = self._latest is not None and not (touches and key == self._latest)
        self._latest = key
        return MatchGroup(records, is_apart)

    def _is_in_topic(self, match: Record) -> bool:
        """Return whether the match was found by its topic's name, rather than its partition's."""
        name = match.stream
        if name is None or match.index is None or not is_partition(name):
            return False
        return not any(fnmatchcase(name, each) for each in self._partitions)

    async def _same_field_filter(self, stream: str, match: Record) -> str | None:
        """Return the filter for the match's value of the field `same`; None if it has none."""
        if (name := self._around.same) is None:
            return None
        from ....storage.batches.record import StoredRecord
        from ....storage.indexes.values import FALSE, NULL, NUMBER, TEXT, TRUE, parse_source

        if stream not in self._sources:
            names = dict.fromkeys(map(public_name, [topic_of(stream), stream]))
            listed = partial(
                self._client.indexes, consistency="local", after=self._client.session_token
            )
            indexes = {i.name: i.on for each in names for i in await listed(each)}
            self._sources[stream] = source_named(name, indexes)
        stored = StoredRecord(0, 0, match.key, match.value, match.headers)
        values = []
        for rank, exact in parse_source(self._sources[stream]).values(stored):
            if rank == TEXT:
                values.append(TermLiteral(exact.decode(errors="surrogateescape"), True))
            elif rank == NUMBER:
                values.append(TermLiteral(str(exact), False))
            elif rank in (NULL, FALSE, TRUE):
                values.append(
                    TermLiteral(json.dumps(None if rank == NULL else rank == TRUE), False)
                )
        why = f"has no field {name}"
        if values:
            try:
                parse_where(where := str(FieldTerm(name, tuple(values))))
            except ValueError:
                why = f"has a field {name} that is too long for a filter, or not UTF-8"
            else:
                return where
        if self._shown.keys().isdisjoint([Source(stream, None), Source(topic_of(stream), None)]):
            click.echo(f"cute: {position_text(match)} {why}, so --same is ignored there", err=True)
        return None


def _is_in(stretch: _Stretch, record: Record) -> bool:
    return record.offset in stretch.get(record.stream, ())


def _extended(stretch: _Stretch, records: list[Record]) -> _Stretch:
    """Return the stretch from the first to the last of its own records and of `records`."""
    whole = dict(stretch)
    for record in records:
        offset = offset_of(record)
        known = whole.get(record.stream, range(offset, offset))
        whole[record.stream] = range(min(known.start, offset), max(known.stop, offset + 1))
    return whole
