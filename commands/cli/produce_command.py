"""`cute produce`: records from lines."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import sys
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

import click

from ...client import (
    AsyncClient,
    BatchingProducer,
    CuteError,
    MixedOutcome,
    OutcomeUnknown,
    StreamExists,
    UnknownStream,
)
from ..platforms.console import END_OF_INPUT_KEYS
from ..platforms.paths import with_slashes
from .connect import async_command, connected_client, json_option, server_option, stream_argument
from .lines import open_input, read_lines
from .option_types import LocalPath
from .output import Counter, print_json, progress
from .produce_plan import BATCH_RECORDS_MAX, AtomicAppend, ProduceOptions, ProducePlan, plan_produce
from .transfer.fields import FieldExtractor
from .transfer.line_records import LineRecords
from .transfer.rows import encoding_option, open_rows, rows_option

ATOMIC_BYTES_MAX = 16 * 1024 * 1024
"""Maximum input size for one atomic batch; the cluster's own limit is lower."""
_CREATE_EMPTY_S = 5.0
_DATA_FILE = re.compile(
    r"""[^\s.]\.(?:[ct]sv|(?:nd)?json|jsonl(?:ines)?|txt|log|xml|ya?ml|xlsx?|parquet|avro
                 |gz|zst|bz2|xz|lz4|zip)(?:\.\d+|\*)?$""",
    re.VERBOSE | re.IGNORECASE,
)
"""The end of a data file's name, or of a pattern for such files."""
_PATH = re.compile(r"\S*/\S*")
_LABEL = re.compile(r"[\w.-]+:(?:\s|$)")
"""The start of a text such as `ERROR: disk full`, whose colon does not end a host name."""


class _PathOrText(LocalPath):
    """A local path, or the first argument of a record's text."""

    def convert(
        self,
        value: str | os.PathLike[str],
        param: click.Parameter | None,
        ctx: click.Context | None,
    ) -> Any:
        text = os.fspath(value)
        if _LABEL.match(text) and not os.path.lexists(text):
            return text
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter as error:
            self.fail(f"{error.message.removesuffix('.')}; {_value_advice(text)}", param, ctx)


def _value_advice(text: str) -> str:
    return f"to send it as a record: cute produce STREAM --value {shlex.quote(text)}"


@dataclass(slots=True)
class ProduceTotals:
    """Outcomes of the records, in the order they were sent."""

    stream: str
    count: int = 0
    first_offset: int | None = None
    last_offset: int | None = None
    refused: int = 0
    unknown: int = 0
    failure: CuteError | None = None
    """The first failure; an unknown outcome takes precedence over a refusal."""
    _waiting: deque[tuple[int, asyncio.Future[list[int]]]] = field(default_factory=deque)

    def wait_for(self, count: int, future: asyncio.Future[list[int]]) -> None:
        """Register the future of `count` sent records; `collect` tallies them once it is done."""
        self._waiting.append((count, future))

    def collect(self) -> None:
        """Tally the outcomes of completed futures in sending order, stopping at the first pending
        one.
        """
        while self._waiting and self._waiting[0][1].done():
            count, future = self._waiting.popleft()
            failure = future.exception()
            if failure is None:
                self.add(future.result())
            elif isinstance(failure, MixedOutcome):
                for part_count, outcome in failure.parts:
                    self._add_part(part_count, outcome)
            elif isinstance(failure, CuteError):
                self._add_part(count, failure)
            else:
                raise failure

    def add(self, offsets: Sequence[int]) -> None:
        if self.first_offset is None:
            self.first_offset = offsets[0]
        self.last_offset = offsets[-1]
        self.count += len(offsets)

    def _add_part(self, count: int, outcome: range | CuteError) -> None:
        if isinstance(outcome, range):
            self.add(outcome)
        else:
            self._add_failure(count, outcome)

    def _add_failure(self, count: int, failure: CuteError) -> None:
        is_unknown = isinstance(failure, OutcomeUnknown)
        self.unknown += count if is_unknown else 0
        self.refused += 0 if is_unknown else count
        if self.failure is None or (is_unknown and not isinstance(self.failure, OutcomeUnknown)):
            self.failure = failure

    @property
    def found_no_stream(self) -> bool:
        """Whether the stream was missing from the start, so that its error says everything."""
        return isinstance(self.failure, UnknownStream) and not self.count

    def print(self, *, as_json: bool) -> None:
        """Print the acknowledged records' totals to stdout, and failures to stderr."""
        facts = {
            "count": self.count,
            "first_offset": self.first_offset,
            "last_offset": self.last_offset,
        }
        if as_json:
            doubts = {"refused": self.refused, "unknown": self.unknown} if self.failure else {}
            print_json({"stream": self.stream, **facts, **doubts})
        elif not (self.found_no_stream and sys.stdout.isatty()):
            texts = ("-" if value is None else str(value) for value in facts.values())
            print(" ".join(f"{name}={text}" for name, text in zip(facts, texts, strict=True)))
        if self.failure is not None and not self.found_no_stream:
            upto = "" if self.last_offset is None else f", up to offset {self.last_offset}"
            click.echo(
                f"cute: {self.count} records acknowledged{upto}; "
                f"{self.refused} refused, {self.unknown} with unknown outcome",
                err=True,
            )


