"""The comparison of stopped nodes' folders: which are ahead, or whether they have diverged.

In Raft, the longest log of the newest term has every committed entry that another log has. That no
longer holds after an unnoticed rollback of disks, so each folder's committed entries are looked up
in that log. Where either log has dropped them, the streams are compared instead.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import permutations

from cute_logger.storage.errors import StorageError
from cute_logger.storage.inspection.stopped_folder import StoppedFolder

from ....common.partitions import topic_of
from ...state.stream import Stream
from .export import Export
from .known_history import KnownHistory
from .survey import Survey, survey


@dataclass(frozen=True, slots=True)
class Divergence:
    """The folder `path` has committed entries that the folder `lacking` does not have."""

    path: str
    lacking: str
    streams: list[str]
    """The streams whose records are known to be among them."""


@dataclass(frozen=True, slots=True)
class Comparison:
    folders: list[Survey]
    ahead: list[str]
    """The paths of the folders with the most advanced log of a cluster that has not diverged."""
    diverged: list[Divergence]


def compare(folders: Sequence[StoppedFolder]) -> Comparison:
    """Compare the folders of each cluster. Blocks; raises StorageError, OSError."""
    done = Comparison([survey(folder) for folder in folders], [], [])
    clusters = defaultdict[str, list[tuple[StoppedFolder, Survey]]](list)
    for folder, found in zip(folders, done.folders, strict=True):
        if found.cluster_id is not None:
            clusters[found.cluster_id].append((folder, found))
    for members in clusters.values():
        reach = max(found.reach for _, found in members)
        best = [found.path for _, found in members if found.reach == reach]
        histories = [KnownHistory(*each) for each in members] if len(members) > 1 else []
        if diverged := _divergences(histories, best):
            done.diverged.extend(diverged)
        else:
            done.ahead.extend(best)
    return done


def _divergences(histories: Sequence[KnownHistory], best: Sequence[str]) -> list[Divergence]:
    """Return what the `best` folders lack of the others, and then what those lack of them."""
    disk_ids = {each.folder.mark.disk_id for each in histories if each.folder.mark is not None}
    commits = {commit for each in histories for commit in each.commits(disk_ids)}
    committed = {each: each.committed_index(commits) for each in histories}
    found = {
        (own, other): _divergence(own, committed[own], other)
        for own, other in permutations(histories, 2)
        if other.survey.path in best
    }
    for own, other in [pair for pair, divergence in found.items() if divergence is not None]:
        if (other, own) not in found:
            found[other, own] = _divergence(other, committed[other], own)
    return [each for each in found.values() if each is not None]


def _divergence(own: KnownHistory, committed: int, other: KnownHistory) -> Divergence | None:
    """Return what `other` is known to lack of the entries of `own` up to `committed`."""
    shared = {at for at in own.entries.keys() & other.entries.keys() if at <= committed}
    differs = (
        committed > other.survey.last_index
        or other.term_at(committed) not in (None, own.term_at(committed))
        or any(own.entries[at] != other.entries[at] for at in shared)
    )
    if committed in shared and not differs:
        return None
    names = _unshared_partitions(Export(own.folder, until=committed), Export(other.folder))
    streams = sorted(set(map(topic_of, names)))
    return Divergence(own.survey.path, other.survey.path, streams) if differs or streams else None


def _unshared_partitions(own: Export, other: Export) -> Iterator[str]:
    """Yield the partitions whose last append in `own` is known not to have happened in `other`."""
    by_id = {stream.id: stream for stream in other.machine.streams.values()}
    for stream in own.machine.streams.values():
        if not stream.next_offset:
            continue
        if (twin := by_id.get(stream.id)) is None:
            is_unshared = stream.id >= other.machine.next_stream_id  # else it was deleted there
        else:
            is_unshared = not _may_continue(own, stream, other, twin)
        if is_unshared:
            yield stream.name


def _may_continue(own: Export, stream: Stream, other: Export, twin: Stream) -> bool:
    """Return False if `twin`, with the same id, is known to lack the last record of `stream`."""
    if twin.name != stream.name or twin.next_offset < stream.next_offset:
        return False
    if twin.chain == stream.chain:
        return True
    offset = stream.next_offset - 1
    if _are_known_to_differ(_term_of(stream, offset), _term_of(twin, offset)):
        return False
    with suppress(StorageError):  # damage is no evidence, and `cute log verify` reports it
        if _are_known_to_differ(own.record_at(stream, offset), other.record_at(twin, offset)):
            return False
    return True


def _term_of(stream: Stream, offset: int) -> int | None:
    """Return the term in which a record was appended, even a removed one; None if unknown."""
    return max((each.term for each in stream.epochs.terms if each.offset <= offset), default=None)


def _are_known_to_differ(one: object, other: object) -> bool:
    return one is not None and other is not None and one != other
