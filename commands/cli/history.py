"""`cute history`: copies of streams as Parquet files in a folder or object storage."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import asdict
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import click

from cute_logger.common.moments import moment_text
from cute_logger.common.patterns import Patterns
from cute_logger.common.units import approx_size, count_text

from ..backup.location import parse_location
from ..history.catalog import COMMITS, Catalog, HistoryError, catalogs_in
from .shared.connect import async_command, connected_client, json_option, server_option
from .shared.option_types import removal_age_ms, span_ms
from .shared.output import Counter, Size, Timestamp, print_json, print_table, progress
from .shared.storage_errors import report_errors

if TYPE_CHECKING:
    from ..history.expiring import ExpiryResult
    from ..history.source import Source

_NOT_SHOWN = ("overflow", "began_at", "has_seconds")


def require_extra() -> None:
    """Raise click.ClickException unless pyarrow is installed."""
    if find_spec("pyarrow") is None:
        raise click.ClickException(
            "history needs pyarrow: run `pip install pyarrow`, or install the extra [parquet]"
        )


def _warn(text: str) -> None:
    click.echo(f"cute: {text}", err=True)


@click.group(epilog="Example: cute history copy 'logs-*' s3://bucket/history")
def history() -> None:
    """Copy streams to Parquet files in a folder or object storage (s3://…).

    DuckDB, Polars and Spark read the files; `cute import` replays them.
    """


@history.command(epilog="Example: cute history copy 'logs-*' /mnt/history --trim-older-than 7d")
@click.argument("pattern")
@click.argument("location")
@click.option(
    "age_ms",
    "--trim-older-than",
    metavar="AGE",
    callback=span_ms,
    help="Afterwards, trim records of this age, such as 7d, once their copies are read back and"
    " compared. Keeps what other groups need. Requires the role admin.",
)
@click.option(
    "may_diverge",
    "--new-generation",
    is_flag=True,
    help="If a stream was recreated or has lost records that were copied, continue as a new"
    " generation, from the first record that differs.",
)
@click.option(
    "--group",
    metavar="NAME",
    help="The group that shows the copy's lag. Default: history- and a hash of LOCATION.",
)
@server_option
@json_option
@async_command
async def copy(
    pattern: str,
    location: str,
    age_ms: int | None,
    may_diverge: bool,
    group: str | None,
    server: str | None,
    as_json: bool,
) -> None:
    """Copy the records that LOCATION lacks of the streams that match PATTERN, and exit.

    Each record is copied exactly once, even if runs are killed or overlap. The exit code is 1 if a
    stream could not be copied or trimmed, or lost records since the last run; the other streams are
    copied all the same.
    """
    require_extra()
    from ..history.continuity import group_name
    from ..history.copying import prepare_sources

    results = []
    with report_errors():
        target = parse_location(location)
        group = group or group_name(target)
        async with connected_client(server) as client:
            sources = await prepare_sources(client, pattern, target, group)
            # Each partition is a source.
            with progress("copied") as count_more:
                for source in sources:
                    results.append(await _copy_partition(source, age_ms, may_diverge, count_more))
                    if not as_json:
                        print(_format_copy_result(results[-1]), flush=True)
    if as_json:
        print_json({"location": target.url, "group": group, "streams": results})
    errors = [f"{each['stream']}: {error}" for each in results for error in each["errors"]]
    for part in pattern.split(","):
        if not any(Patterns(part).match(source.name) for source in sources):
            errors.append(f"no stream that you may read matches {part}")  # noqa: PERF401
    if errors:
        raise click.ClickException("\n".join(errors))


async def _copy_partition(
    source: Source, age_ms: int | None, may_diverge: bool, count_more: Counter
) -> dict[str, Any]:
    """Copy and trim one partition; return the result as `--json` shows it."""
    from cute_logger.client import Forbidden, UnknownStream

    from ..history import copying, trimming

    done, errors, trim, failed = copying.CopyResult(source.name), [], {}, "not copied"
    try:
        head = await copying.copy(source, done, count_more, may_diverge=may_diverge)
        if age_ms is not None:
            failed = "not trimmed"
            records, kept, expired = await trimming.trim(source, head, age_ms)
            trim = {"trimmed": records, "kept": kept and kept._asdict()}
            if expired:
                count = count_text(expired, "record")
                _warn(f"{source.name}: trimmed {count} without a copy, since that has expired")
    except copying.Diverged as error:
        errors.append(
            f"{error}. If it was restored or recreated, continue with --new-generation. If only the"
            " location has moved, pass its earlier group as --group"
        )
    except (HistoryError, Forbidden) as error:
        errors.append(f"{failed}: {error}")
    except UnknownStream:
        errors.append(f"{failed}: it was deleted meanwhile")
    if done.overflow:
        _warn(
            f"{done.overflow[0]} has records of later days, because their timestamps are"
            " scattered. Do not delete that folder by its date: use `cute history expire`"
        )
    if done.has_seconds:
        _warn(
            f"{source.name} has timestamps that look like seconds instead of milliseconds: trims"
            " and reads by time take those records to be from 1970"
        )
    # What was removed before a generation's first copy is reported, but is no failure of this run.
    errors += [_gap_text(gap) for gap in done.gaps if gap[0] != done.began_at]
    shown = {name: value for name, value in asdict(done).items() if name not in _NOT_SHOWN}
    return shown | trim | {"errors": errors}


def _gap_text(gap: tuple[int, int]) -> str:
    return f"gap: offsets {gap[0]} to {gap[1] - 1} were removed before they were copied"


def _format_copy_result(result: dict[str, Any]) -> str:
    parts = [f"copied {count_text(result['records'], 'record')}"]
    if result["files"]:
        parts[0] += f" to {count_text(result['files'], 'file')} of {approx_size(result['bytes'])}"
    if result["generation"] > 1:
        parts[0] += f" in generation {result['generation']}"
    parts += map(_gap_text, result["gaps"])
    if "trimmed" in result:
        parts.append(f"trimmed {count_text(result['trimmed'], 'record')}")
    if kept := result.get("kept"):
        parts.append(f"kept those from offset {kept['offset']}: {kept['reason']}")
    return f"{result['stream']}: {'; '.join(parts)}"


@history.command(epilog="Example: cute history expire /mnt/history 'logs-*' --older-than 365d")
@click.argument("location")
@click.argument("pattern")
@click.option(
    "age_ms",
    "--older-than",
    metavar="AGE",
    required=True,
    callback=removal_age_ms,
    help="Remove the files whose records all have timestamps of at least this age, such as 365d.",
)
@click.option("is_dry_run", "--dry-run", is_flag=True, help="Only show what would be removed.")
@json_option
def expire(location: str, pattern: str, age_ms: int, is_dry_run: bool, as_json: bool) -> None:
    """Remove old files at LOCATION, of the streams that match PATTERN. Needs no cluster.

    For all streams, including the system's, pass '*,_*'.

    The expiry is recorded, so that `verify`, trims and readers do not take it for a loss. The exit
    code is 1 if a stream's commits are missing or damaged; the other streams expire all the same.
    """
    require_extra()
    from ..history import expiring

    before, results = max(0, int(time.time() * 1000) - age_ms), []
    with report_errors():
        catalogs = _matching_catalogs(location, pattern)
        if not as_json:
            _warn(f"the cut-off date is {moment_text(before)}")
        for catalog in catalogs:
            results.append(done := expiring.ExpiryResult(catalog.name))
            try:
                expiring.expire(catalog, before, done, is_dry_run=is_dry_run)
            except HistoryError as error:
                done.errors.append(f"not expired: {error}")
            if not as_json:
                print(_format_expiry_result(done, is_dry_run), flush=True)
    if as_json:
        print_json({"before": before, "dry_run": is_dry_run, "streams": [*map(asdict, results)]})
    if errors := [f"{each.stream}: {error}" for each in results for error in each.errors]:
        raise click.ClickException("\n".join(errors))


def _format_expiry_result(done: ExpiryResult, is_dry_run: bool) -> str:
    text = f"{'would remove' if is_dry_run else 'removed'} {count_text(done.records, 'record')}"
    if done.files:
        text += f" in {count_text(done.files, 'file')} of {approx_size(done.bytes)}"
    if done.missing:
        text += f"; {count_text(done.missing, 'old file')} already gone"
    if done.kept:
        text += f"; kept {count_text(done.kept, 'file')} with both old and younger records"
    if done.misdated:
        text += f"; kept {count_text(done.misdated, 'recent file')} with timestamps in seconds"
    return f"{done.stream}: {text}"


def _matching_catalogs(url: str, pattern: str) -> list[Catalog]:
    location, patterns = parse_location(url), Patterns(pattern)
    catalogs = [each for each in catalogs_in(location, COMMITS) if patterns.match(each.name)]
    if not catalogs:
        raise HistoryError(f"{location.url} has no history of streams that match {pattern}")
    return catalogs


def _inventory_options(command: Callable[..., None]) -> Callable[..., None]:
    command = click.option(
        "expiry_ms",
        "--expire-after",
        metavar="AGE",
        callback=removal_age_ms,
        help="The age at which your lifecycle rule deletes files, such as 365d. Older files may be"
        " missing; none is deleted.",
    )(json_option(command))
    return click.argument("location")(click.argument("pattern", default="*,_*")(command))


@history.command(epilog="Example: cute history ls /mnt/history")
@_inventory_options
def ls(location: str, pattern: str, expiry_ms: int | None, as_json: bool) -> None:
    """List the ranges at LOCATION, with their gaps and missing files. Needs no cluster.

    Each generation of a partition has one row; `end` is exclusive.
    """
    for problem in _print_generations(location, pattern, expiry_ms, as_json, None):
        _warn(problem)


@history.command(epilog="Example: cute history verify s3://bucket/history --expire-after 365d")
@_inventory_options
def verify(location: str, pattern: str, expiry_ms: int | None, as_json: bool) -> None:
    """Read every file at LOCATION, and compare it with its checksum. Needs no cluster.

    The exit code is 1 if a file or commit is damaged, lost or unknown. Gaps and expired files are
    listed, and do not fail. A location that was rolled back whole passes: only a copy notices that.
    """
    with progress("verified") as count_more:
        problems = _print_generations(location, pattern, expiry_ms, as_json, count_more)
    if problems:
        raise click.ClickException("\n".join(problems))


def _print_generations(
    url: str, pattern: str, expiry_ms: int | None, as_json: bool, count_more: Counter | None
) -> list[str]:
    """Print the generations at a location, and return its problems."""
    require_extra()
    from ..history.inventory import describe_generations

    expired_before = 0 if expiry_ms is None else int(time.time() * 1000) - expiry_ms
    found, problems = [], []
    with report_errors():
        for catalog in _matching_catalogs(url, pattern):
            try:
                found += describe_generations(catalog, expired_before, count_more)
            except HistoryError as error:
                problems.append(str(error))
    problems += [problem for each in found for problem in each.problems]
    if as_json:
        print_json({"generations": [*map(asdict, found)], "problems": problems})
        return problems
    columns = "stream partition generation start end records files size from to gaps expired"
    rows = [
        (
            *(each.stream, each.partition, each.generation, each.start, each.end),
            *(each.records, each.files, Size(each.bytes)),
            *(ms and Timestamp(ms) for ms in (each.min_timestamp, each.max_timestamp)),
            ",".join(f"{start}-{end - 1}" for start, end in each.gaps) or None,
            each.expired,
        )
        for each in found
    ]
    print_table(columns.split(), rows)
    return problems
