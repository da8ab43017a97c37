"""`cute produce`: records from lines."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, nullcontext, suppress
from typing import Any, get_args

import click

from ....client.async_client import AsyncClient
from ....client.errors import (
    CuteError,
    Forbidden,
    StreamExists,
    UnknownIdempotencyKey,
    UnknownStream,
)
from ....client.record import Record
from ....common.partitions import topic_of
from ....common.written_dates import DateOrder
from ...admin.calls import advisory
from ...admin.keys import KeyRouter
from ...admin.tombstones import compaction_caveat, partitions_with_value, tombstone_caveats
from ...platforms.console import END_OF_INPUT_KEYS
from ...platforms.paths import with_slashes
from ..shared.changes import advised_command, advising_partition, print_note
from ..shared.connect import (
    async_command,
    connected_client,
    json_option,
    server_option,
    stream_argument,
)
from ..shared.key_options import partitioner_option
from ..shared.option_types import LocalPath
from ..shared.output import Counter, progress
from .fields import FieldExtractor
from .line_records import LineRecords
from .lines import open_input, read_lines
from .produce_batches import BatchedRun, Portion
from .produce_plan import (
    BATCH_RECORDS_MAX,
    AtomicAppend,
    ProduceOptions,
    ProducePlan,
    header_notes,
    plan_produce,
)
from .produce_resume import RunForgotten, WrongResumePoint, parse_resume_point
from .produce_totals import ProduceTotals
from .rows import format_options, open_rows, rows_option
from .stop_signals import StopSignals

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


@click.command(
    epilog="Examples: cute produce orders two apples        printf 'a\\nb\\n' | cute produce orders"
    "        cute produce clicks --key c7 --header shop=north --value hello"
    "        cute produce flags --key maintenance --tombstone"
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
    "headers",
    "--header",
    metavar="K=V",
    multiple=True,
    help="Give every record this header; can be repeated.",
)
@click.option(
    "is_tombstone",
    "--tombstone",
    is_flag=True,
    help="Delete the key in --key: append a record without a value. Reads no input.",
)
@click.option(
    "--all-partitions",
    is_flag=True,
    help="With --tombstone: search every partition, and delete the key wherever it has a value.",
)
@click.option(
    "is_by_key",
    "--by-key",
    is_flag=True,
    help="Send keys to their partitions also with --if-offset.",
)
@partitioner_option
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
@format_options
@click.option(
    "--key-field", metavar="NAME", help="Take the key from this field of each JSON line or row."
)
@click.option(
    "--time-field",
    metavar="NAME",
    help="Take the time from this field of each JSON line or row; one without a zone is local.",
)
@click.option(
    "--date-order",
    type=click.Choice(get_args(DateOrder), case_sensitive=False),
    help="The order of day, month and year in dates of --time-field such as 1/2/2026.",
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
@click.option(
    "--resume",
    type=parse_resume_point,
    metavar="POINT",
    help="Continue a run that has stopped, at the point that it has printed. A number skips that"
    " many records, unless their keys divide them among partitions.",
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

    On a topic, each record goes to the partition of its key, and one without a key to the first.
    The name of a partition, such as orders@0, sends all records there.

    Prints the count and the first and last offset of the acknowledged records. If they are
    in several partitions, only --json has their offsets.

    After a failure, Ctrl-C or SIGTERM, it says which records are stored, and prints the --resume
    that stores each of the others once.
    """
    options = ProduceOptions(**given)
    plan = plan_produce(options)
    for note in header_notes(options.headers):
        print_note(note)
    notes: list[str] = []
    texts = () if options.is_tombstone else _argument_texts(options, notes.append)
    tally = ProduceTotals(stream)
    async with connected_client(server) as client:
        if options.all_partitions:
            await _delete_everywhere(client, plan, tally, as_json=as_json)
            return
        router = KeyRouter(
            client,
            stream,
            has_keys=options.has_keys,
            is_by_key=options.chooses_partitions,
            partitioner=options.partitioner,
        )
        with (
            _open_records(options, plan, texts) as portions,
            progress("produced") as count_more,
        ):
            try:
                async with aclosing(portions):
                    await _append(client, plan, router, portions, tally, count_more)
            finally:
                if notes and not tally.found_no_stream:
                    print_note(*notes)
                if tally.count or not isinstance(plan.appends, AtomicAppend):
                    tally.print(as_json=as_json)
                if not options.is_tombstone:
                    tally.print_resume_advice("row" if options.is_rows else "record")
        if tally.failure is not None:
            raise tally.failure
        if options.is_tombstone and plan.key is not None:
            advice = _deletion_advice(topic_of(stream), os.fsdecode(plan.key))
            (partition,) = tally.partitions
            for caveat in await tombstone_caveats(client, partition, plan.key, advice):
                print_note(caveat)


