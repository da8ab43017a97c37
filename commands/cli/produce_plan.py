"""The plan of `cute produce`: which options go together, and what they mean. It does no I/O."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Final

import click

from .transfer.line_records import parse_separator

BATCH_RECORDS_MAX: Final = 10_000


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
    batch: int | None = None
    if_offset: int | None = None
    idempotency_key: str | None = None
    compression: str | None = None
    create: bool = False
    encoding: str | None = None

    @property
    def has_fields(self) -> bool:
        return self.key_field is not None or self.time_field is not None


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


def plan_produce(options: ProduceOptions) -> ProducePlan:
    """Return the plan for these options. Raises click.UsageError if they conflict."""
    appends = _plan_appends(options)
    _check_input(options)
    return ProducePlan(
        appends,
        compression=options.compression,
        create=options.create,
        key=_plan_key(options),
        separator=None if options.key_sep is None else parse_separator(options.key_sep),
        is_verbatim=options.is_raw or options.is_rows or bool(options.values),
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


def _check_input(options: ProduceOptions) -> None:
    has_separator = options.key_sep is not None
    if options.is_rows and (options.is_raw or has_separator):
        raise click.UsageError("--rows cannot be used with --raw or --key-sep")
    if options.encoding is not None and not options.is_rows:
        raise click.UsageError("--encoding needs --rows; other lines keep their bytes")
    if options.has_fields and has_separator:
        raise click.UsageError("--key-field and --time-field cannot be used with --key-sep")
    if options.values and (options.file != "-" or options.words or options.is_rows):
        raise click.UsageError("--value cannot be used with FILE, TEXT or --rows")