@click.command(
    epilog="Examples: cute produce orders two apples        printf 'a\\nb\\n' | cute produce orders"
)
@stream_argument
@click.argument("file", type=_PathOrText(dir_okay=False, allow_dash=True), default="-")
@click.argument("words", metavar="| TEXT...", nargs=-1)
@click.option(
    "values",
    "--value",
    metavar="TEXT",
    multiple=True,
    help="Append TEXT as one record, whatever it looks like; can be repeated.",
)
@click.option("--key", metavar="KEY", help="Give every record this key.")
@click.option(
    "--key-sep",
    metavar="SEP",
    help="Split each line into key and value at the first SEP, such as '\\t'; skip empty lines.",
)
@click.option(
    "is_raw",
    "--raw",
    is_flag=True,
    help="Keep every byte: gzip, UTF-16, a byte-order mark, Windows line ends.",
)
@rows_option
@encoding_option
@click.option(
    "--key-field", metavar="NAME", help="Take the key from this field of each JSON line or row."
)
@click.option(
    "--time-field",
    metavar="NAME",
    help="Take the time from this field of each JSON line or row; one without a zone is local.",
)
@click.option(
    "--compression",
    type=click.Choice(["zstd", "lz4"], case_sensitive=False),
    help="Compress batches before they are sent; they are stored compressed.",
)
@click.option(
    "--batch", type=click.IntRange(1, BATCH_RECORDS_MAX), help="Maximum records per batch."
)
@click.option(
    "--if-offset",
    type=click.IntRange(min=0),
    help="Append all records as one batch, only if the stream's next offset is this one.",
)
@click.option(
    "--idempotency-key", metavar="K", help="Append all records as one batch, once per key."
)
@click.option("--create", is_flag=True, help="Create STREAM if it is missing.")
@server_option
@json_option
@async_command
async def produce(stream: str, server: str | None, as_json: bool, **given: Any) -> None:
    """Append each line of FILE (or stdin) to STREAM. A line can contain any byte except newline.
    Other arguments are the TEXT of one record, but a single one that is a path, or ends like a data
    file (events.ndjson, *.csv), must exist. Scripts should pass text with --value.

    Input can be gzipped or UTF-16, and can have a byte-order mark or Windows line ends. These are
    decoded or removed, with a note on stderr; --raw keeps every byte.

    Prints the count and the first and last offset of the acknowledged records.
    """
    options = ProduceOptions(**given)
    plan = plan_produce(options)
    notes: list[str] = []
    texts = _argument_texts(options, notes.append)
    fields = None
    if options.has_fields:
        fields = FieldExtractor(options.key_field, options.time_field, is_rows=options.is_rows)
    records = LineRecords(
        plan.separator, fields, options.file, is_raw=plan.is_verbatim, key=plan.key
    )
    tally = ProduceTotals(stream)
    async with connected_client(server) as client:
        with (
            _open_lines(options, texts, fields, records.forms) as lines,
            progress("produced") as count_more,
        ):
            try:
                async with aclosing(lines):
                    await _append(client, plan, lines, records, tally, count_more)
            finally:
                records.finish()
                if notes and not tally.found_no_stream:
                    _print_note(*notes)
                if tally.count or not isinstance(plan.appends, AtomicAppend):
                    tally.print(as_json=as_json)
    if tally.failure is not None:
        raise tally.failure


def _argument_texts(options: ProduceOptions, note: Callable[[str], None]) -> Sequence[str]:
    """Return the values on the command line; none if the input is a file or stdin."""
    if options.values:
        return options.values
    text = argument_text(options.file, options.words, is_rows=options.is_rows, note=note)
    return () if text is None else (text,)