def _deletion_advice(topic: str, key: str) -> str:
    shown = key if key.isprintable() else "KEY"  # with escapes, it would be another key
    options = "--key", shown, "--tombstone", "--all-partitions"
    return f"to delete it everywhere: {advised_command('produce', [topic], options)}"


async def _delete_everywhere(
    client: AsyncClient, plan: ProducePlan, tally: ProduceTotals, *, as_json: bool
) -> None:
    """Append a tombstone to each partition in which the key has a value.

    The others get none: if the key is written again, a consumer could read such a tombstone last.
    """
    assert plan.key is not None
    partitions = await partitions_with_value(client, tally.stream, plan.key)
    try:
        with progress("produced") as count_more:
            for name in partitions:
                router = KeyRouter(client, name, has_keys=False)
                await _append(client, plan, router, _tombstone(plan), tally, count_more)
                if tally.failure is not None:
                    raise tally.failure
    finally:
        tally.print(as_json=as_json)
        if left := [name for name in partitions if name not in tally.partitions]:
            print_note(f"the key may still have a value in {', '.join(left)}")
    if not partitions:
        print_note(f"the key has no value in {tally.stream}, so no tombstone was appended")
    if (info := await advisory(client.stream(tally.stream))) and (note := compaction_caveat(info)):
        print_note(note)


@contextmanager
def _open_records(
    options: ProduceOptions, plan: ProducePlan, texts: Sequence[str]
) -> Iterator[AsyncGenerator[Portion]]:
    """Open the input, and yield its records in portions."""
    if options.is_tombstone:
        yield _tombstone(plan)
        return
    fields = None
    if options.has_fields:
        fields = FieldExtractor(
            options.key_field,
            options.time_field,
            is_rows=options.is_rows,
            date_order=options.date_order,
        )
    converter = LineRecords(
        plan.separator,
        fields,
        options.file,
        is_raw=plan.is_verbatim,
        key=plan.key,
        headers=plan.headers,
    )
    with _open_lines(options, texts, fields, converter.forms) as lines:
        yield _convert(lines, converter, is_atomic=isinstance(plan.appends, AtomicAppend))


async def _tombstone(plan: ProducePlan) -> AsyncGenerator[Portion]:
    yield Portion([Record(None, plan.key, plan.headers)], 0)


async def _convert(
    lines: AsyncGenerator[list[bytes]], converter: LineRecords, *, is_atomic: bool
) -> AsyncGenerator[Portion]:
    """Yield the records of the lines; with `is_atomic`, as one portion."""

    def portion_of(batch: list[bytes]) -> Portion:
        return Portion(converter.convert(batch), sum(map(len, batch)))

    try:
        async with aclosing(lines):
            if is_atomic:
                yield portion_of(await _collect_lines(lines))
            else:
                async for batch in lines:
                    yield portion_of(batch)
    finally:
        converter.finish()


def _argument_texts(options: ProduceOptions, note: Callable[[str], None]) -> Sequence[str]:
    """Return the values on the command line; none if the input is a file or stdin."""
    if options.values:
        return options.values
    text = argument_text(options.file, options.words, is_rows=options.is_rows, note=note)
    return () if text is None else (text,)


@contextmanager
def _open_lines(
    options: ProduceOptions, texts: Sequence[str], fields: FieldExtractor | None, forms: list[str]
) -> Iterator[AsyncGenerator[list[bytes]]]:
    """Open the input, and yield its lines in portions. `forms` gets the names of its encodings."""
    if texts:
        yield _argument_lines(texts)
        return
    with (
        fields.checking_rows() if fields and options.is_rows else nullcontext() as check,
        open_input(options.file) as descriptor,
        open_rows(descriptor, check, encoding=options.encoding, layout=options.layout)
        if options.is_rows
        else nullcontext(descriptor) as source,
    ):
        yield read_lines(source, is_raw=options.is_raw, forms=forms)


