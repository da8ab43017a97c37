"""The kind of search that the arguments of `cute search` ask for; it needs no node to decide."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, TypeAlias

import click

from cute_logger.common.where import Groups

from ....reading.pages import Filters
from ....reading.position import Position
from ..filters import option_time_ms, parse_groups, redirection_message


@dataclass(frozen=True, slots=True)
class SearchOptions:
    """The arguments that select records."""

    words: tuple[str, ...] = ()
    """The arguments after STREAM: an index, or the terms of a query."""
    eq: str | None = None
    ge: str | None = None
    lt: str | None = None
    prefix: str | None = None
    start: Position | None = None
    stop: Position | None = None
    after: int | None = None
    filters: Filters = field(default_factory=dict)
    is_text: bool = False

    def bounds(self) -> dict[str, Any]:
        """Return the client's options for `--after`, `--from` and `--to`. Raises UsageError."""
        hint = "; --after takes an offset"
        return {
            "after": self.after,
            "from_time": option_time_ms("--from", self.start, hint),
            "to_time": option_time_ms("--to", self.stop, hint),
        }


@dataclass(frozen=True, slots=True)
class FieldQuery:
    """A query by terms and filters. Whether it scans depends on the stream's indexes."""

    groups: Groups | None


@dataclass(frozen=True, slots=True)
class IndexQuery:
    """A search for one value of an index, within bounds on offsets or times."""

    index: str
    value: str


@dataclass(frozen=True, slots=True)
class IndexRange:
    """A search of a whole index, by `--eq`, `--ge`, `--lt` or `--prefix`."""

    index: str


Plan: TypeAlias = FieldQuery | IndexQuery | IndexRange


def plan_search(options: SearchOptions) -> Plan:
    """Validate the options, and return the search that they describe. Raises UsageError."""
    words = options.words
    is_bounded = any(bound is not None for bound in options.bounds().values())
    has_range = any(term is not None for term in (options.ge, options.lt, options.prefix))

    if _names_index(words) and not is_bounded:
        if options.eq is None and not has_range:
            usage = (
                "specify --eq, --ge, --lt, --prefix, or INDEX=VALUE; --contains searches for text"
            )
            raise click.UsageError(redirection_message(words) or usage)
        return IndexRange(words[0])

    if has_range:
        raise click.UsageError("--ge, --lt and --prefix require one INDEX and no other bound")
    if options.eq is not None:
        if not _names_index(words):
            raise click.UsageError("--eq requires a single INDEX; in a query write INDEX=VALUE")
        return IndexQuery(words[0], options.eq)

    if not (words or options.filters):
        raise click.UsageError("specify NAME=VALUE, --level, --contains, or an INDEX and --eq")
    return FieldQuery(parse_groups(words, is_text=options.is_text))


def _names_index(words: tuple[str, ...]) -> bool:
    """Return whether the words are the name of an index, which cannot contain an operator."""
    return len(words) == 1 and set("=<>").isdisjoint(words[0])
