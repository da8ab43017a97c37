"""Removing the files that have only old records. Every function blocks."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date, timedelta

from ..backup.location import read_ahead
from .catalog import Catalog, DataFile, Expiry, HistoryError, MissingFile
from .inventory import read_chain
from .parquet import newest_timestamp


@dataclass
class ExpiryResult:
    """The result of one run for one partition."""

    stream: str
    records: int = 0
    files: int = 0
    bytes: int = 0
    missing: int = 0
    """Number of old files that were gone already, and count as expired from now on."""
    kept: int = 0
    """Number of files that have old records, and stay because they also have younger ones."""
    misdated: int = 0
    """Number of files that seem old only because their timestamps are in seconds, and stay."""
    errors: list[str] = field(default_factory=list)


def expire(catalog: Catalog, before: int, done: ExpiryResult, *, is_dry_run: bool) -> None:
    """Remove the files whose records are all from before `before`, and count them in `done`.

    The age of a file with timestamps in seconds counts from its copy.

    The expiry is recorded first, so a run may be killed at any step. Commits stay, and so do files
    without a readable commit. Raises StorageError, OSError.
    """
    chain = read_chain(catalog)
    if not is_dry_run:
        catalog.publish()
    present, earlier = catalog.data_files(), catalog.expiries()
    done.errors += [each.reason for each in chain.breaks if not each.is_before(before)]
    old = []
    for commit in chain.commits:
        for file in commit.files:
            if file.max_timestamp >= before:
                done.kept += file.min_timestamp < before and file.name in present
            elif commit.aging_from(file) >= before:
                done.misdated += file.name in present
            elif file.name not in present:
                done.missing += not any(each.covers(commit, file) for each in earlier)
            else:
                _check_age(catalog, file, before)
                old.append(file)
    if not is_dry_run and (old or done.missing or len(chain.breaks) > len(done.errors)):
        catalog.record_expiry(Expiry(chain.commits[-1].number, before))
        list(read_ahead(catalog.location.remove, (file.name for file in old), lambda _: 0))
        for folder in {file.name.rpartition("/")[0] for file in old}:
            catalog.location.remove_empty_folders(folder)
    done.files = len(old)
    done.records, done.bytes = sum(file.records for file in old), sum(file.size for file in old)


def _check_age(catalog: Catalog, file: DataFile, before: int) -> None:
    """Raise HistoryError unless the file's folder or its records confirm what its commit says."""
    day = file.name.partition("/date=")[2][:10]
    if "1970-01-01" < day < str(date(1970, 1, 1) + timedelta(milliseconds=before)):
        return
    with suppress(MissingFile), catalog.download(file) as content:  # another run may be faster
        if newest_timestamp(content) >= before:
            raise HistoryError(f"the commit of {file.name} is damaged: the file has newer records")
