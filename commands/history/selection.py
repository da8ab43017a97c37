"""The files that an import reads. Every function blocks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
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


def read_chains(
    catalogs: Sequence[Catalog], wanted: Wanted, warn: Callable[[str], None]
) -> dict[Catalog, list[Commit]]:
    """Return each partition's commits. Raises HistoryError as `select_files` does."""
    return {each: _checked_commits(each, wanted, warn) for each in catalogs}


def select_files(
    chains: Mapping[Catalog, Sequence[Commit]], wanted: Wanted, warn: Callable[[str], None]
) -> list[Selection]:
    """Return the files of a stream that may have wanted records, by partition and offset.

    `warn` is called for whatever the import lacks. Raises HistoryError if the files are of several
    generations and none is chosen; unless `skips_missing`, also for a lost file, a gap or a missed
    tombstone.
    """
    stream = next(iter(chains)).stream
    restores = [pair for commits in chains.values() for pair in generation_changes(commits)]
    if wanted.is_lost_only and not restores:
        raise HistoryError(
            f"no lost records of {stream} are known, since it has one generation. After"
            " a restore, create the stream if it is missing, and run `cute history copy` with"
            " --new-generation"
        )
    since = last_restore_time(restores)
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
        _check_complete(catalog, commits, parts, wanted, warn)
        found += chosen
    if omitted and found:
        warn(f"other generations have more of {stream}: {_options_text(omitted)}")
    return found


def select_current(catalog: Catalog, head: Commit, start: int) -> list[Selection]:
    """Return the present files with the newest generation's records from offset `start` on."""
    parts = [
        (each, range(max(start, each.start), each.end))
        for each in catalog.generation_commits(head, start)
    ]
    wanted = Wanted(ALL_TIMES, start, (), is_lost_only=False, skips_missing=True)
    return [*_present_files(catalog, parts, wanted, lambda _: None)]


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


def last_restore_time(restores: Sequence[tuple[Commit, Commit]]) -> int:
    """Return the time from which a new generation follows the last restore, in ms.

    One that began before the last lost record was copied follows an earlier restore.
    """
    return max((min(old.copied_at, new.copied_at) for old, new in restores), default=0)


def generation_changes(commits: Sequence[Commit]) -> list[tuple[Commit, Commit]]:
    return [(old, new) for old, new in pairwise(commits) if old.generation != new.generation]


def _lost_parts(
    catalog: Catalog, commits: Sequence[Commit], since: int | None, warn: Callable[[str], None]
) -> list[tuple[Commit, range]]:
    """Return the offsets that later generations replace, in the order in which they were copied.

    With `since`, only the newest generation counts, and only if it began at that time or later.
    """
    ends = {each.number: each.end for each in commits}
    lost = []
    for old, new in generation_changes(commits):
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


def _check_complete(
    catalog: Catalog,
    commits: Sequence[Commit],
    parts: Sequence[tuple[Commit, range]],
    wanted: Wanted,
    warn: Callable[[str], None],
) -> None:
    """Raise HistoryError if wanted records were removed before their copy, unless `skips_missing`.

    A gap at offset 0 is only reported: history begins after it.
    """
    predecessors = {new.number: old for old, new in pairwise(commits)}
    problems: dict[str, None] = {}
    for commit, offsets in parts:
        start = max(wanted.start, offsets.start)
        times = _possible_times(commit, predecessors.get(commit.number))
        if max(times.start, wanted.times.start) >= min(times.stop, wanted.times.stop):
            continue
        for low, high in commit.gaps:
            if max(low, start) < min(high, offsets.stop):
                gap = f"the history of {catalog.name} lacks offsets {low} to {high - 1}"
                if low:
                    problems[gap] = None
                else:
                    warn(gap)
        if commit.late_at == commit.start and commit.has_holes and start < offsets.stop:
            late = (
                f"the history of {catalog.name} may lack tombstones, so deleted keys may return:"
                f" its copy from offset {commit.late_at} on came later than delete.retention.ms"
            )
            problems[late] = None
    for problem in problems:
        if not wanted.skips_missing:
            raise HistoryError(f"{problem}. --skip-gaps imports the rest")
        warn(problem)


def _possible_times(commit: Commit, previous: Commit | None) -> range:
    """Return the timestamps of a commit's offsets, with those of the records that it lacks.

    Those are taken to lie between their neighbors, or else between the two copies.
    """
    times = [each for file in commit.files for each in (file.min_timestamp, file.max_timestamp)]
    if not commit.files or any(high == commit.end for _, high in commit.gaps):
        times.append(commit.copied_at)
    if previous is None or previous.generation != commit.generation:
        times.append(ALL_TIMES.start)
    else:
        times.append(max((f.max_timestamp for f in previous.files), default=previous.copied_at))
    return range(min(times), max(times) + 1)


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
        if files := [file for file in files if file.name in present]:
            yield Selection(catalog, commit, files, offsets)
    if expired:
        warn(f"the history of {catalog.name} lacks {count_text(expired, 'expired record')}")
