"""Staging: keeps the fetched parts of a snapshot, verifies them, and commits by one rename.

A node that is too far behind for the log gets another node's checkpoint and the segment bytes that
it lacks. Replicas are identical byte for byte, so it keeps what it already has.

    checkpoint.fetching                     the other node's checkpoint while the rest is fetched
    streams/<stream>/<base>-<start>.piece   bytes of that segment from position `start` on
    streams/<stream>/<base>-<generation>-<start>.piece        … of one that compaction made
    checkpoint.fetched                      the same checkpoint: everything verified and durable

The rename to `checkpoint.fetched` is the commit point: the next start installs the snapshot. The
remaining steps are repeated at the next start if the process dies in between: pieces are added to
their segments, then the checkpoint replaces this node's own. Only this process can undo the rename,
if it switched to another snapshot, or back to the log, during verification. The write-ahead log
ends before the new checkpoint, so it is reset. Nothing is moved between folders, because not every
file system makes that atomic across a power loss.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias, TypeVar

from cute_logger.storage.batches.batch import CHAIN_START
from cute_logger.storage.errors import Damaged, StorageError
from cute_logger.storage.filesystem import (
    FileSystem,
    file_size,
    read_around_bad_blocks,
    rewrite_file,
)
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.log.log import LogConfig, LogState
from cute_logger.storage.log.state import Compacted
from cute_logger.storage.segments.names import (
    STORE_SUFFIX,
    SegmentName,
    index_path,
    parse_stem,
    stem,
    store_path,
)
from cute_logger.storage.segments.offset_index import OffsetIndex
from cute_logger.storage.segments.store_pool import call_all

from ..disk.local_extent import LocalExtent, segment_sizes
from ..disk.stream_files import sync_threads
from .piece_scan import PieceScan

FETCHING = ".fetching"
FETCHED = ".fetched"
PIECE_SUFFIX = ".piece"
SMALL_PIECE_BYTES = 1 << 20
"""The size up to which pieces are installed concurrently, and get no offset index."""
STEP_FILES = 256
STEP_BYTES = 4 << 20
"""A step ends after `STEP_FILES` files or folders, or with the piece that reaches this size."""
_STEP_REMOVALS = 32
_COPY_BYTES = 1 << 20
_INDEX_INTERVAL_BYTES = LogConfig().index_interval_bytes

T = TypeVar("T")
DiskSteps: TypeAlias = Generator[None, None, T]
"""Blocking work that yields between its steps, so that other jobs of the thread can run."""


@dataclass(frozen=True, slots=True)
class Piece:
    """Bytes [start, end) of one segment that this node lacks."""

    stream_id: int
    base_offset: int
    start: int
    end: int
    generation: int = 0
    seam: Compacted | None = None
    """Chain digests at the end of a compacted segment; None if the segment is not compacted."""
    digest: bytes | None = None
    """Digest of the stream's newest batch, if this piece ends with that batch; else None."""

    @property
    def size(self) -> int:
        return self.end - self.start

    @property
    def name(self) -> str:
        return f"{stem(self.base_offset, self.generation)}-{self.start:020d}{PIECE_SUFFIX}"


