"""The files that an import reads. Every function blocks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from cute_logger.client.record import Record
from cute_logger.common.moments import ALL_TIMES
from cute_logger.common.units import count_text

from ..backup.catalog import time_text
from .catalog import Catalog, Commit, DataFile, HistoryError, MissingFile
from .inventory import read_chain
from .parquet import read_published


@dataclass(frozen=True)
class Wanted:
    """The records to import."""

    times: range
    start: int
    """The first offset."""
    generations: Collection[int]
    is_lost_only: bool
    """True for only those that the last restore lost; with `generations`, that any restore lost."""
    skips_missing: bool

    def includes(self, record: Record) -> bool:
        return record.timestamp in self.times and record.offset >= self.start

    def files_of(self, commit: Commit) -> list[DataFile]:
        first, end = self.times.start, self.times.stop
        files = commit.files if commit.end > self.start else ()
        return [file for file in files if file.max_timestamp >= first and file.min_timestamp < end]


@dataclass(frozen=True)
class Selection:
    """The files of one commit that an import reads."""

    catalog: Catalog
    commit: Commit
    files: list[DataFile]
    offsets: range

    def records(self) -> Iterator[list[Record]]:
        for records in read_published(self.catalog, self.files, self.offsets.start):
            yield [each for each in records if each.offset in self.offsets]


def select_files(
    catalogs: Sequence[Catalog], wanted: Wanted, warn: Callable[[str], None]
) -> list[Selection]:
    """Return the files of a stream that may have wanted records, by partition and offset.

    `warn` is called for whatever the import lacks. Raises HistoryError if the files are of several
    generations and none is chosen; unless `skips_missing`, also for a lost file or commit.
    """
    chains = {each: _checked_commits(each, wanted, warn) for each in catalogs}
    restores = [pair for commits in chains.values() for pair in _generation_changes(commits)]
    if wanted.is_lost_only and not restores:
        raise HistoryError(
            f"no lost records of {catalogs[0].stream} are known, since it has one generation. After"
            " a restore, create the stream if it is missing, and run `cute history copy` with"
            " --new-generation"
        )
    # A generation that began before the last lost record was copied follows an earlier restore.
    since = max((min(old.copied_at, new.copied_at) for old, new in restores), default=0)
    found, omitted = list[Selection](), set[int]()
    for catalog, commits in chains.items():
        if wanted.is_lost_only:
            parts = _lost_parts(catalog, commits, None if wanted.generations else since, warn)
        else:
            parts = [(each, range(each.start, each.end)) for each in commits]
        numbers = {commit.generation for commit, _ in parts if wanted.files_of(commit)}
        if wanted.generations:
            omitted |= numbers - {*wanted.generations}
            parts = [each for each in parts if each[0].generation in wanted.generations]
        chosen = [*_present_files(catalog, parts, wanted, warn)]
        numbers = {each.commit.generation for each in chosen}
        if len(numbers) > 1 and not (wanted.generations or wanted.is_lost_only):
            choices = _options_text(numbers)
            raise HistoryError(f"{catalog.name} has several generations; choose among: {choices}")
        found += chosen
    if omitted and found:
        warn(f"other generations have more of {catalogs[0].stream}: {_options_text(omitted)}")
    return found


def select_since_restore(
    catalog: Catalog, stream_id: str | None, lost: Sequence[Selection]
) -> tuple[int, list[Selection]]:
    """Return the offset from which a partition may have been written since `lost` were lost, and
    the files with its records from there on. `stream_id` is its current id.
    """
    commits = read_chain(catalog).commits
    if not commits:
        return 0, []
    if own := [each.commit.generation for each in lost if each.catalog.name == catalog.name]:
        oldest = min(own)
        later = [each for each in commits if each.generation > oldest]
    else:
        later = [each for each in commits if each.stream_id == stream_id]
    start = min((each.start for each in later), default=commits[-1].end)
    if commits[-1].stream_id != stream_id:
        return start, []
    parts = [
        (each, range(max(start, each.start), each.end))
        for each in catalog.generation_commits(commits[-1], start)
    ]
    wanted = Wanted(ALL_TIMES, start, (), is_lost_only=False, skips_missing=True)
    return start, [*_present_files(catalog, parts, wanted, lambda _: None)]


def _options_text(generations: Collection[int]) -> str:
    return " ".join(f"--generation {number}" for number in sorted(generations))


def _checked_commits(catalog: Catalog, wanted: Wanted, warn: Callable[[str], None]) -> list[Commit]:
    unknown = set(catalog.data_files())  # see `describe_generations`
    commits, breaks = read_chain(catalog)
    unknown -= {file.name for commit in commits for file in commit.files}
    problems = [f"{name} belongs to no commit" for name in sorted(unknown)]
    for each in breaks:
        after = each.successor
        is_earlier = after is not None and (
            (after.generation == 1 and after.start <= wanted.start)
            or any(file.min_timestamp < wanted.times.start for file in after.files)
        )
        if is_earlier or each.is_before(wanted.times.start):
            warn(each.reason)
        else:
            problems.append(each.reason)
    for problem in problems:
        if not wanted.skips_missing:
            raise HistoryError(f"{problem}: --skip-gaps imports the rest")
        warn(f"{problem}, and is skipped")
    if commits and commits[0].number > 1 and not breaks:
        warn(f"the history of {catalog.name} has expired below offset {commits[0].start}")
    return commits


def _generation_changes(commits: Sequence[Commit]) -> list[tuple[Commit, Commit]]:
    return [(old, new) for old, new in pairwise(commits) if old.generation != new.generation]


def _lost_parts(
    catalog: Catalog, commits: Sequence[Commit], since: int | None, warn: Callable[[str], None]
) -> list[tuple[Commit, range]]:
    """Return the offsets that later generations replace, in the order in which they were copied.

    With `since`, only the newest generation counts, and only if it began at that time or later.
    """
    ends = {each.number: each.end for each in commits}
    lost = []
    for old, new in _generation_changes(commits):
        is_newest = new.generation == commits[-1].generation
        is_wanted = since is None or (is_newest and new.copied_at >= since)
        for commit in (each for each in commits if each.number < new.number):
            offsets = range(max(commit.start, new.start), ends[commit.number])
            ends[commit.number] = min(offsets.start, offsets.stop)
            if offsets and is_wanted:
                lost.append((commit, offsets))
        if is_wanted and new.start < old.end:
            is_unsure = any(start == new.start for start, _ in new.gaps)
            warn(
                f"{catalog.name} lost offsets {new.start} to {old.end - 1} of generation"
                f" {old.generation} before {time_text(new.copied_at)}"
                + "; or fewer, since some were removed before they could be compared"
                * is_unsure
            )
    return sorted(lost, key=lambda each: (each[0].number, each[1].start))


def _present_files(
    catalog: Catalog,
    parts: Sequence[tuple[Commit, range]],
    wanted: Wanted,
    warn: Callable[[str], None],
) -> Iterator[Selection]:
    present, expiries, expired = catalog.data_files(), catalog.expiries(), 0
    for commit, offsets in parts:
        files = wanted.files_of(commit)
        for file in (file for file in files if file.name not in present):
            if any(each.covers(commit, file) for each in expiries):
                expired += file.records
            elif wanted.skips_missing:
                warn(f"{file.name} is missing, and is skipped")
            else:
                raise MissingFile(f"{file.name} is missing")
        for low, high in commit.gaps:
            # Without files, its time is unknown.
            if high > max(wanted.start, offsets.start) and (files or not commit.files):
                warn(f"the history of {catalog.name} lacks offsets {low} to {high - 1}")
        if files := [file for file in files if file.name in present]:
            yield Selection(catalog, commit, files, offsets)
    if expired:
        warn(f"the history of {catalog.name} lacks {count_text(expired, 'expired record')}")
