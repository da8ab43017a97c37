"""The snapshot exchange: connects Raft's core with the sending and fetching of snapshots."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import Future

from cute_logger.storage.errors import DamagedBatch

from ...raft.messages import SnapshotData, SnapshotRead
from ...raft.snapshot_offers import SnapshotMark
from ..disk.work_context import WorkContext
from .catchup import Catchup, FetchProgress
from .removed_segments import RemovedSegments
from .source import SegmentSource, SnapshotSource
from .source_choice import SourceChooser
from .staging import Staging, is_fetching


class SnapshotExchange:
    def __init__(
        self,
        context: WorkContext,
        neighbours: SourceChooser,
        *,
        on_fetched: Callable[[], None],
        on_damaged: Callable[[], None],
        on_damaged_read: Callable[[int, DamagedBatch], None],
        room_bytes: Callable[[], float],
        shortages: Callable[[], Mapping[str, int]],
        give_up_indexes: Callable[[], Future[None]],
    ) -> None:
        """`on_fetched`: a snapshot is complete, so this node must reopen its folder.

        `on_damaged`: this node's own checkpoint cannot be read, so a new one is needed.
        `on_damaged_read`: bytes of a segment that another node requested are damaged here.
        `room_bytes`: how much a fetch may write to the disk now; runs on the streams thread.
        `shortages`: the `missing_bytes` that each responsive peer reports.
        `give_up_indexes`: starts to free the space of the secondary indexes.
        """
        files, folder = context.files, context.folder
        stream_files, jobs = context.stream_files, context.jobs
        self._core = context.core
        self._stream_files = stream_files
        self._shortages = shortages
        self._may_have_pieces = is_fetching(files, folder)
        self.is_serving = False
        """True while another node fetches the pinned snapshot, and has room for it."""
        self._post = context.core.gate.post
        self.segments = SegmentSource(files, folder, stream_files)
        self._source = SnapshotSource(
            files, folder, self.segments, jobs, on_damaged, on_damaged_read
        )
        self._catchup = Catchup(
            Staging(files, folder),
            stream_files,
            jobs,
            self._post,
            on_fetched,
            context.limits.catchup_bytes_per_s,
            neighbours,
            room_bytes,
            RemovedSegments(files, folder, stream_files, context.machine),
            give_up_indexes,
        )
        self._core.serve_from(stream_files.given_up.index)

    def pace(self, bytes_per_s: int) -> None:
        """Set the rate limit of snapshot fetches."""
        self._catchup.bytes_per_s = bytes_per_s

    @property
    def pinned_index(self) -> int | None:
        """Raft index of the snapshot that other nodes are fetching from here, or None."""
        return self._source.pinned.index if self._source.pinned is not None else None

    @property
    def is_pinning(self) -> bool:
        """True while the checkpoint of a new snapshot is being read."""
        return self._source.is_pinning

    @property
    def fetching_index(self) -> int | None:
        """Raft index of the snapshot being fetched; None if none is."""
        return self._catchup.index

    @property
    def fetched_bytes(self) -> int:
        """Bytes of snapshots that this node has fetched since it opened its folder."""
        return self._catchup.fetched_bytes

    @property
    def progress(self) -> FetchProgress | None:
        """The progress of the fetch; None if there is none, or it is not planned yet."""
        return self._catchup.progress

    @property
    def missing_bytes(self) -> int:
        """Disk space that this node lacks for the snapshot that it needs."""
        return self._catchup.missing_bytes

    @property
    def lacks_segments(self) -> bool:
        """True until this node has applied the removal of all segments that it has given up."""
        return self._core.applied_index() < self._stream_files.given_up.index

    def poll(self) -> None:
        """Pin a snapshot for the core to offer, and act on an offer that it has received."""
        self._poll_source()
        self._poll_catchup()

    def _poll_source(self) -> None:
        core, source = self._core, self._source
        if core.snapshots.take_request():
            source.pin()
        followers_lack_space = self._followers_lack_space()
        source.poll(followers_lack_space=followers_lack_space)
        if source.pinned is not None and core.all_caught_up():
            source.release()
        self.is_serving = source.is_being_read and not followers_lack_space
        pinned = source.pinned
        if pinned is None:
            core.snapshots.withdraw()
        else:
            core.snapshots.offer(SnapshotMark(pinned.index, pinned.term, pinned.size))

    def _followers_lack_space(self) -> bool:
        """Return whether followers need the pinned snapshot, and it fits none of them."""
        index = self.pinned_index
        if index is None:
            return False
        shortages = [
            missing_bytes
            for peer, missing_bytes in self._shortages().items()
            if (acked := self._core.match_index(peer)) is not None and acked < index
        ]
        return bool(shortages) and all(shortages)

    def _poll_catchup(self) -> None:
        core, catchup = self._core, self._catchup
        core.serve_from(self._stream_files.given_up.index)
        offered = core.snapshots.take_received()
        if offered is not None:
            self._may_have_pieces = True
            catchup.on_offer(*offered)
        is_overtaken = catchup.index is not None and core.commit_index() >= catchup.index
        if is_overtaken or self._are_pieces_in_the_way():
            self._may_have_pieces = False
            catchup.cancel()

    def _are_pieces_in_the_way(self) -> bool:
        """Return whether this node needs no snapshot, and its log needs the pieces' space."""
        if not self._may_have_pieces:
            return False
        if not (self._core.snapshots.is_log_sufficient or self._core.is_leader):
            return False
        return self._core.disk_is_short or self.missing_bytes > 0

    def release(self) -> None:
        """Give up the pinned snapshot; followers continue with a newer one."""
        self._source.release()

    def on_read(self, peer: str, request: SnapshotRead) -> None:
        def callback(data: bytes | None) -> None:
            if self._source.pinned is None:
                self._core.snapshots.withdraw()  # or it would be offered until the next poll
            self._post(peer, SnapshotData(request.request, data))

        self._source.serve(peer, request, callback)

    def on_data(self, peer: str, message: SnapshotData) -> None:
        if message.data is None:
            # An earlier offer may be of the snapshot that is gone.
            self._core.snapshots.discard_received(peer)
        self._catchup.on_data(peer, message)
