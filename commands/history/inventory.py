"""The ranges, gaps and damage at a location. Every function blocks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from ..backup.location import read_ahead
from .catalog import Catalog, Commit, DataFile, HistoryError, MissingFile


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
    """Number of files that have expired, or are missing and old enough for that."""
    problems: list[str] = field(default_factory=list)

    def count(self, file: DataFile) -> None:
        low, high = file.min_timestamp, file.max_timestamp
        self.min_timestamp = low if self.min_timestamp is None else min(low, self.min_timestamp)
        self.max_timestamp = high if self.max_timestamp is None else max(high, self.max_timestamp)
        self.records += file.records
        self.files += 1
        self.bytes += file.size


class Break(NamedTuple):
    """A place where commits are missing or damaged, or do not continue each other."""

    reason: str
    successor: Commit | None

    def is_before(self, ms: int) -> bool:
        """Return whether all that is missing here was appended before that time."""
        return self.successor is not None and self.successor.copied_at < ms


class Chain(NamedTuple):
    commits: list[Commit]
    """The readable commits, ascending."""
    breaks: list[Break]
    """The breaks that are too recent to have expired."""


def read_chain(catalog: Catalog) -> Chain:
    """Read a partition's commits. Raises HistoryError if the newest is damaged."""
    noted, numbers, head = catalog.marker().number, catalog.commit_numbers(), catalog.head()
    damages = dict[int, str]()

    def read(number: int) -> Commit | None:
        try:
            return head if head and head.number == number else catalog.commit(number)
        except HistoryError as error:
            damages[number] = str(error)
            return None

    def describe(number: int) -> str:
        return damages.get(number, f"commit {number} of {catalog.name} is missing from _history/")

    listed = max(numbers, default=0)
    numbers += range(listed + 1, head.number + 1 if head else 0)
    commits, breaks = [*filter(None, read_ahead(read, numbers, lambda _: 0))], []
    number = generation = end = 0
    for commit in commits:
        if commit.number > number + 1:
            breaks.append(Break(describe(number + 1), commit))
        elif commit.start > end or (commit.start < end and commit.generation <= generation):
            reason = f"starts at offset {commit.start}, expected {end}"
            breaks.append(Break(f"commit {commit.number} of {catalog.name} {reason}", commit))
        number, generation, end = commit.number, commit.generation, commit.end
    if max(noted, listed) > number:
        hint = f" (if you deleted its history, also delete {catalog.marker_path})" * (not commits)
        breaks.append(Break(describe(number + 1) + hint, None))
    before = max((each.before for each in catalog.expiries()), default=0) if breaks else 0
    return Chain(commits, [each for each in breaks if not each.is_before(before)])


def describe_generations(
    catalog: Catalog, expired_before: int = 0, progress: Callable[[int, int], None] | None = None
) -> list[Generation]:
    """Describe a partition. With `progress`, also read every file and compare its checksum."""
    # A copy may be running: a file is committed, then staged until it is published.
    unknown = set(catalog.data_files())
    commits, breaks = read_chain(catalog)
    staged, sizes, expiries = catalog.staged_files(), catalog.data_files(), catalog.expiries()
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
                generation.problems += _verify_file(
                    catalog, commit, file, sizes[file.name], progress
                )
            elif catalog.staged_path(commit, position) in staged:
                generation.problems.append(f"{file.name} is not published yet: run the copy again")
            elif min(commit.copied_at, commit.aging_from(file)) < expired_before or any(
                each.covers(commit, file) for each in expiries
            ):
                generation.expired += 1
            else:
                generation.problems.append(f"{file.name} is missing")
    last = found[max(found)] if found else Generation(catalog.stream, catalog.partition, 1, 0)
    last.problems += [each.reason for each in breaks if not each.is_before(expired_before)]
    last.problems += [f"{name} belongs to no commit" for name in sorted(unknown)]
    return [*found.values()] or [last]


def _verify_file(
    catalog: Catalog,
    commit: Commit,
    file: DataFile,
    size: int,
    progress: Callable[[int, int], None] | None,
) -> list[str]:
    if size != file.size:
        return [f"{file.name} is damaged: expected {file.size} bytes, got {size}"]
    if progress is not None:
        try:
            catalog.download(file).close()
        except HistoryError as error:
            is_expired = isinstance(error, MissingFile) and catalog.is_expired(commit, file)
            return [] if is_expired else [str(error)]
        progress(file.records, file.size)
    return []
