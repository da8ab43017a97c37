"""`cute backup follow`: the archiver, which copies committed Raft entries to the archive.

Nodes keep no extra log for it, since that could fill their disks. If none has the next entry any
more, the archiver reports the gap and continues from a newer backup.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NoReturn

from cute_logger.client import CuteError, Forbidden, NotReady, Refused, Unauthenticated
from cute_logger.client.api.backups import BackupCalls
from cute_logger.common.units import counted
from cute_logger.replication.model.raft_entries import RaftEntries
from cute_logger.replication.state.sections import meta_of
from cute_logger.storage.errors import StorageError
from cute_logger.storage.folder import checkpoint

from .archive import FORMAT, Archive, ArchivePiece, write_piece
from .catalog import Backup, BadBackup, load, read_checked, time_text
from .create import PIECE_BYTES, all_of, take
from .location import BackupLocation
from .progress import NO_PROGRESS

POLL_S = 0.25
RETRY_S = 1.0
CONTACT_S = 5.0
"""Time limit of the request that lists the members."""
READ_S = 3.0
"""Time limit of a read, so that one unresponsive node costs little. It doubles after a failure."""
READ_S_MAX = 48.0
REPORT_S = 60.0
"""Interval between reports to the cluster, and between repetitions of a warning."""
CURRENT_S = 30.0
"""Greatest lag at which the archive is reported as up to date."""
EXPIRY_S = 3600.0
_ENTRY_OVERHEAD = 256
"""Bytes of memory that an entry takes besides its payload."""


class Diverged(StorageError):
    """The cluster's log does not continue the archive."""


