"""The plan of `cute produce`: which options go together, and what they mean. It does no I/O."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import click

from ....client.record import Record, build_record
from ....common.partitioners import Partitioner
from ....common.written_dates import DateOrder
from ...formats.csv_layout import LayoutOptions
from .line_records import parse_separator
from .produce_resume import ResumePoint
from .rows import check_format_options

BATCH_RECORDS_MAX: Final = 10_000
_NEXT_HEADER: Final = re.compile(r", ?[\w.-]+=")


@dataclass(frozen=True, slots=True)
class ProduceOptions:
    """The arguments and options of `cute produce`, as they were given."""

    file: str = "-"
    words: tuple[str, ...] = ()
    values: tuple[str, ...] = ()
    key: str | None = None
    key_sep: str | None = None
    is_raw: bool = False
    is_rows: bool = False
    key_field: str | None = None
    time_field: str | None = None
    date_order: DateOrder | None = None
    batch: int | None = None
    if_offset: int | None = None
    idempotency_key: str | None = None
    compression: str | None = None
    create: bool = False
    encoding: str | None = None
    separator: str | None = None
    header_line: int | None = None
    headers: tuple[str, ...] = ()
    is_tombstone: bool = False
    is_by_key: bool = False
    partitioner: Partitioner | None = None
    all_partitions: bool = False
    resume: ResumePoint | None = None

    @property
    def layout(self) -> LayoutOptions:
        return LayoutOptions(self.separator, self.header_line)

    @property
    def has_fields(self) -> bool:
        return self.key_field is not None or self.time_field is not None

    @property
    def has_keys(self) -> bool:
        return any(each is not None for each in (self.key, self.key_sep, self.key_field))

    @property
    def chooses_partitions(self) -> bool:
        """Whether the command hashes the keys even where an append by the topic's name does not."""
        return self.is_by_key or self.partitioner is not None


@dataclass(frozen=True, slots=True)
class AtomicAppend:
    """One append of the whole input."""

    if_offset: int | None
    idempotency_key: str | None


@dataclass(frozen=True, slots=True)
class BatchedAppends:
    """Appends of the input as it arrives."""

    batch_records: int


@dataclass(frozen=True, slots=True)
class ProducePlan:
    """How lines become records, and how those are appended."""

    appends: AtomicAppend | BatchedAppends
    compression: str | None
    create: bool
    key: bytes | None
    """The key of every record."""
    separator: bytes | None
    """The bytes between a line's key and its value."""
    is_verbatim: bool
    """Whether lines keep their carriage returns, and get no notes about their form."""
    headers: Mapping[str, str]
    """The headers of every record."""
    start: ResumePoint
    """The records that an earlier run has stored."""


def plan_produce(options: ProduceOptions) -> ProducePlan:
    """Return the plan for these options. Raises click.UsageError if they conflict."""
    appends = _plan_appends(options)
    _check_input(options)
    if options.is_tombstone:
        _check_tombstone(options)
    if options.chooses_partitions:
        _check_by_key(options, appends)
    if options.date_order is not None and options.time_field is None:
        raise click.UsageError("--date-order needs --time-field")
    if options.all_partitions:
        _check_all_partitions(options, appends)
    if options.resume is not None and (options.is_tombstone or isinstance(appends, AtomicAppend)):
        raise click.UsageError(
            "--resume cannot be used with --tombstone, --if-offset or --idempotency-key"
        )
    return ProducePlan(
        appends,
        compression=options.compression,
        create=options.create,
        key=_plan_key(options),
        separator=None if options.key_sep is None else parse_separator(options.key_sep),
        is_verbatim=options.is_raw or options.is_rows or bool(options.values),
        headers=_plan_headers(options.headers),
        start=options.resume or ResumePoint(),
    )


def _plan_appends(options: ProduceOptions) -> AtomicAppend | BatchedAppends:
    if options.if_offset is None and options.idempotency_key is None:
        return BatchedAppends(options.batch or BATCH_RECORDS_MAX)
    if options.batch is not None:
        raise click.UsageError("--batch cannot be used with --if-offset or --idempotency-key")
    return AtomicAppend(options.if_offset, options.idempotency_key)


def _plan_key(options: ProduceOptions) -> bytes | None:
    if options.key is None:
        return None
    if options.key_sep is not None or options.key_field is not None:
        raise click.UsageError("--key cannot be used with --key-sep or --key-field")
    if not options.key:  # usually an unset variable of the shell
        raise click.UsageError("--key: must not be empty")
    return os.fsencode(options.key)


def _plan_headers(texts: tuple[str, ...]) -> Mapping[str, str]:
    """Return the headers in their order; as in Kafka, a name may be repeated."""
    pairs = []
    for text in texts:
        name, equals, value = text.partition("=")
        if not (name and equals):
            raise click.UsageError(f"--header: expected K=V, got {text!r}")
        pairs.append((name, os.fsencode(value)))
    try:
        return build_record(Record(None, header_list=pairs)).headers
    except ValueError as error:
        raise click.UsageError(f"--header: {error}") from error


def header_notes(texts: tuple[str, ...]) -> Iterator[str]:
    """Yield a note for each --header that is valid, but probably not what was meant."""
    for text in texts:
        name, _, value = text.partition("=")
        if ": " in name or (":" in name and ";" in name):
            advice = "a name ends at the first '=', not at ':'"
        elif name != name.strip() or value != value.lstrip():
            advice = "the spaces are kept"
        elif _NEXT_HEADER.search(value):
            advice = "for several headers, repeat --header"
        else:
            continue
        yield f"--header: sending one header {name!r} with the value {value!r}; {advice}"


def _check_all_partitions(options: ProduceOptions, appends: AtomicAppend | BatchedAppends) -> None:
    if not options.is_tombstone:
        raise click.UsageError("--all-partitions needs --tombstone")
    if options.chooses_partitions or options.create or isinstance(appends, AtomicAppend):
        raise click.UsageError(
            "--all-partitions cannot be used with --by-key, --partitioner, --create, --if-offset or"
            " --idempotency-key"
        )


def _check_tombstone(options: ProduceOptions) -> None:
    if options.key is None:
        raise click.UsageError("--tombstone needs --key")
    has_input = options.file != "-" or options.words or options.values
    if has_input or options.is_rows or options.has_fields:
        raise click.UsageError(
            "--tombstone cannot be used with FILE, TEXT, --value, --rows or --time-field"
        )


def _check_by_key(options: ProduceOptions, appends: AtomicAppend | BatchedAppends) -> None:
    if options.key is not None:
        return
    option = "--by-key" if options.is_by_key else "--partitioner"
    if not options.has_keys:
        raise click.UsageError(f"{option} needs --key, --key-sep or --key-field")
    if isinstance(appends, AtomicAppend):
        raise click.UsageError(
            f"--if-offset and --idempotency-key apply to one partition, so {option} needs --key"
        )


def _check_input(options: ProduceOptions) -> None:
    has_separator = options.key_sep is not None
    if options.is_rows and (options.is_raw or has_separator):
        raise click.UsageError("--rows cannot be used with --raw or --key-sep")
    check_format_options(options.encoding, options.layout, is_rows=options.is_rows)
    if options.has_fields and has_separator:
        raise click.UsageError("--key-field and --time-field cannot be used with --key-sep")
    if options.values and (options.file != "-" or options.words or options.is_rows):
        raise click.UsageError("--value cannot be used with FILE, TEXT or --rows")