class StepSize:
    """The work of the current step, in files or sections."""

    def __init__(self) -> None:
        self._bytes = 0

    def add(self, size: int) -> None:
        self._bytes += max(size, STEP_BYTES // STEP_FILES)

    def counted(self, sections: Iterable[bytes]) -> Iterator[bytes]:
        for section in sections:
            self.add(len(section))
            yield section

    def end_if_full(self) -> DiskSteps[None]:
        if self._bytes >= STEP_BYTES:
            self._bytes = 0
            yield


class BadSnapshot(StorageError):
    """The fetched bytes do not match the checkpoint, or do not continue this node's own."""


class _DamagedPieces(BadSnapshot):
    """Some pieces were invalid by themselves, as after a torn write. The others can be reused."""


class Staging:
    """The fetched parts of a snapshot. Everything blocks and runs on the streams thread.

    The node's own segments and checkpoint are not touched until the snapshot is installed, and
    `commit_steps` succeeds only once every piece is verified and durable.
    """

    def __init__(self, files: FileSystem, folder: DataFolder) -> None:
        self._files = files
        self._folder = folder
        self._fetching = checkpoint.path_in(folder.path) + FETCHING
        self._fetched = checkpoint.path_in(folder.path) + FETCHED
        self._sure: set[str] = set()
        """Paths of the piece files whose current contents this process has synced."""
        self._scans: dict[str, PieceScan] = {}
        """The verified part of each piece file, by path."""
        self.is_discarding = False
        """True while discarded pieces remain, which a fetch must not reuse."""

    def begin(self) -> None:
        """Remove any previously fetched checkpoint; segment pieces are kept for reuse."""
        if self._files.exists(self._fetched):
            # Its pieces are about to be reused for another snapshot, or discarded.
            self._files.remove(self._fetched)
            self._files.sync_folder(self._folder.path)
        if self._files.exists(self._fetching):
            self._files.remove(self._fetching)
        for path, scan in self._scans.items():
            self._suspend_scan(path, scan)

    def write_checkpoint(self, position: int, data: bytes) -> None:
        self._write(self._fetching, position, data)

    def checkpoint_sections(self) -> Iterator[bytes]:
        """Yield the fetched checkpoint's sections, one at a time. Raises BadSnapshot."""
        try:
            yield from checkpoint.parse_lazily(self._checkpoint_parts(), self._fetching)
        except (Damaged, FileNotFoundError) as error:
            raise BadSnapshot(str(error)) from error

    def _checkpoint_parts(self) -> Iterator[bytes]:
        """Yield the file's bytes. It is closed in between, since a fetch can end at any step."""
        for position in range(0, file_size(self._files, self._fetching), _COPY_BYTES):
            with closing(self._files.open(self._fetching)) as file:
                part = file.read_at(position, _COPY_BYTES)
            yield part

    def _path(self, piece: Piece) -> str:
        return f"{self._folder.stream_folder(piece.stream_id)}/{piece.name}"

    def staged_bytes(self, piece: Piece) -> int:
        """Return how many bytes of `piece` an earlier attempt has already fetched."""
        path = self._path(piece)
        if not self._files.exists(path):
            return 0
        with closing(self._files.open(path)) as file:
            return min(file.size(), piece.size)

    def make_room_steps(self, pieces: Sequence[Piece]) -> DiskSteps[None]:
        """Remove the pieces of earlier fetches, other than `pieces`, before the commit does."""
        yield from self._remove_others(pieces)

    def shorten_steps(self, size: int) -> DiskSteps[None]:
        """Free up to `size` bytes at the ends of pieces, which then have to be fetched again."""
        for path in (yield from self._list_pieces()):
            if size > 0 and self._files.exists(path):
                with closing(self._files.open(path)) as file:
                    cut_bytes = min(size, file.size())
                    file.truncate(file.size() - cut_bytes)
                    file.sync()
                size -= cut_bytes
                yield

    def unsynced_paths_steps(self) -> DiskSteps[list[str]]:
        """Return the paths of pieces left by an earlier process, which may not be durable.

        Call `make_durable` on each before appending to it.
        """
        paths = yield from self._list_pieces()
        return [path for path in paths if path not in self._sure]

    def _list_pieces(self) -> DiskSteps[list[str]]:
        paths: list[str] = []
        for count, folder in enumerate(_stream_folders(self._files, self._folder), 1):
            with suppress(FileNotFoundError):  # a deleted stream's, removed between two steps
                paths += _pieces_in(self._files, folder)
            if count % STEP_FILES == 0:
                yield
        return paths

    def make_durable(self, path: str, length: int) -> None:
        """Rewrite the last `length` bytes of a piece left by an earlier process, and sync it.

        The fsync of its last write may have failed, so that is written again. All before it was
        synced, or the process would have written no more.
        """
        if not self._files.exists(path):
            return  # it was discarded
        with closing(self._files.open(path)) as file:
            size = file.size()
            rewrite_file(file, max(0, size - length), size)
            file.sync()
        self._sure.add(path)

    def write_piece(self, piece: Piece, position: int, data: bytes) -> None:
        """Durably write bytes of the segment at `position`, which is relative to the segment.

        Each write is synced at once: a single sync of gigabytes at the end would delay every other
        fsync on the disk.
        """
        path = self._path(piece)
        self._files.make_folder(self._folder.stream_folder(piece.stream_id))
        self._write(path, position - piece.start, data, syncs=True)
        self._sure.add(path)
        scan = self._scan_up_to(piece, position - piece.start)
        scan.add(data)
        if position + len(data) == piece.end:
            self._suspend_scan(path, scan)

    def _scan_up_to(self, piece: Piece, size: int) -> PieceScan:
        """Return the scan of a piece's first `size` bytes, after reading those that it lacks."""
        path = self._path(piece)
        scan = self._scans.get(path)
        if scan is None or scan.reaches_beyond(size):
            scan = self._scans[path] = PieceScan()
        if scan.index is None and scan.verified_bytes < piece.size:
            scan.index = self._open_index(piece, scan.verified_bytes)
        if scan.error is None and scan.received_bytes < size:
            with closing(self._files.open(path)) as file:
                for position in range(scan.received_bytes, size, _COPY_BYTES):
                    length = min(_COPY_BYTES, size - position)
                    scan.add(read_around_bad_blocks(file.read_at, position, length))
        return scan

    def _open_index(self, piece: Piece, size: int) -> OffsetIndex | None:
        """Return the offset index of a piece's first `size` bytes; None if it needs none."""
        path = self._index_path(self._path(piece)) if piece.size > SMALL_PIECE_BYTES else None
        if path is None:
            return None
        return OffsetIndex.open(self._files, path, _INDEX_INTERVAL_BYTES, store_size=size)

    def _index_path(self, piece_path: str) -> str | None:
        """Return the path of a piece's offset index; None if that belongs to a local segment."""
        folder, _, name = piece_path.rpartition("/")
        segment, start = parse_piece_name(name)
        if start or self._files.exists(store_path(folder, *segment)):
            return None
        return index_path(folder, *segment)

    def _suspend_scan(self, path: str, scan: PieceScan) -> None:
        """Save a piece's offset index, and keep only the result of its scan in memory."""
        if scan.index is not None and self._files.exists(path) and self._index_path(path):
            scan.index.seal()
        scan.suspend()

    def write_pieces(self, writes: Sequence[Callable[[], None]]) -> None:
        """Make calls of `write_piece` for different pieces at once, so their fsyncs overlap."""
        call_all(writes, sync_threads(self._files))

    def _write(self, path: str, position: int, data: bytes, *, syncs: bool = False) -> None:
        with closing(self._files.open(path, create=not self._files.exists(path))) as file:
            file.write_at(position, [data])
            if syncs:
                file.sync()

    def discard_steps(self) -> DiskSteps[None]:
        """Discard everything fetched. If the caller stops early, another call does the rest."""
        self.is_discarding = True
        self.begin()
        yield from self.until_next_fetch(self._remove_all())

    def _remove_all(self) -> DiskSteps[None]:
        yield from self._remove_others([])
        self.is_discarding = False

    def until_next_fetch(self, removal: DiskSteps[None]) -> DiskSteps[None]:
        """Run the steps of `removal`, but none after a fetch has begun to write its checkpoint.

        From then on, that fetch relies on the pieces and folders that it finds.
        """
        for _ in removal:
            yield
            if self._files.exists(self._fetching) or self._files.exists(self._fetched):
                return

    def commit_steps(
        self, pieces: Sequence[Piece], local: Mapping[int, LocalExtent]
    ) -> DiskSteps[None]:
        """Verify every piece, make all of it durable, and let the next start install it.

        Only the last step commits. Raises OSError or BadSnapshot. Damaged pieces are removed
        then. If intact ones do not match, any may be wrong: the first of `discard_steps` is done.
        """
        try:
            yield from self._verify(pieces, local)
        except _DamagedPieces:
            raise
        except BadSnapshot:
            next(self.discard_steps(), None)  # after a yield, another offer could hide the error
            raise
        yield from self._remove_others(pieces)
        folders = [*map(self._folder.stream_folder, {piece.stream_id for piece in pieces})]
        for start in range(0, len(folders), STEP_FILES):
            if start:
                yield
            _sync_folders(self._files, folders[start : start + STEP_FILES])
        self._files.sync_folder(self._folder.streams_folder)
        with closing(self._files.open(self._fetching)) as file:
            file.sync()
        self._files.rename(self._fetching, self._fetched)
        self._files.sync_folder(self._folder.path)

    def _remove_others(self, pieces: Sequence[Piece]) -> DiskSteps[None]:
        """Remove piece files that are not in `pieces`, which would be installed unverified."""
        wanted = {self._path(piece) for piece in pieces}
        paths = yield from self._list_pieces()
        for count, path in enumerate((path for path in paths if path not in wanted), 1):
            if self._files.exists(path):  # a deleted stream's folder can go between two steps
                self._remove_piece(path)
            if count % _STEP_REMOVALS == 0:
                yield

    def _remove_piece(self, path: str) -> None:
        self._scans.pop(path, None)
        self._sure.discard(path)
        index = self._index_path(path)
        if index is not None and self._files.exists(index):
            self._files.remove(index)
        self._files.remove(path)
        self._files.sync_folder(path.rpartition("/")[0])

    def _verify(self, pieces: Sequence[Piece], local: Mapping[int, LocalExtent]) -> DiskSteps[None]:
        """Verify each stream's pieces in order: checksums, offsets, and the chain of digests."""
        yield from self._remove_damaged(pieces)
        stream_id, due = -1, -1
        chain: bytes | None = None
        step = StepSize()
        for piece in pieces:
            if piece.stream_id != stream_id or piece.start or piece.base_offset != due:
                stream_id = piece.stream_id
                chain, due = _expected_link(piece, local.get(stream_id))
            chain, due = self._verify_links(piece, chain, due)
            step.add(0)
            yield from step.end_if_full()

    def _remove_damaged(self, pieces: Sequence[Piece]) -> DiskSteps[None]:
        """Scan all pieces to their ends, and remove the damaged ones. Raises _DamagedPieces."""
        reason = None
        step = StepSize()
        for piece in pieces:
            if (damage := self._find_damage(piece)) is not None:
                reason = f"{self._path(piece)}: {damage}"
                self._remove_piece(self._path(piece))
            step.add(piece.size)
            yield from step.end_if_full()
        if reason is not None:
            raise _DamagedPieces(reason)

    def _find_damage(self, piece: Piece) -> str | None:
        """Return why a piece is not a chain of whole, valid batches; None if it is."""
        path = self._path(piece)
        assert path in self._sure, "the piece has not been prepared"
        with closing(self._files.open(path)) as file:
            if file.size() < piece.size:
                return f"expected {piece.size} bytes, got {file.size()}"
            if file.size() > piece.size:  # fetched for a later snapshot than this one
                file.truncate(piece.size)
                file.sync()
        scan = self._scan_up_to(piece, piece.size)
        self._suspend_scan(path, scan)
        if scan.verified_bytes != piece.size:
            return scan.error or "its last batch is incomplete"
        return None

    def _verify_links(self, piece: Piece, chain: bytes | None, due: int) -> tuple[bytes, int]:
        """Verify an intact piece's ends; return the chain digest and offset of the next batch."""
        path = self._path(piece)
        scan = self._scans[path]
        assert scan.first is not None
        assert scan.following is not None
        # A log that begins with a trim has no known digest before its first batch.
        if scan.first.offset != due or chain not in (None, scan.first.chain):
            raise BadSnapshot(f"{path}: batch {scan.first.offset} does not follow the previous one")
        chain, due = scan.following
        if piece.seam is None:
            if piece.digest not in (None, chain):
                raise BadSnapshot(f"{path}: its last batch does not match the stream's digest")
            return chain, due
        if chain != piece.seam.digest:
            raise BadSnapshot(f"{path}: does not match the digest of the compacted segment")
        return piece.seam.bridge, due


def plan_pieces(
    wanted: Mapping[int, LogState],
    local: Mapping[int, LocalExtent],
    digests: Mapping[int, bytes] | None = None,
) -> list[Piece]:
    """Return the pieces to fetch so that the streams' segments match `wanted`.

    Nothing is kept of a segment that only one of the two nodes has compacted. `digests` are those
    of the streams' newest batches: pieces of a divergent history have valid checksums, but do not
    chain to them.
    """
    pieces = []
    for stream_id, state in sorted(wanted.items()):
        here = segment_sizes(local[stream_id].state) if stream_id in local else {}
        newest = max(here, default=None)
        seams = {each.base_offset: each for each in state.compacted}
        sizes = segment_sizes(state)
        last = max((name for name, size in sizes.items() if size), default=None)
        for name, size in sizes.items():
            start = here.get(name, 0)
            if start > size or (start < size and name != newest):
                start = 0
            if start < size:
                base_offset, generation = name
                seam = seams.get(base_offset)
                digest = digests.get(stream_id) if digests and name == last else None
                pieces.append(Piece(stream_id, base_offset, start, size, generation, seam, digest))
    return pieces


def _expected_link(piece: Piece, local: LocalExtent | None) -> tuple[bytes | None, int]:
    """Return the chain digest and offset expected at the start of `piece`.

    This is for a piece that does not follow another piece. The digest is None if it is unknown.
    """
    if local is not None and piece.start:
        return local.newest, local.state.log_end_offset
    if local is not None and piece.base_offset in local.chains:
        return local.chains[piece.base_offset], piece.base_offset
    if local is not None and local.state.log_end_offset == piece.base_offset:
        return local.newest, piece.base_offset
    return CHAIN_START if piece.base_offset == 0 else None, piece.base_offset


def is_fetching(files: FileSystem, folder: DataFolder) -> bool:
    """Return whether there is an interrupted fetch, whose pieces can be reused."""
    return files.exists(checkpoint.path_in(folder.path) + FETCHING)


def stage_as_piece(files: FileSystem, folder: DataFolder, stream_id: int, path: str) -> None:
    """Move an uncompacted segment file into an empty data folder as an already fetched piece.

    The next snapshot verifies it like any piece, and fetches only the rest.
    """
    if not is_fetching(files, folder):
        files.open(checkpoint.path_in(folder.path) + FETCHING, create=True).close()
        files.sync_folder(folder.path)
    name = parse_stem(path.rpartition("/")[2].removesuffix(STORE_SUFFIX))
    assert name is not None
    target = folder.stream_folder(stream_id)
    files.make_folder(target)
    files.sync_folder(folder.streams_folder)
    files.rename(path, f"{target}/{Piece(stream_id, name.base_offset, 0, 0).name}")
    files.sync_folder(target)


def finish_install(files: FileSystem, folder: DataFolder) -> None:
    """Install a committed snapshot; call it before anything else is opened."""
    fetched = checkpoint.path_in(folder.path) + FETCHED
    if not files.exists(fetched):
        return
    _install_pieces(files, folder)
    # All streams' folders: an interrupted start may have installed pieces already.
    _sync_folders(files, _stream_folders(files, folder))
    files.rename(fetched, checkpoint.path_in(folder.path))
    files.sync_folder(folder.path)


def _install_pieces(files: FileSystem, folder: DataFolder) -> None:
    """Install large pieces one by one, and small ones concurrently, so that their fsyncs overlap.

    Each piece belongs to another segment, so their order does not matter.
    """
    small_installs = []
    for path in _pieces(files, folder):
        if file_size(files, path) <= SMALL_PIECE_BYTES:
            small_installs.append(partial(_install_piece, files, path))
        else:
            _install_piece(files, path)
    # The fetch has ensured space for only one copy. More may take half of what is free.
    copies_max = max(1, files.free_bytes(folder.streams_folder) // 2 // SMALL_PIECE_BYTES)
    call_all(small_installs, min(sync_threads(files), copies_max))


def _sync_folders(files: FileSystem, paths: Iterable[str]) -> None:
    call_all([partial(files.sync_folder, path) for path in paths], sync_threads(files))


def _stream_folders(files: FileSystem, folder: DataFolder) -> list[str]:
    names = filter(str.isdecimal, files.listdir(folder.streams_folder))
    return [f"{folder.streams_folder}/{name}" for name in names]


def _pieces(files: FileSystem, folder: DataFolder) -> Iterator[str]:
    for path in _stream_folders(files, folder):
        yield from _pieces_in(files, path)


def _pieces_in(files: FileSystem, path: str) -> list[str]:
    return [f"{path}/{name}" for name in files.listdir(path) if name.endswith(PIECE_SUFFIX)]


def parse_piece_name(name: str) -> tuple[SegmentName, int]:
    """Return the segment of the piece with this file name, and the piece's position in it."""
    segment, _, start = name.removesuffix(PIECE_SUFFIX).rpartition("-")
    parsed = parse_stem(segment)
    assert parsed is not None, f"a piece without a segment: {name}"
    return parsed, int(start)


def _install_piece(files: FileSystem, path: str) -> None:
    """Make a piece part of its segment; may be repeated after a crash."""
    stream_folder, _, name = path.rpartition("/")
    segment, start = parse_piece_name(name)
    target = store_path(stream_folder, *segment)
    if start == 0:
        files.rename(path, target)
    else:
        _append(files, path, target, start)
        files.remove(path)


def _append(files: FileSystem, piece: str, target: str, start: int) -> None:
    with closing(files.open(piece)) as source, closing(files.open(target)) as file:
        position = 0
        while data := source.read_at(position, _COPY_BYTES):
            file.write_at(start + position, [data])
            position += len(data)
        file.sync()