class Archiver:
    """Copies entries, reports to the cluster, and removes old pieces, in three independent tasks.

    It holds one open piece in memory, and stops reading while that is full and cannot be written.
    `reads` and `reports` are separate clients, because a report moves its client to the leader.
    `say` receives the messages for the operator.
    """

    def __init__(
        self,
        reads: BackupCalls,
        reports: BackupCalls,
        location: BackupLocation,
        *,
        every_s: float,
        keep_s: float,
        say: Callable[[str], None],
    ) -> None:
        self._reads = reads
        self._reports = reports
        self._location = location
        self._every_s = every_s
        self._keep_s = keep_s
        self._say = say
        self._writer = ThreadPoolExecutor(1)
        """One thread, so that the last write waits for a cancelled one."""
        self._piece: ArchivePiece | None = None
        self._piece_bytes = 0
        self._write_at = 0.0
        self._read_s = READ_S
        self._target: tuple[int, int, float] | None = None
        """A node's applied index that is not read yet, with its wall time and our monotonic one."""
        self._read_at = self._durable_at = float("-inf")
        """Monotonic times as of which everything is read, and is in the archive."""
        self._gap: tuple[int, int] | None = None
        """First and last index of the newest gap, until it is reported."""
        self._known_gap: tuple[str, int] | None = None
        """Cluster id and first index of the newest gap, so that retries do not report it again."""
        self._report_at = self._backup_at = 0.0
        self._backup_lock = asyncio.Lock()

    async def run(self) -> None:
        """Run until cancelled. Raises Diverged, Unauthenticated and Forbidden; retries the rest."""
        steps = {
            "archiving": self._copy,
            "reporting to the cluster": self._report,
            "removing old pieces": self._expire,
        }
        with self._writer:
            try:
                await all_of(_repeat(step, activity, self._say) for activity, step in steps.items())
            finally:
                await self._write()

    # ---- copying

    async def _copy(self) -> None:
        """Read once, and write the open piece if it is due."""
        if self._piece is None:
            await self._leave_leader()
            self._piece = await self._resume((await self._read(0)).cluster_id)
            self._say(f"archiving cluster {self._piece.cluster_id} from index {self._piece.first}")
        piece, is_caught_up = self._piece, False
        if self._piece_bytes < PIECE_BYTES:
            try:
                is_caught_up = await self._extend(piece)
            except CuteError:
                await self._write()  # the cluster may be lost
                raise
        if self._piece_bytes >= PIECE_BYTES or time.monotonic() >= self._write_at:
            await self._write()
        if is_caught_up:
            await asyncio.sleep(min(POLL_S, self._every_s))

    async def _extend(self, piece: ArchivePiece) -> bool:
        """Add entries to the piece until it is full or has all of them; return True if it has."""
        start = piece.last + 1
        while self._piece_bytes < PIECE_BYTES:
            asked_at, first = time.monotonic(), piece.last + 1
            # A digest makes the node read an entry again; after a pause it is worth that.
            got = await self._read(first, digest=first == start)
            if got.cluster_id != piece.cluster_id:
                await self._write()
                self._piece = self._target = self._gap = None
                self._report_at, self._read_at, self._durable_at = 0.0, float("-inf"), float("-inf")
                return False
            if got.first > first:
                await self._skip_gap(piece, got.first)
                return False
            if got.first < first or not piece.continues(
                piece.last, got.term_before, got.digest_before
            ):
                raise Diverged(
                    f"entry {piece.last} of cluster {piece.cluster_id} differs from that at"
                    f" {self._location.url}: the nodes' data was copied or rolled back."
                    " Move both the backups and the archive of this cluster to a new location"
                )
            piece.entries += got.entries
            self._piece_bytes += sum(len(payload) + _ENTRY_OVERHEAD for _, payload in got.entries)
            # Under constant load no response may have all entries, so follow one index at a time.
            if self._target is None or piece.last >= got.applied_index:
                self._target = got.applied_index, got.timestamp, asked_at
            if piece.last >= self._target[0]:
                _, piece.complete_until, self._read_at = self._target
                self._target = None
                return piece.last >= got.applied_index
        return False

    async def _read(self, first: int, *, digest: bool = False) -> RaftEntries:
        """Return entries from a node that has `first`, else the response with the longest log."""
        best: RaftEntries | None = None
        for _ in range(self._reads.node_count):
            timeout_s, self._read_s = self._read_s, min(2 * self._read_s, READ_S_MAX)
            try:
                data = await self._reads.log(first, digest=digest, timeout=timeout_s)
                got = RaftEntries.decode(data)
            except ValueError as error:
                self._reads.leave_node()
                raise NotReady(f"a node sent damaged entries: {error}") from None
            except Refused as refusal:
                if refusal.code != "not_found":  # from a build without this route
                    raise
            else:
                self._read_s = READ_S
                if got.first <= first or not first:
                    return got
                best = got if best is None or got.first < best.first else best
            self._reads.leave_node()
        self._read_s = READ_S
        if best is None:
            raise NotReady("no node serves its log: archiving requires Cute Logger 0.4.0 or later")
        return best

    async def _leave_leader(self) -> None:
        """Learn the current members, and prefer a follower, which has less to do."""
        info = await self._reads.cluster(timeout=CONTACT_S)
        if info.node == info.leader:
            self._reads.leave_node()

    async def _write(self) -> None:
        """Write the open piece, if it has entries, and begin the next."""
        piece = self._piece
        if piece is None:
            return
        if piece.entries:
            began = time.monotonic()
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(self._writer, write_piece, self._location, piece)
            self._piece, self._piece_bytes = piece.successor(), 0
            self._write_at = began + self._every_s
        self._durable_at = self._read_at

    # ---- where to continue

    async def _resume(self, cluster_id: str) -> ArchivePiece:
        """Return an empty piece at the archive's end; a later backup would leave a silent gap."""
        piece = await asyncio.to_thread(_after_archive, self._location, cluster_id, self._say)
        if piece is None:
            self._say(
                f"{self._location.url} has no usable backup of cluster {cluster_id}: taking one"
            )
            piece = await asyncio.to_thread(_after_backup, self._location, await self._back_up())
        return piece

    async def _skip_gap(self, piece: ArchivePiece, oldest: int) -> None:
        """Continue from a backup that reaches `oldest`, the first index that any node has."""
        await self._write()
        missing = f"no node has entries {piece.last + 1} to {oldest - 1} any more"
        if piece.entries or piece.digest_before is not None:
            reason = (
                f"{missing}, so the moments from {time_text(piece.complete_until)} to the next"
                " backup cannot be restored. Raise wal_retain_bytes if this recurs"
            )
            self._note_gap(piece.cluster_id, piece.last + 1, oldest - 1, reason)
        else:
            self._say(missing)
        archive = await asyncio.to_thread(Archive, self._location, piece.cluster_id)
        usable = [each.name for each in archive.backups if each.raft_index >= oldest - 1]
        after = await asyncio.to_thread(_after_first_readable, self._location, usable, self._say)
        if after is None:
            after = await asyncio.to_thread(_after_backup, self._location, await self._back_up())
        self._piece, self._target = after, None
        self._say(f"continuing from the backup at index {after.last}")

    def _note_gap(self, cluster_id: str, first: int, last: int, reason: str) -> None:
        if self._known_gap != (cluster_id, first):
            self._known_gap, self._gap = (cluster_id, first), (first, last)
            self._say(f"gap in the archive: {reason}")

    async def _back_up(self) -> Backup:
        async with self._backup_lock:
            await asyncio.sleep(self._backup_at - time.monotonic())
            self._backup_at = time.monotonic() + self._every_s
            made = (await take(self._reads, self._location, NO_PROGRESS)).backup
        self._say(f"took backup {time_text(made.timestamp)} at index {made.index}")
        url = self._location.url
        await self._reports.note(name=made.label, url=url, index=made.index, size=made.bytes)
        return made

    # ---- reports and expiry

    async def _report(self) -> None:
        """Record a gap at once, and each minute that the archive is up to date, if it is."""
        await asyncio.sleep(POLL_S)
        if (gap := self._gap) is not None:
            await self._reports.note_archive(url=self._location.url, index=gap[1], gap_from=gap[0])
            self._gap = None if self._gap is gap else self._gap
        now = time.monotonic()
        if self._piece is not None and self._report_at <= now <= self._durable_at + CURRENT_S:
            await self._reports.note_archive(url=self._location.url, index=self._piece.first - 1)
            self._report_at = now + REPORT_S
            await self._leave_leader()

    async def _expire(self) -> None:
        """Remove old pieces. Only those before a backup can go, so take one if nobody else does.

        Also take one if a piece was lost, since no later piece can be restored without it.
        """
        while (piece := self._piece) is None:
            await asyncio.sleep(POLL_S)
        archive = await asyncio.to_thread(Archive, self._location, piece.cluster_id)
        before_ms = int((time.time() - self._keep_s) * 1000)
        if removed := await asyncio.to_thread(archive.expire, before_ms):
            self._say(
                f"removed {counted(removed, 'piece')} from before {time_text(max(0, before_ms))}"
            )
        # The listing may lack `piece` and its successors, which are being written.
        lost = [
            (first, last)
            for first, last in archive.holes()
            if archive.backups[-1].raft_index < last < piece.first
        ]
        if lost:
            self._note_gap(piece.cluster_id, *lost[-1], archive.describe_hole(*lost[-1]))
        if lost or all(each.timestamp <= before_ms for each in archive.backups):
            await self._back_up()
        await asyncio.sleep(min(EXPIRY_S, self._keep_s / 2))


