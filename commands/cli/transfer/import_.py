"""`cute import`: records from lines of JSON, as `cute export` prints them.

    {"offset": 7, "timestamp": 1797547605492, "key": "c7", "value": "…", "headers": {"kind": "new"}}

A key or value that is not UTF-8 is written as `key_b64` or `value_b64`. `header_list` holds the
headers if `headers` cannot represent them all.
"""

from __future__ import annotations

import re
from contextlib import ExitStack, aclosing, suppress
from itertools import count

import click

from cute_logger.client.errors import StreamExists
from cute_logger.common.moments import ALL_TIMES
from cute_logger.common.partitioners import Partitioner
from cute_logger.common.units import count_text

from ...admin.state_streams import is_compacted
from ...formats import LINE_BYTES_MAX
from ...formats.csv_layout import LayoutOptions
from ...formats.detection import PLAIN_TEXT, InputFormat, detect_format
from ...formats.kcat import KCAT_BEGINNING
from ...reading.position import Position
from ..shared.changes import print_note
from ..shared.connect import (
    async_command,
    connected_client,
    json_option,
    server_option,
)
from ..shared.key_options import partitioner_option
from ..shared.option_types import LocalPath, PositionType
from ..shared.output import print_json, progress
from .exported_lines import InvalidKcatMessage, InvalidRecord
from .from_history import LostOptions, import_history, is_history_location
from .importing import ImportRun
from .lines import open_input, read_lines, suggested_command
from .placement import require_empty
from .rows import check_format_options, format_options, open_rows

_EXPORTED_BYTES_MAX = 7 * LINE_BYTES_MAX
"""Upper bound of an exported line: JSON spells a control character in six bytes."""
_UNDOES = {"gzip": "zcat", "UTF-16": "iconv -f utf-16 -t utf-8"}
"""Shell commands that decode the input encodings which `read_lines` supports, for use in suggested
pipelines.
"""


def _parse_time_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    position = None if value is None else PositionType().convert(value, param, ctx)
    if position is not None and position.timestamp is None:
        raise click.BadParameter(f"expected a time such as 2026-01-31, got {value}")
    return None if position is None else position.timestamp


def _parse_ends(
    ctx: click.Context, param: click.Parameter, values: tuple[str, ...]
) -> list[tuple[str | None, int]]:
    ends = []
    for value in values:
        if not (found := re.fullmatch(r"(?:(.+)=)?([0-9]{1,19})", value)):
            raise click.BadParameter(f"expected an offset such as 40 or orders@2=40, got {value}")
        ends.append((found[1], int(found[2])))
    return ends


