"""Offline operations on a fenced node's folder: lift the fence, or move it to the new cluster."""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import chain

from ....common.partitions import topic_of
from ....storage.batches.batch import Batch
from ....storage.errors import CorruptBatch
from ....storage.filesystem import OS_FILES, FileSystem
from ....storage.folder.data_folder import ASIDE_SUFFIX, DataFolder, set_aside
from ....storage.folder.node_mark import Succession
from ....storage.inspection.stopped_folder import StoppedFolder
from ....storage.segments.names import STORE_SUFFIX, generation_of
from ....storage.segments.store import Store
from ...config import ReplicaConfig
from ...model.partitions import partitions_of
from ...streams.inspection.export import shared_until
from ...streams.inspection.known_history import KnownHistory
from ...streams.inspection.survey import survey
from ...streams.snapshots.staging import stage_as_piece
from .forced_recovery import NotConfirmed, apply_all, write_applied
from .startup import Recovered, open_folder

_CLUSTER_ID = re.compile(r"[0-9a-f]{32}")
_SCAN_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class RejoinResult:
    node: str
    cluster_id: str
    """Id of the cluster that the folder belongs to now."""
    kept_bytes: int
    """Bytes of segments that the node need not fetch."""
    discarded: dict[str, int]
    """Number of records that only the old cluster had, by stream."""


def fence_of(folder: StoppedFolder) -> Succession:
    """Return the record of the forced recovery that fenced this folder's node.

    Raises NotConfirmed if the node is not fenced.
    """
    fence, mark = _active_fence(folder), folder.mark
    if fence is None and mark is not None and mark.is_repairing and mark.cluster_id:
        raise NotConfirmed(
            f"{folder.path} is not fenced: it is already assigned to cluster {mark.cluster_id}, "
            "or is being repaired. Start the node"
        )
    if fence is None:
        raise NotConfirmed(
            f"{folder.path} is not fenced: if its cluster was replaced, let the node run until it "
            "has reached the new one"
        )
    return fence


def check_not_diverged(folder: StoppedFolder, fence: Succession) -> None:
    """Raise NotConfirmed if the folder's commits show that `fence.shares` is wrong about it.

    That is so if it takes a committed entry for shared, and the new cluster has another term there.
    Blocks; raises StorageError, OSError.
    """
    history = KnownHistory(folder, survey(folder))
    committed = history.committed_index({*history.commits(())})
    index = min(committed, fence.last_index)
    term = history.term_at(index) or history.term_at(committed) or 0
    if index and fence.shares(index, term) and fence.term_at(index) not in (None, term):
        raise NotConfirmed(
            f"{folder.path} has diverged from the new cluster, so it is unknown which of its"
            " acknowledged records that lacks. Save whole streams with `cute log export DIR"
            " --stream NAME`; see docs/runbooks/majority-gone.md#if-the-folders-have-diverged"
        )


def read_fence(path: str) -> Succession:
    """Open the data folder at `path` and return `fence_of` it.

    Raises NotConfirmed, StorageError, OSError.
    """
    with StoppedFolder.open(path) as folder:
        return fence_of(folder)


def _active_fence(folder: StoppedFolder) -> Succession | None:
    mark = folder.mark
    if mark is None or not isinstance(mark.fence, Succession):
        return None
    return mark.fence if mark.cluster_id in (None, mark.fence.old_cluster_id) else None


def overrule(path: str, cluster_id: str, *, files: FileSystem = OS_FILES) -> str:
    """Make the node permanently ignore fencing by cluster `cluster_id`; return the node's id.

    A node that was down and is not fenced yet will not be fenced by it. Blocks; raises
    NotConfirmed, StorageError, OSError.
    """
    with StoppedFolder.open(path, files) as stopped:
        fence, mark = _active_fence(stopped), stopped.mark
    if mark is None:
        raise NotConfirmed(f"{path} does not record which node it belongs to")
    if fence is not None and fence.new_cluster_id != cluster_id:
        raise NotConfirmed(f"{path} is fenced by {fence.new_cluster_id}, not by {cluster_id}")
    if not _CLUSTER_ID.fullmatch(cluster_id) or cluster_id == mark.cluster_id:
        raise NotConfirmed(f"{cluster_id} is not the id of another cluster")
    with DataFolder.open(path, mark.id, files) as folder:
        folder.overrule(cluster_id)
    return mark.id