def _after_archive(
    location: BackupLocation, cluster_id: str, say: Callable[[str], None]
) -> ArchivePiece | None:
    """Return an empty piece that follows the last readable one; None if a backup is needed."""
    archive = Archive(location, cluster_id)
    if not archive.backups:
        return None
    newest = archive.backups[-1]
    end = archive.range_from(newest).last_index  # pieces after a hole do not count
    for file in sorted(archive.pieces, key=lambda each: each.last, reverse=True):
        if archive.backups[0].raft_index <= file.last <= end:
            with suppress(BadBackup):
                return archive.read(file).successor()
    return _after_first_readable(location, [newest.name], say)


def _after_first_readable(
    location: BackupLocation, backups: list[str], say: Callable[[str], None]
) -> ArchivePiece | None:
    for name in backups:
        try:
            return _after_backup(location, load(location, name))
        except BadBackup as error:
            say(f"skipping a backup: {error}")
    return None


def _after_backup(location: BackupLocation, backup: Backup) -> ArchivePiece:
    sections = checkpoint.parse(read_checked(location, backup.checkpoint), backup.checkpoint)
    term = meta_of(sections).applied_term
    return ArchivePiece(
        FORMAT, backup.cluster_id, backup.index + 1, term, None, backup.timestamp, []
    )


async def _repeat(
    step: Callable[[], Awaitable[None]], activity: str, say: Callable[[str], None]
) -> NoReturn:
    """Repeat a step forever, and report its errors at most once a minute."""
    warn_at, has_warned = 0.0, False
    while True:
        try:
            await step()
        except (Diverged, Unauthenticated, Forbidden):
            raise
        except (CuteError, StorageError, OSError) as error:
            if time.monotonic() >= warn_at:
                warn_at, has_warned = time.monotonic() + REPORT_S, True
                say(f"{activity} failed: {error}; retrying")
            await asyncio.sleep(RETRY_S)
        else:
            if has_warned:
                has_warned = False
                say(f"{activity} works again")
