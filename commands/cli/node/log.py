"""`cute log`: inspect and verify a stopped node's files."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import click
from msgspec.structs import astuple

from ....client.record import Record
from ....common.headers import from_stored
from ....replication.engine.recovery.fenced_folder import check_not_diverged, fence_of
from ....replication.streams.inspection.dump import Dump, Row, Selection, UnknownName
from ....replication.streams.inspection.export import Export, ExportedRecord
from ....replication.streams.inspection.verification import Verification
from ....storage.errors import FolderLocked, StorageError
from ....storage.inspection.findings import Finding
from ....storage.inspection.stopped_folder import StoppedFolder
from ..reading.read import FORMATS
from ..shared.connect import json_option
from ..shared.option_types import LocalPath
from ..shared.output import byte_progress, print_json, report_file

FINDINGS_LISTED = 100
"""Most findings listed in JSON; further ones are only counted."""

_folder_argument = click.argument(
    "path", metavar="DIR", type=LocalPath(exists=True, file_okay=False)
)


@click.group(epilog="Example: cute log verify cute-data/n1/data")
def log() -> None:
    """Inspect the data folder of a stopped node, without changing it."""


@log.command(
    epilog="Examples: cute log dump cute-data/n1/data --wal --from 100        "
    "cute log dump cute-data/n1/data --stream orders --json"
)
@_folder_argument
@click.option("--wal", is_flag=True, help="Only the write-ahead log's frames.")
@click.option(
    "streams", "--stream", metavar="NAME", multiple=True, help="Only this stream's batches."
)
@click.option("--checkpoint", is_flag=True, help="Only the checkpoint's sections.")
@click.option(
    "start",
    "--from",
    type=click.IntRange(0),
    default=0,
    help="With --wal the first Raft index, with --stream the first offset.",
)
@click.option("end", "--to", type=click.IntRange(0), help="Where to stop, exclusive.")
@json_option
def dump(
    path: str,
    wal: bool,
    streams: tuple[str, ...],
    checkpoint: bool,
    start: int,
    end: int | None,
    as_json: bool,
) -> None:
    """Print the contents of the stopped node's files in DIR.

    Lists frames, batches and sections in file order; with --json, one object per line. Exit status
    1 if anything is damaged.
    """
    selection = Selection(wal, checkpoint, streams, start, end)
    if selection.is_range and wal == bool(streams):
        raise click.UsageError("--from and --to require either --wal or --stream")
    is_damaged = False
    with _open_folder(path) as folder:
        try:
            rows = Dump(folder, selection).rows()
        except UnknownName as error:
            raise click.ClickException(str(error)) from error
        for row in rows:
            is_damaged = is_damaged or row["kind"] == "damage"
            print(json.dumps(row, ensure_ascii=False) if as_json else _format_row(row))
    if is_damaged:
        sys.exit(1)


@log.command(epilog="Example: cute log export cute-data/n1/data --stream orders > orders.jsonl")
@_folder_argument
@click.option("--stream", metavar="NAME", required=True, help="The stream to print.")
@click.option(
    "--unshared", is_flag=True, help="On a fenced node: only records the new cluster lacks."
)
def export(path: str, stream: str, unshared: bool) -> None:
    """Print a stream from the stopped node's data folder DIR as JSON Lines.

    `cute import` accepts the output. It includes the last records, which may exist on no other
    node. A topic's partitions are merged in commit order, through a compressed file under $TMPDIR.
    """
    with _open_folder(path) as folder:
        exported = 0
        fence = fence_of(folder) if unshared else None
        if fence is not None:
            check_not_diverged(folder, fence)
        try:
            for record in Export(folder).records(stream, fence):
                exported += 1
                sys.stdout.buffer.write(exported_line(record))
        except UnknownName as error:
            raise click.ClickException(str(error)) from error
    sys.stdout.buffer.flush()
    report_file(exported)


def exported_line(exported: ExportedRecord) -> bytes:
    """Return a stored record as a line of `cute export`."""
    offset, timestamp, key, value, headers = astuple(exported.record)
    record = Record(
        value,
        key,
        from_stored(headers),
        timestamp,
        offset,
        stream=exported.partition,
        index=exported.raft_index,
    )
    return FORMATS["json"]([record])


@log.command(epilog="Example: cute log verify cute-data/n1/data")
@_folder_argument
@json_option
def verify(path: str, as_json: bool) -> None:
    """Verify all checksums in the stopped node's files in DIR.

    Exit status 1 if anything is damaged. The normal effects of a crash, such as a torn write at the
    end of the write-ahead log, are reported but do not count as damage.
    """
    started = time.monotonic()
    damages: list[Finding] = []
    remarks: list[Finding] = []
    with _open_folder(path) as folder, byte_progress("verifying") as bar:
        verification = Verification(folder, bar.advance)
        bar.begin(verification.bytes_total)
        for finding in verification.run():
            (damages if finding.is_damage else remarks).append(finding)
            if not as_json:
                kind = "damage" if finding.is_damage else "remark"
                bar.print(f"{kind}\t{finding.path}\t{finding.place}\t{finding.reason}")
    _print_summary(verification, damages, remarks, time.monotonic() - started, as_json=as_json)
    if damages:
        sys.exit(1)


@contextmanager
def _open_folder(path: str) -> Iterator[StoppedFolder]:
    try:
        with StoppedFolder.open(path) as folder:
            yield folder
    except FolderLocked as error:
        raise click.ClickException(f"{path} is in use: stop the node first") from error
    except StorageError as error:
        raise click.ClickException(str(error)) from error


def _format_row(row: Row) -> str:
    """Format a row as one line: file, position and kind, then the other fields."""
    rest = {name: value for name, value in row.items() if name not in ("file", "position", "kind")}
    words = [f"{name}={_compact_json(value)}" for name, value in rest.items() if value is not None]
    return "\t".join((row["file"], str(row["position"]), row["kind"], " ".join(words)))


def _compact_json(value: object) -> str:
    if isinstance(value, str):
        is_word = value.isprintable() and " " not in value
        return value if value and is_word else json.dumps(value, ensure_ascii=False)
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _print_summary(
    verification: Verification,
    damages: list[Finding],
    remarks: list[Finding],
    seconds: float,
    *,
    as_json: bool,
) -> None:
    tally = verification.tally
    megabytes_per_s = round(tally.bytes / 1e6 / max(seconds, 1e-6), 1)
    if as_json:
        print_json(
            {
                "damaged": bool(damages),
                "damage_count": len(damages),
                "damages": [_finding_fields(each) for each in damages[:FINDINGS_LISTED]],
                "remarks": [_finding_fields(each) for each in remarks[:FINDINGS_LISTED]],
                "bytes": tally.bytes,
                "frames": tally.frames,
                "streams": tally.streams,
                "batches": tally.batches,
                "records": tally.records,
                "megabytes_per_s": megabytes_per_s,
            }
        )
        return
    print(
        f"{tally.frames} frames, {tally.streams} streams, {tally.batches} batches, "
        f"{tally.records} records: {tally.bytes / 1e6:.1f} MB, {megabytes_per_s} MB/s"
    )
    if damages:
        first = damages[0]
        print(f"{len(damages)} damaged; the first: {first.path}, {first.place}: {first.reason}")
    else:
        print("sound")


def _finding_fields(finding: Finding) -> dict[str, object]:
    return {
        "file": finding.path,
        "position": finding.position,
        "offset": finding.offset,
        "index": finding.index,
        "reason": finding.reason,
    }