def rejoin(
    path: str,
    *,
    discards: bool = False,
    save: Callable[[StoppedFolder, Mapping[str, int]], None] | None = None,
    files: FileSystem = OS_FILES,
) -> RejoinResult:
    """Move a fenced node's folder to the cluster that has replaced its own.

    The node restarts as an empty one with a new disk id; the batches that both clusters share are
    kept as an already fetched part of its first snapshot. After an interruption it fetches more.
    Blocks; raises StorageError, OSError, and NotConfirmed if only this folder has some records,
    unless it `discards` them. `save` is called with their counts by stream instead, and has to
    make a durable copy.
    """
    with StoppedFolder.open(path, files) as stopped:
        fence = fence_of(stopped)
        assert stopped.mark is not None
        node = stopped.mark.id
    with closing(open_folder(ReplicaConfig(node, path, ("", 0), {}), files)) as recovered:
        # The newest records are only in the log. A restart would truncate them from the segments.
        apply_all(recovered)
        write_applied(recovered)
        recovered.stream_files.sync()
        unshared = _count_unshared_records(recovered, fence, files)
    if save is not None or not discards:
        with StoppedFolder.open(path, files) as stopped:
            check_not_diverged(stopped, fence)
            if unshared and save is not None:
                save(stopped, unshared)
    if unshared and save is None and not discards:
        counts = ", ".join(_describe_counts(unshared, recovered.machine.streams))
        raise NotConfirmed(
            f"{path} has records that are missing from the new cluster: {counts}. Save them with "
            "--save FOLDER; or with `cute log export --unshared`, then pass --discard"
        )
    set_aside(path, node, files, cluster_id=fence.new_cluster_id)
    with DataFolder.open(path, node, files) as folder:
        aside, kept_bytes = folder.streams_folder + ASIDE_SUFFIX, 0
        for stream in filter(str.isdecimal, files.listdir(aside)):
            # Both clusters may have compacted since, producing different files with the same name.
            for segment in _segment_paths(files, f"{aside}/{stream}"):
                if not generation_of(segment) and (
                    size := _truncate_to_shared(files, segment, fence)
                ):
                    stage_as_piece(files, folder, int(stream), segment)
                    kept_bytes += size
    return RejoinResult(node, fence.new_cluster_id, kept_bytes, unshared)


def _count_unshared_records(
    recovered: Recovered, fence: Succession, files: FileSystem
) -> dict[str, int]:
    """Return the number of offsets that only the old cluster has, for each stream with any."""
    counts = {}
    for name, stream in sorted(recovered.machine.streams.items()):
        shared_end = recovered.stream_files.given_up.start_of(stream)
        for segment in reversed(_segment_paths(files, recovered.folder.stream_folder(stream.id))):
            ends = (shared_until(fence, stream, batch) for batch in _read_batches(files, segment))
            if end := max(ends, default=0):
                shared_end = max(shared_end, end)
                break
        if shared_end < stream.next_offset:
            counts[name] = stream.next_offset - shared_end
    return counts


def _describe_counts(counts: Mapping[str, int], streams: Container[str]) -> Iterator[str]:
    """Yield the count for each stream, summed over its partitions: one export covers them all."""
    for whole in sorted(set(map(topic_of, counts))):
        names = partitions_of(streams, whole)
        of = f" ({len(names)} partitions)" if len(names) > 1 else ""
        yield f"{sum(counts.get(name, 0) for name in names)} of {whole}{of}"


def _segment_paths(files: FileSystem, stream_folder: str) -> list[str]:
    """Return the paths of a stream's segments, oldest first."""
    names = files.listdir(stream_folder) if files.exists(stream_folder) else []
    return [f"{stream_folder}/{name}" for name in sorted(names) if name.endswith(STORE_SUFFIX)]


def _read_batches(files: FileSystem, segment: str) -> Iterator[Batch]:
    """Yield a segment's batches up to the first damaged one."""
    with closing(Store.open(files, segment, is_durable=True)) as store, suppress(CorruptBatch):
        yield from chain.from_iterable(store.scan(0, _SCAN_BYTES))


def _truncate_to_shared(files: FileSystem, segment: str, fence: Succession) -> int:
    """Truncate a segment after the intact batches that both clusters have; return its new size."""
    size = sum(
        each.size for each in _read_batches(files, segment) if fence.shares(each.index, each.term)
    )
    with closing(files.open(segment)) as file:
        file.truncate(size)
        file.sync()
    return size
