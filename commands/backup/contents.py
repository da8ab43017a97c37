"""Reading a backup's segments, with every check that a restore needs."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial

from cute_logger.replication.state.stream import Stream
from cute_logger.storage.segments.names import SegmentName

from .catalog import Backup, BadBackup, SegmentPiece, load_state, read_checked
from .chain import ChainLink, ChainVerifier
from .location import BackupLocation, read_ahead
from .progress import Progress
from .states import BackupState


def check(
    location: BackupLocation,
    backup: Backup,
    progress: Progress,
    known: dict[str, tuple[ChainLink, ChainLink]],
) -> None:
    """Read a whole backup as a restore would, except for the pieces in `known`.

    Raises BadBackup.
    """
    with closing(load_state(location, backup)) as state:
        deque(read_segments(location, backup, state, progress, known), maxlen=0)  # keeps no piece


def check_digests(
    location: BackupLocation, backup: Backup, progress: Progress, intact: set[str]
) -> None:
    """Check only the checksums of a backup's pieces, which works at any feature level.

    Pieces in `intact` are skipped, and the others are added to it. Raises BadBackup.
    """
    pieces = {name: SegmentPiece.parse(name) for name in backup.pieces if name not in intact}
    sizes = {name: piece.size if piece else 0 for name, piece in pieces.items()}
    progress.begin(sum(sizes.values()))
    data_of = read_ahead(partial(read_checked, location), sizes, sizes.__getitem__)
    for name, data in zip(sizes, data_of, strict=True):
        intact.add(name)
        progress.advance(len(data))


def read_segments(
    location: BackupLocation,
    backup: Backup,
    state: BackupState,
    progress: Progress,
    known: dict[str, tuple[ChainLink, ChainLink]],
    only: Stream | None = None,
) -> Iterator[tuple[int, SegmentName, bytes]]:
    """Yield the checked bytes of all segments, or of one stream's, in order. Raises BadBackup.

    Pieces in `known` are skipped; it has the links before and after each piece that was checked.
    """
    logs = state.logs if only is None else {only.id: state.logs[only.id]}
    pieces = defaultdict[tuple[int, SegmentName], list[tuple[SegmentPiece, str]]](list)
    for name in backup.pieces:
        piece = SegmentPiece.parse(name)
        if piece is None:
            raise BadBackup(f"{location.url}/{name} is not a valid backup file name")
        pieces[piece.stream, piece.segment].append((piece, name))
    segments = [
        (
            stream,
            name,
            _segment_pieces(sorted(pieces[stream, name]), size, f"stream {stream}, {name}"),
        )
        for stream, log in logs.items()
        for name, (_, size) in zip(log.names(), log.segments, strict=True)
    ]
    wanted = [name for _, _, names in segments for name in names if name not in known]
    sizes = {name: piece.size for each in pieces.values() for piece, name in each}
    progress.begin(sum(sizes[name] for name in wanted))
    data_of = read_ahead(partial(read_checked, location), wanted, sizes.__getitem__)
    chains = {
        stream: ChainVerifier.from_offset(log.segments[0][0])
        for stream, log in logs.items()
        if log.segments
    }
    for stream, segment, names in segments:
        chain = chains[stream]
        for name in names:
            if name in known:
                chain.skip(*known[name], name)
                continue
            before, data = chain.link, next(data_of)
            if chain.check_batches(data, name) != len(data):
                raise BadBackup(f"{location.url}/{name} ends in the middle of a batch")
            known[name] = (before, chain.link)
            progress.advance(len(data))
            yield stream, segment, data
            del data  # before more pieces are read
        seams = {each.base_offset: each for each in logs[stream].compacted}
        last = names[-1] if names else f"stream {stream}, {segment}"  # an empty one has no piece
        chain.end_segment(seams.get(segment.base_offset), last)
    for stream, chain in chains.items():
        if chain.link.next_offset != logs[stream].log_end_offset:
            raise BadBackup(f"stream {stream} does not end where the backup's state says")
    for each in state.machine.with_staging_streams() if only is None else [only]:
        if each.id in chains and chains[each.id].link.digest not in (None, each.chain):
            raise BadBackup(f"the stored records of {each.name} are from another history")


def _segment_pieces(pieces: Sequence[tuple[SegmentPiece, str]], size: int, what: str) -> list[str]:
    """Return the names of the pieces if they are a segment of `size` bytes. Raises BadBackup."""
    end = 0
    for piece, _ in pieces:
        if piece.start != end:
            break
        end = piece.end
    else:
        if end == size:
            return [name for _, name in pieces]
    raise BadBackup(f"{what}: missing data from byte {end} of {size}")