@contextmanager
def _open_lines(
    options: ProduceOptions, texts: Sequence[str], fields: FieldExtractor | None, forms: list[str]
) -> Iterator[AsyncGenerator[list[bytes], None]]:
    """Open the input, and yield its lines in portions. `forms` gets the names of its encodings."""
    if texts:
        yield _argument_lines(texts)
        return
    check = None if fields is None else fields.record_of
    with (
        open_input(options.file) as descriptor,
        open_rows(descriptor, check, encoding=options.encoding)
        if options.is_rows
        else nullcontext(descriptor) as source,
    ):
        yield read_lines(source, is_raw=options.is_raw, forms=forms)


def _print_note(text: str) -> None:
    click.echo(f"cute: {text}", err=True)


def argument_text(
    file: str,
    words: Sequence[str],
    *,
    is_rows: bool = False,
    note: Callable[[str], None] = _print_note,
) -> str | None:
    """Return the arguments as the text of one record; None if they name a file or stdin.

    `note` gets the interpretation. Raises click.UsageError if the arguments are ambiguous.
    """
    if not words and (file == "-" or os.path.lexists(file)):
        if file == "-" and sys.stdin.isatty():
            _print_note(f"type one record per line; press {END_OF_INPUT_KEYS} to finish")
        return None
    given = (file, *words)
    if named := [word for word in given if os.path.exists(word)]:
        raise click.UsageError(
            f"{named[0]} is a file, but there are other arguments; use: cat FILES | cute produce"
            " STREAM"
        )
    text = " ".join(given)
    is_path = _DATA_FILE.search(file) or _PATH.fullmatch(with_slashes(file))
    is_file = not words and "://" not in file and is_path
    if (is_file or is_rows) and not _is_json_document(text):
        raise click.UsageError(f"no such file: {text!r}; {_value_advice(text)}")
    note(f"no file has this name, so sending it as one record: {text}")
    return text


def _is_json_document(text: str) -> bool:
    try:
        return isinstance(json.loads(text), dict | list)
    except (ValueError, RecursionError):
        return False


async def _argument_lines(texts: Sequence[str]) -> AsyncGenerator[list[bytes], None]:
    yield [*map(os.fsencode, texts)]


async def _append(
    client: AsyncClient,
    plan: ProducePlan,
    lines: AsyncIterator[list[bytes]],
    records: LineRecords,
    tally: ProduceTotals,
    count_more: Counter,
) -> None:
    """Append the lines as planned, and add the outcomes to `tally`."""
    if isinstance(plan.appends, AtomicAppend):
        receipt = await client.produce(
            tally.stream,
            records.convert(await _collect_lines(lines)),
            if_offset=plan.appends.if_offset,
            idempotency_key=plan.appends.idempotency_key,
            compression=plan.compression,
            create=plan.create,
        )
        tally.add(range(receipt.first_offset, receipt.last_offset + 1))
    else:
        producer = client.producer(
            tally.stream,
            batch_records=plan.appends.batch_records,
            compression=plan.compression,
            create=plan.create,
        )
        await _append_each(producer, tally, lines, records, count_more)
        if plan.create and not tally.count and tally.failure is None:
            await _create_empty(client, tally.stream)


async def _create_empty(client: AsyncClient, stream: str) -> None:
    """Create the stream for an empty input, unless it exists with any settings.

    No record is at stake, so a failure is only noted, and an outage is not waited out.
    """
    try:
        with suppress(StreamExists):
            await client.create_stream(stream, timeout=_CREATE_EMPTY_S)
    except CuteError as error:
        _print_note(f"the input is empty; could not create {stream} if it is missing: {error}")


async def _append_each(
    producer: BatchingProducer,
    tally: ProduceTotals,
    lines: AsyncIterator[list[bytes]],
    records: LineRecords,
    count_more: Counter,
) -> None:
    """Send the lines as they come until the input ends or a record has failed."""
    try:
        async with producer:
            async for some in lines:
                if taken := records.convert(some):
                    tally.wait_for(len(taken), await producer.send_many(taken))
                count_more(len(taken), sum(map(len, some)))
                tally.collect()
                if tally.failure is not None:
                    break
            await producer.flush()
            tally.collect()
    finally:
        tally.collect()


async def _collect_lines(lines: AsyncIterator[list[bytes]]) -> list[bytes]:
    collected: list[bytes] = []
    size = 0
    async for some in lines:
        collected += some
        size += sum(map(len, some))
        if size > ATOMIC_BYTES_MAX:
            raise click.ClickException(f"input exceeds the batch limit of {ATOMIC_BYTES_MAX} bytes")
    if not collected:
        raise click.ClickException("no records: the input is empty")
    return collected