def _parse_source(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if "://" in value:
        return value
    return str(LocalPath(exists=True, allow_dash=True).convert(value, param, ctx))


@click.command(
    "import",
    epilog="Examples: cute import orders orders.jsonl        "
    "cute export orders | cute import copy --create        "
    "cute read orders --from -1h --json | cute import recent --create        "
    "cute import replay s3://bucket/history/stream=orders --from 2026-01-01 --to 2026-02-01",
)
@click.argument("stream")
@click.argument("file", type=click.Path(readable=False), callback=_parse_source, default="-")
@click.option(
    "--create",
    is_flag=True,
    help="Create STREAM if it is missing, with the default settings and one partition.",
)
@click.option(
    "is_rows",
    "--rows",
    is_flag=True,
    help="Read records from CSV with a column named value (optionally key, timestamp, headers), or"
    " from JSON in any layout. To store whole rows as values, use `cute produce --rows`.",
)
@format_options
@click.option(
    "is_by_key",
    "--by-key",
    is_flag=True,
    help="Send each record to its key's partition, even if its line names another.",
)
@partitioner_option
@click.option(
    "is_again",
    "--again",
    is_flag=True,
    help="Append all records again if the beginning of an earlier import has been removed. Also"
    " set the keys that have changed since.",
)
@click.option(
    "--ignore-order",
    is_flag=True,
    help="Append a key's older record even after a newer one, whose value it then replaces.",
)
@click.option("start", "--from", type=PositionType(), help="History: the first offset or time.")
@click.option(
    "until", "--to", metavar="TIME", callback=_parse_time_ms, help="History: the end, exclusive."
)
@click.option(
    "generations",
    "--generation",
    type=click.IntRange(1),
    multiple=True,
    help="History: the generation to import, if there are several. Can be repeated.",
)
@click.option(
    "is_lost_only",
    "--lost",
    is_flag=True,
    help="History: only the records that the last restore lost; with --generation, all that"
    " restores lost of it. In a compacted stream, leaves out the keys that were written since.",
)
@click.option(
    "restored_ends",
    "--restored-end",
    metavar="[PARTITION=]OFFSET",
    multiple=True,
    callback=_parse_ends,
    help="With --lost: the first offset that was not restored, if the import asks for it. Can be"
    " repeated.",
)
@click.option(
    "--skip-gaps",
    is_flag=True,
    help="History: continue if files, records, tombstones or partitions are missing.",
)
@server_option
@json_option
@async_command
async def import_(
    stream: str,
    file: str,
    create: bool,
    is_rows: bool,
    encoding: str | None,
    separator: str | None,
    header_line: int | None,
    is_by_key: bool,
    partitioner: Partitioner | None,
    is_again: bool,
    ignore_order: bool,
    start: Position | None,
    until: int | None,
    generations: tuple[int, ...],
    is_lost_only: bool,
    restored_ends: list[tuple[str | None, int]],
    skip_gaps: bool,
    server: str | None,
    as_json: bool,
) -> None:
    """Append the records in FILE (or stdin), in the format of `cute export`, to STREAM.

    Records keep their key, value, headers and timestamp, and get new offsets. Those of one
    partition, and those of one key, keep the input's order. The import stops before a key's older
    record would replace a newer one, as in input that is newest first.

    To resume an interrupted import, run the same command again: records already imported are
    skipped, as long as the stream retains their idempotency keys (dedupe.window.ms, one day by
    default). If a trim or retention has removed some of them since, the exit code is 1; an empty
    stream gets them again, except with --lost. The exit code is also 1 if the key of a skipped
    record has changed since, in a compacted stream or if the whole input was skipped.

    In a topic, a line goes to the partition whose number it names. If it names none, it goes to its
    key's partition, or without a key to the first. In a compacted topic that has a partitioner,
    every key goes to its partition; without one, the import is refused if it would split keys.

    With --by-key, every key goes to its partition in any topic. STREAM must then be empty and have
    no other writer, and an interrupted import cannot be resumed. It fails if STREAM has no
    partitioner yet and the input's keys fit another one than murmur2.

    FILE can also be the output of `kcat -J`; or a location of `cute history`, its folder
    stream=NAME, or one local Parquet file with its columns.
    """
    since, offset = (start.timestamp, start.offset or 0) if start else (None, 0)
    if offset < 0:
        raise click.UsageError(f"--from: expected a time or an offset from 0 on, got {offset}")
    times = range(
        ALL_TIMES.start if since is None else since, ALL_TIMES.stop if until is None else until
    )
    layout = LayoutOptions(separator, header_line)
    check_format_options(encoding, layout, is_rows=is_rows)
    _check_key_options(partitioner, is_by_key=is_by_key, is_again=is_again)
    if is_history_location(file) and is_rows:
        raise click.UsageError("--rows applies to CSV and JSON, not to history")
    if not is_history_location(file) and (
        generations or is_lost_only or skip_gaps or (start, until) != (None, None)
    ):
        raise click.UsageError(
            "--from, --to, --generation, --lost and --skip-gaps apply to history only"
        )
    if restored_ends and not is_lost_only:
        raise click.UsageError("--restored-end needs --lost")
    lost = LostOptions(not ignore_order, is_again, restored_ends) if is_lost_only else None
    if not times:
        raise click.UsageError("--to must be later than --from")
    async with connected_client(server) as client:
        with ExitStack() as stack:
            if not is_history_location(file):
                source = stack.enter_context(open_input(file))
                if is_rows:
                    source = stack.enter_context(
                        open_rows(
                            source,
                            binary=KCAT_BEGINNING,
                            as_records=True,
                            encoding=encoding,
                            layout=layout,
                        )
                    )
            if create:
                with suppress(StreamExists):  # with other settings
                    await client.create_stream(stream)
            by_key = None
            if is_by_key:
                by_key = await require_empty(client, stream, partitioner)
            count_more = stack.enter_context(progress("imported"))
            # Recovered records that a trim has removed are in history, and would be replayed twice.
            again = is_again if is_again or is_lost_only else None
            importing = ImportRun(
                client,
                stream,
                count_more,
                is_again=again,
                by_key=by_key,
                checks_order=not ignore_order,
            )
            with importing.report_on_failure():
                if is_history_location(file):
                    await import_history(
                        importing,
                        file,
                        stream,
                        times,
                        offset,
                        generations,
                        client=client,
                        skip_gaps=skip_gaps,
                        lost=lost,
                    )
                else:
                    await _import_lines(importing, source, file, is_rows)
                # Events that follow the recovered ones are newer, and no reason to repeat those.
                if not is_lost_only or is_compacted(await client.stream(stream)):
                    await importing.check_skipped_keys()
    _print_totals(importing, stream, as_json=as_json)


def _check_key_options(partitioner: Partitioner | None, *, is_by_key: bool, is_again: bool) -> None:
    if partitioner is not None and not is_by_key:
        raise click.UsageError("--partitioner needs --by-key")
    if is_again and is_by_key:
        raise click.UsageError("--again cannot be used with --by-key, which skips no records")


def _print_totals(importing: ImportRun, stream: str, *, as_json: bool) -> None:
    """Print the counts. Raises click.ClickException if the stream lacks some of the records."""
    removed, outdated = importing.removed, importing.outdated_count
    if as_json:
        told = {"count": importing.count, "repeated": importing.duplicate_count}
        rare = {"removed": removed, "outdated": outdated}
        print_json({"stream": stream, **told, **{name: n for name, n in rare.items() if n}})
    else:
        print(_totals_text(importing))
    if removed:
        raise click.ClickException(
            f"{removed} of the records are not in {stream}: they were imported earlier, and a trim"
            " or retention has removed them. Use --again to append all records after the"
            " existing ones"
        )
    if changed := importing.changed_count:
        raise click.ClickException(
            f"{changed} of the input's keys have changed in {stream} since an earlier import of the"
            " same records, which this one has skipped. Use --again to give them the input's values"
        )
    if outdated:
        print_note(
            "keys that were written since the restore keep their values. To see their lost records,"
            " import into another stream with --create"
        )
    elif not importing.count:
        print_note("nothing was appended: the input has no records")
    elif importing.count == importing.duplicate_count and not importing.has_several_sources:
        print_note(
            "nothing was appended: an earlier import had the same records. To send a record again,"
            " use `cute produce`, which has --header, and --tombstone to delete a key"
        )


def _totals_text(importing: ImportRun) -> str:
    skipped = importing.duplicate_count + importing.removed
    appended = importing.count - skipped
    text = f"imported {count_text(appended, 'record')}"
    if skipped:
        text += f", and skipped {skipped} that an earlier import had appended"
    if outdated := importing.outdated_count:
        text += f", and left out {outdated} whose keys were written since the restore"
    return text


async def _import_lines(importing: ImportRun, source: int, file: str, is_rows: bool) -> None:
    forms: list[str] = []
    numbers = count(1)
    found = read_lines(source, forms=forms, has_pauses=True, bytes_max=_EXPORTED_BYTES_MAX)
    async with aclosing(found) as lines:
        async for some in lines:
            for line, number in zip(map(bytes.strip, some), numbers, strict=False):
                if line:
                    await _import_line(importing, number, line, some, file, forms, is_rows)
            if not some:
                await importing.send()
        await importing.send(is_last=True)


async def _import_line(
    importing: ImportRun,
    number: int,
    line: bytes,
    text: list[bytes],
    file: str,
    forms: list[str],
    is_rows: bool,
) -> None:
    """Import one line. If it is not a record, raise click.ClickException that names the detected
    input format and a command that can read it.

    `text` holds the lines read together with this one, which help to detect the format.
    """
    is_first = not importing.has_begun
    try:
        await importing.add(line)
    except InvalidRecord as error:
        told = f"{'row' if is_rows else 'line'} {number} is not a record: "
        form = detect_format(line, is_first=is_first, text=b"\n".join(text))
        if form is None or isinstance(error, InvalidKcatMessage):
            raise click.ClickException(f"{told}{error}") from error
        if not form.command:
            raise click.ClickException(f"{told}{form.name}") from error
        if is_rows:  # programs would see the input as it was
            form = InputFormat(form.name, command="produce")
        programs = [_UNDOES[each] for each in forms if each in _UNDOES] if form.program else []
        programs += [form.program] if form.program else []
        command = suggested_command(file, programs, ("import", form.command))
        command += " --rows" if form.is_rows else ""
        command += " --encoding NAME" if form.needs_encoding else ""
        what = "its records" if form.command == "import" else "each value"
        if form.command == "produce" and form != PLAIN_TEXT:
            what += ", without a key and with the current time unless you add --key-field NAME"
            what += " --time-field NAME"
        if form.program.startswith("jq"):
            what += " (jq replaces bytes that are not UTF-8, and may round numbers above 2^53)"
        told += f"{form.name}. To append {what}:\n  {command}"
        raise click.ClickException(told) from error
