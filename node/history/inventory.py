"""The ranges, gaps, damage and records at a location. Every function blocks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field

from cute_logger.client import Record

from ..backup.location import read_ahead
from .catalog import STAGED, Catalog, Commit, DataFile, HistoryError, MissingFile
from .parquet import read_published


@dataclass
class Generation:
    """One generation of a partition. The counts cover the files that are there."""

    stream: str
    partition: int
    generation: int
    start: int
    end: int = 0
    records: int = 0
    files: int = 0
    bytes: int = 0
    min_timestamp: int | None = None
    max_timestamp: int | None = None
    gaps: list[tuple[int, int]] = field(default_factory=list)
    expired: int = 0
    """Number of files that are missing, and old enough for that."""
    problems: list[str] = field(default_factory=list)

    def count(self, file: DataFile) -> None:
        low, high = file.min_timestamp, file.max_timestamp
        self.min_timestamp = low if self.min_timestamp is None else min(low, self.min_timestamp)
        self.max_timestamp = high if self.max_timestamp is None else max(high, self.max_timestamp)
        self.records += file.records
        self.files += 1
        self.bytes += file.size


def read_commits(catalog: Catalog) -> list[Commit]:
    """Return a partition's commits, ascending. Raises HistoryError if one between is missing."""
    head, numbers = catalog.head(), catalog.commit_numbers()
    if head is None:
        return []
    older = range(min([*numbers, head.number]), head.number)
    commits = [*filter(None, read_ahead(catalog.commit, older, lambda _: 0)), head]
    if missing := set(older) - {each.number for each in commits}:
        raise HistoryError(f"commit {min(missing)} of {catalog.name} is missing from _history/")
    return commits


def describe_generations(
    catalog: Catalog, expired_before: int = 0, progress: Callable[[int, int], None] | None = None
) -> list[Generation]:
    """Describe a partition. With `progress`, also read every file and compare its checksum."""
    # A copy may be running: a file is committed, then staged until it is published.
    unknown = set(catalog.data_files())
    commits = read_commits(catalog)
    staged, sizes = catalog.location.files(STAGED), catalog.data_files()
    found: dict[int, Generation] = {}
    for commit in commits:
        new = Generation(catalog.stream, catalog.partition, commit.generation, commit.start)
        generation = found.setdefault(commit.generation, new)
        generation.end = commit.end
        generation.gaps += commit.gaps
        for position, file in enumerate(commit.files):
            unknown.discard(file.name)
            if file.name in sizes:
                generation.count(file)
                generation.problems += _verify_file(catalog, file, sizes[file.name], progress)
            elif catalog.staged_path(commit, position) in staged:
                generation.problems.append(f"{file.name} is not published yet: run the copy again")
            elif min(commit.copied_at, file.max_timestamp) < expired_before:
                generation.expired += 1
            else:
                generation.problems.append(f"{file.name} is missing")
    last = found[max(found)] if found else Generation(catalog.stream, catalog.partition, 1, 0)
    last.problems += [f"{name} belongs to no commit" for name in sorted(unknown)]
    return [*found.values()] or [last]


def _verify_file(
    catalog: Catalog, file: DataFile, size: int, progress: Callable[[int, int], None] | None
) -> list[str]:
    if size != file.size:
        return [f"{file.name} is damaged: expected {file.size} bytes, got {size}"]
    if progress is not None:
        try:
            catalog.download(file).close()
        except HistoryError as error:
            return [str(error)]
        progress(file.records, file.size)
    return []


@dataclass(frozen=True)
class Selection:
    """The files of one commit that an import reads."""

    catalog: Catalog
    commit: Commit
    files: list[DataFile]

    def records(self) -> Iterator[list[Record]]:
        return read_published(self.catalog, self.files)


def select_files(
    catalog: Catalog,
    times: range,
    start: int,
    generations: Collection[int],
    *,
    skips_missing: bool,
    warn: Callable[[str], None],
) -> list[Selection]:
    """Return the files that may have records from offset `start` on with a timestamp in `times`.

    They are in the order of their offsets. `warn` is called for each gap and each skipped file.
    Raises HistoryError if the files are of several generations and `generations` names none. Unless
    `skips_missing`, raises MissingFile, and HistoryError for a file whose commit is missing.
    """
    unknown = set(catalog.data_files())  # see `describe_generations`
    found, commits, present = [], read_commits(catalog), catalog.data_files()
    for name in sorted(unknown - {file.name for commit in commits for file in commit.files}):
        if not skips_missing:
            raise HistoryError(f"{name} belongs to no commit: --skip-gaps imports the rest")
        warn(f"{name} belongs to no commit, and is skipped")
    for commit in commits:
        if commit.end <= start or (generations and commit.generation not in generations):
            continue
        files = [
            file
            for file in commit.files
            if file.max_timestamp >= times.start and file.min_timestamp < times.stop
        ]
        for name in (file.name for file in files if file.name not in present):
            if not skips_missing:
                raise MissingFile(f"{name} is missing")
            warn(f"{name} is missing, and is skipped")
        for low, high in commit.gaps:
            if high > start and (files or not commit.files):  # without files, its time is unknown
                warn(f"the history of {catalog.name} lacks offsets {low} to {high - 1}")
        if files := [file for file in files if file.name in present]:
            found.append(Selection(catalog, commit, files))
    if not generations and len(numbers := sorted({each.commit.generation for each in found})) > 1:
        choices = " ".join(f"--generation {number}" for number in numbers)
        raise HistoryError(f"{catalog.name} has several generations; choose among: {choices}")
    return found