def argument_text(
    file: str,
    words: Sequence[str],
    *,
    is_rows: bool = False,
    note: Callable[[str], None] = print_note,
) -> str | None:
    """Return the arguments as the text of one record; None if they name a file or stdin.

    `note` gets the interpretation. Raises click.UsageError if the arguments are ambiguous.
    """
    if not words and (file == "-" or os.path.lexists(file)):
        if file == "-" and sys.stdin.isatty():
            print_note(f"type one record per line; press {END_OF_INPUT_KEYS} to finish")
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
    except ValueError, RecursionError:
        return False


async def _argument_lines(texts: Sequence[str]) -> AsyncGenerator[list[bytes]]:
    yield [*map(os.fsencode, texts)]


async def _append(
    client: AsyncClient,
    plan: ProducePlan,
    router: KeyRouter,
    portions: AsyncIterator[Portion],
    tally: ProduceTotals,
    count_more: Counter,
) -> None:
    """Append the records as planned, and add the outcomes to `tally`."""
    if isinstance(plan.appends, AtomicAppend):
        records = (await anext(portions)).records
        name = tally.stream  # nodes route it, and find a retry in any partition
        needs_partition = router.partitioner is not None or plan.appends.if_offset is not None
        if router.is_by_key and needs_partition and not await _is_retry(client, name, plan.appends):
            name = (await router.route()).partition_for(plan.key)
        with advising_partition(_atomic_advice):
            receipt = await client.produce(
                name,
                records,
                if_offset=plan.appends.if_offset,
                idempotency_key=plan.appends.idempotency_key,
                compression=plan.compression,
                create=plan.create,
            )
        tally.add(receipt.stream, range(receipt.first_offset, receipt.last_offset + 1))
    else:
        run = BatchedRun(client, plan, plan.appends.batch_records, router, tally)
        await _send_until_stopped(run, plan, portions, tally, count_more)
        if plan.create and not tally.count and tally.failure is None:
            await _create_empty(client, tally.stream)


async def _send_until_stopped(
    run: BatchedRun,
    plan: ProducePlan,
    portions: AsyncIterator[Portion],
    tally: ProduceTotals,
    count_more: Counter,
) -> None:
    """Send the records; if some are left, give `tally` the point at which to resume."""
    signals = StopSignals()
    try:
        with signals.handled():
            await run.send(portions, count_more, signals)
    except RunForgotten as forgotten:
        raise forgotten.error_at(run.point or plan.start) from forgotten
    except Exception as error:
        if not isinstance(error, WrongResumePoint) or tally.count or tally.unknown:
            tally.stop_at(run.point)
        raise
    if tally.failure is not None:
        tally.stop_at(run.point)
    elif signals.number is not None:
        tally.stop_at(run.point)
        tally.is_complete = run.has_read_all
        raise click.exceptions.Exit(128 + signals.number)


async def _is_retry(client: AsyncClient, stream: str, append: AtomicAppend) -> bool:
    """Return whether any partition is known to have the append's idempotency key."""
    if append.idempotency_key is None:
        return False
    try:
        await client.idempotency_receipt(stream, append.idempotency_key)
    except UnknownIdempotencyKey, UnknownStream, Forbidden:
        return False
    return True


def _atomic_advice(partition: str) -> str:
    return (
        "--if-offset and --idempotency-key append one batch to one partition: name it, as in"
        f" `cute produce {partition}`"
    )


async def _create_empty(client: AsyncClient, stream: str) -> None:
    """Create the stream for an empty input, unless it exists with any settings.

    No record is at stake, so a failure is only noted, and an outage is not waited out.
    """
    try:
        with suppress(StreamExists):
            await client.create_stream(stream, timeout=_CREATE_EMPTY_S)
    except CuteError as error:
        print_note(f"the input is empty; could not create {stream} if it is missing: {error}")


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
