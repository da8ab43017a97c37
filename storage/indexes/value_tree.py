"""One secondary index on disk: an LMDB B+tree of (value, offset).

    entries                                                            tree_entries.py
    key 0   msgpack [version, identity, through, witness, entries, digest, origin]

- `through`: every record below this offset that has a value is in the tree. It is written in one
  transaction with the entries, so it is never ahead of them.
- The tree is derived: an entry is a hint, to be checked against its record. A tree that is missing,
  torn, of another format or another node is removed and rebuilt. LMDB has no checksums, so only a
  walk over all entries detects corruption inside a page: `entries` and `digest` are the sum of
  those below `through` (`tree_check.py`).
- Entries are never deleted. `origin` tells whether records were removed since the tree was begun;
  if so, a new tree replaces it (`replace_with`).
- A commit syncs, except in a back-fill. Then the file `backfilling` holds the machine's boot id,
  and the tree is trusted only within that boot, while the kernel still has all its pages.

`find` may be called while another thread writes. Readers share one cursor under a lock, and the
writer moves it to each new commit. So a reader only reads mapped pages: to begin a transaction it
would write to LMDB's lock file, which blocks on a frozen file system.

Trees that share an `OpenTrees` are *suspended* when others need their descriptors: the files are
closed, and the next use opens them again. Only a few trees at a time are open for writing;
the others are reopened read-only. A back-fill's commits are synced before either. A read-only tree
needs no lock file, because a file is never open twice.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import msgspec

from ..errors import StorageError
from ..filesystem import OS_FILES, inherit_owner, make_folders
from ..platforms import boot_id
from .lmdb_file import why_torn, write_durably
from .open_trees import OpenTrees
from .tree_check import TreeCheck, TreeSum
from .tree_entries import META_KEY, TreeResult, find_entries

if TYPE_CHECKING:
    import lmdb

logger = logging.getLogger(__name__)

SLICE_ENTRIES: Final = 1000
"""The number of entries inserted before the GIL is released: about a millisecond's work."""
_VERSION: Final = 3
"""The version of the tree format and of value extraction; a tree of another version is rebuilt."""
_MAP_BYTES_MIN: Final = 1 << 26
_FULL_DISK_BYTES: Final = 1 << 20
"""Free space below which a disk counts as full."""
_MARK: Final = "backfilling"

Witness: TypeAlias = tuple[int, int]
"""The Raft term and index of the batch that holds the newest indexed record."""


class BadIndex(StorageError):
    """A secondary index's files are damaged; remove them and rebuild it."""


class NoRoom(StorageError):
    """The disk is full; nothing of the transaction was kept."""


class Origin(NamedTuple):
    """The state of the stream before the tree's first record was read."""

    removed: int = 0
    """The number of records that compaction or segment deletion had removed."""
    log_start_offset: int = 0
    log_time: int = 0


_NO_ORIGIN: Final = Origin()


class _TreeMeta(msgspec.Struct, frozen=True, array_like=True):
    version: int
    identity: bytes
    through: int
    witness: Witness | None
    entries: int
    digest: int
    origin: Origin = _NO_ORIGIN


class _Snapshot(NamedTuple):
    transaction: lmdb.Transaction
    cursor: lmdb.Cursor
    through: int


class ValueIndex:
    """A secondary index that maps values to the offsets of their records. Create it with `open`.

    It owns one LMDB environment, and a read snapshot of the last commit. Entries, `through` and the
    checksum change in one transaction. Readers may run concurrently with one writer. A thread that
    needs both locks takes `_writing` before `_reading`.
    """

    def __init__(
        self, folder: str, identity: bytes, origin: Origin, trees: OpenTrees, *, durable: bool
    ) -> None:
        self.origin = origin
        self.through = 0
        self.witness: Witness | None = None
        self._sum = TreeSum()
        self.is_backfilling = False
        self.was_interrupted = False
        """True if the tree had entries when it was opened, but covered no offset yet."""
        self._folder = folder
        self._identity = identity
        self._durable = durable
        self._env: lmdb.Environment
        self._snapshot: _Snapshot | None = None
        """A read transaction on the last commit; None while the tree is closed or suspended."""
        self._reading = threading.Lock()
        """Lock held to use or replace `_snapshot`, or to replace the map."""
        self._writing = threading.Lock()
        """Lock held to use `_env` without `_reading`."""
        self._trees = trees
        self._is_suspended = False
        self._is_unsynced = False
        self.is_writable = False
        """False if the next `add` has to reopen the files."""

    @classmethod
    def open(
        cls,
        folder: str,
        identity: bytes,
        *,
        backfill: bool,
        durable: bool = True,
        origin: Origin = _NO_ORIGIN,
        trees: OpenTrees | None = None,
    ) -> ValueIndex:
        """Open or create the tree in `folder`; `identity` names the index it must hold. Blocks.

        With `backfill` nothing is synced until `end_backfill`; without `durable` nothing ever is.
        `origin` is that of a new tree. Raises NoRoom, OSError.
        """
        trees = trees or OpenTrees(1)
        trees.make_room(may_sync=True)
        trees.make_room_for_writer()
        index = cls(folder, identity, origin, trees, durable=durable)
        reason = index._why_unusable()
        if reason is None:
            try:
                index._open(backfill=backfill)
            except BadIndex as error:
                index.close()
                reason = str(error)
            else:
                return index
        logger.warning(
            "rebuilding unusable index %s: %s",
            folder,
            reason,
            extra={"path": folder, "reason": reason},
        )
        shutil.rmtree(folder)
        index = cls(folder, identity, origin, trees, durable=durable)
        index._open(backfill=backfill)
        return index

    @property
    def is_open(self) -> bool:
        """False after `close`, and after a failure to map the file again."""
        # Whoever holds the lock may be between two states; a later call decides.
        if not self._reading.acquire(blocking=False):
            return True
        try:
            return self._snapshot is not None or self._is_suspended
        finally:
            self._reading.release()

    def _why_unusable(self) -> str | None:
        """Return why the folder's files must not be opened, None if they may be."""
        data = f"{self._folder}/data.mdb"
        if not os.path.exists(data):
            return None
        mark = f"{self._folder}/{_MARK}"
        if os.path.exists(mark):
            with open(mark) as file:
                if file.read() != boot_id():
                    return "the machine restarted while the index was being built"
        return why_torn(data)

    def _open(self, *, backfill: bool) -> None:
        make_folders(self._folder)
        if self._durable:
            OS_FILES.sync_folder(os.path.dirname(self._folder))
        if backfill and self._durable:
            # The mark is durable before the first unsynced commit.
            write_durably(f"{self._folder}/{_MARK}", boot_id())
        self.is_backfilling = backfill or os.path.exists(f"{self._folder}/{_MARK}")
        self._open_environment()
        for name in ("data.mdb", "lock.mdb"):
            inherit_owner(f"{self._folder}/{name}")
        with _translating_errors(), self._env.begin() as transaction:
            packed = transaction.get(META_KEY)
            is_empty = not transaction.stat()["entries"]
        if packed is not None or not is_empty:
            meta = _decode(packed)
            if meta.version != _VERSION:
                raise BadIndex(f"expected index format {_VERSION}, got {meta.version}")
            if meta.identity != self._identity:
                raise BadIndex("the file belongs to another index")
            self.through, self.witness, self.origin = meta.through, meta.witness, meta.origin
            self._sum = TreeSum(meta.entries, meta.digest)
            self.was_interrupted = meta.through == 0
        self._publish_commit()
        # An earlier process, or an earlier `open`, may have left a back-fill's commits unsynced.
        self._is_unsynced = self.is_backfilling and self._durable and not is_empty
        self._trees.use(self)

    def suspend(self, *, may_sync: bool) -> bool:
        """Close the files until their next use; return False if the tree is in use, or unsynced."""
        with self._lock_if_idle() as is_idle:
            if not is_idle or (self._is_unsynced and not may_sync):
                return False
            self._close_files()
            self._trees.forget(self)
            return True

    def stop_writing(self) -> bool:
        """Reopen the files read-only; return False if the tree is in use.

        A failure is not raised, since the caller works on another tree. This one stays closed, and
        its owner rebuilds it.
        """
        with self._lock_if_idle() as is_idle:
            if is_idle and self.is_writable:
                self._close_files()
                if self._is_suspended:
                    with suppress(BadIndex):
                        self._resume(writable=False)
            return is_idle

    @contextmanager
    def _lock_if_idle(self) -> Iterator[bool]:
        """Take both locks without waiting, and yield whether that succeeded."""
        with ExitStack() as held:
            for lock in (self._writing, self._reading):
                if not lock.acquire(blocking=False):
                    yield False
                    return
                held.callback(lock.release)
            yield True

    def _close_files(self) -> None:
        """Sync and close the files, which suspends an open tree. The caller holds both locks."""
        import lmdb

        if self._snapshot is not None:
            with suppress(lmdb.Error):  # the tree stays closed, and its owner rebuilds it
                if self._is_unsynced:  # a later descriptor may not report a failed write
                    self._env.sync(True)
                self._is_suspended = True
            self._snapshot, self._is_unsynced = None, False
        self._env.close()
        self.is_writable = False
        self._trees.forget_writer(self)

    def _resume(self, *, writable: bool) -> None:
        """Open the files of a suspended tree; the caller holds `_reading`. Raises BadIndex.

        The tree is closed permanently if the files have changed.
        """
        try:
            if (reason := why_torn(f"{self._folder}/data.mdb")) is not None:
                raise BadIndex(reason)
            self._open_environment(writable=writable)
            with _translating_errors():
                self._renew_snapshot()
            if self._snapshot is None or self._snapshot.through != self.through:
                raise BadIndex("the file changed while it was closed")
        except (StorageError, OSError) as error:
            self._snapshot = None
            self._env.close()
            self._trees.forget(self)
            raise BadIndex(f"cannot reopen the index file: {error}") from error
        finally:
            self._is_suspended = False

    @contextmanager
    def _keep_open(self, *, writable: bool = True) -> Iterator[None]:
        """Keep the tree open during the block, by default for writing. Raises BadIndex."""
        with self._writing:
            if self._is_suspended:
                self._trees.make_room(may_sync=True)
            must_reopen = writable and not self.is_writable
            if must_reopen:
                self._trees.make_room_for_writer()
            if must_reopen or self._is_suspended:
                with self._reading:
                    if must_reopen:
                        self._close_files()
                    if self._is_suspended:  # else it is closed, or a reader was first
                        self._resume(writable=writable)
            if self._snapshot is not None:
                self._trees.use(self)
                if writable:
                    self._trees.use_writer(self)
            yield

    @contextmanager
    def _block_readers(self) -> Iterator[None]:
        """Block readers during the `with` block, then renew their snapshot. Raises BadIndex."""
        with self._reading, _translating_errors():
            self._end_snapshot()
            yield
            self._renew_snapshot()

    def _publish_commit(self) -> None:
        with self._reading, _translating_errors():
            self._renew_snapshot()

    def _end_snapshot(self) -> None:
        if self._snapshot is not None:
            self._snapshot.transaction.abort()
            self._snapshot = None

    def _renew_snapshot(self) -> None:
        self._end_snapshot()
        transaction = self._env.begin()
        packed = transaction.get(META_KEY)
        through = _decode(packed).through if packed is not None else 0
        self._snapshot = _Snapshot(transaction, transaction.cursor(), through)

    def _open_environment(self, *, writable: bool = True) -> None:
        import lmdb

        try:
            size = os.path.getsize(f"{self._folder}/data.mdb")
        except FileNotFoundError:
            size = 0
        with _translating_errors():
            self._env = lmdb.open(
                self._folder,
                map_size=1 << max(_MAP_BYTES_MIN, 2 * size).bit_length(),
                sync=self._durable and not self.is_backfilling,
                metasync=False,
                readonly=not writable,
                lock=writable,
                create=False,
                readahead=False,
                max_spare_txns=1,
                mode=0o640,
            )
        self.is_writable = writable
        if writable:
            self._trees.use_writer(self)

    def add(
        self,
        entries: Sequence[bytes],
        through: int,
        witness: Witness | None,
        passed: TreeSum | None = None,
    ) -> None:
        """Insert sorted `entries` and set `through`, atomically. Raises BadIndex, NoRoom.

        Entries at or above `through` stay invisible until it passes them. `passed` is the sum of
        the entries that it passes with this call, by default of `entries`.
        """
        import lmdb

        total = self._sum.plus(TreeSum.of(entries) if passed is None else passed)
        with self._keep_open():
            self._is_unsynced = self.is_backfilling and self._durable
            while True:
                try:
                    self._write(entries, self._encode_meta(through, witness, total))
                    break
                except lmdb.MapFullError:
                    with self._block_readers():
                        self._env.set_mapsize(2 * self._env.info()["map_size"])
                except lmdb.Error as error:
                    if _is_short_write(error, self._folder):
                        raise NoRoom(os.strerror(errno.ENOSPC)) from error
                    raise _translate_error(error) from error
            self.through, self.witness, self._sum = through, witness, total
            self._publish_commit()

    def _encode_meta(self, through: int, witness: Witness | None, total: TreeSum) -> bytes:
        return msgspec.msgpack.encode(
            _TreeMeta(_VERSION, self._identity, through, witness, *total, self.origin)
        )

    def _write(self, entries: Sequence[bytes], meta: bytes) -> None:
        with self._env.begin(write=True) as transaction:
            with transaction.cursor() as cursor:
                for start in range(0, len(entries), SLICE_ENTRIES):
                    part = entries[start : start + SLICE_ENTRIES]
                    cursor.putmulti([(key, b"") for key in part])
                    if len(part) == SLICE_ENTRIES:
                        time.sleep(0)  # yields the GIL to the event loop
            transaction.put(META_KEY, meta)

    def end_backfill(self) -> None:
        """Sync the tree and switch to synchronous commits. Raises BadIndex, NoRoom."""
        if not self.is_backfilling:
            return
        with self._keep_open(), _translating_errors():
            if self._durable:
                self._env.sync(True)
            self._is_unsynced = False
            with self._block_readers():
                self._env.close()
                self.is_backfilling = False
                self._open_environment()  # `sync` is fixed when LMDB is opened
        if self._durable:
            os.unlink(f"{self._folder}/{_MARK}")
            OS_FILES.sync_folder(self._folder)

    def find(
        self,
        start: bytes,
        end: bytes,
        *,
        offsets: range,
        count_max: int,
        visits_max: int,
        is_reverse: bool = False,
        waits: bool = True,
    ) -> TreeResult:
        """Return the entries with keys in `[start, end)`, descending if `is_reverse`.

        Only records in `offsets` and below `through` count: entries above it may be incomplete.
        Stops after `count_max` hits, or after visiting `visits_max` entries. Raises BadIndex.
        If `read_cursor` yields no cursor, the result covers no offsets.
        """
        with self.read_cursor(waits=waits) as (cursor, through):
            if cursor is None:
                return TreeResult(0, [], None)
            return find_entries(
                cursor, start, end, offsets, count_max, visits_max, through, is_reverse
            )

    @contextmanager
    def read_cursor(self, *, waits: bool = True) -> Iterator[tuple[lmdb.Cursor | None, int]]:
        """Yield a cursor on the last commit, and its `through`. Raises BadIndex.

        Yields None and 0 if the tree is closed; unless it `waits`, also if it is suspended or
        another thread has it.
        """
        import lmdb

        if not self._reading.acquire(blocking=waits):
            yield None, 0
            return
        try:
            if self._is_suspended and waits:
                self._trees.make_room(may_sync=False)
                self._resume(writable=False)
            if self._snapshot is not None:
                self._trees.use(self)
            yield (None, 0) if self._snapshot is None else self._snapshot[1:]
        except lmdb.Error as error:
            if waits:  # a transaction that has hit a bad page fails all later reads too
                with _translating_errors():
                    self._renew_snapshot()
            raise _translate_error(error) from error
        finally:
            self._reading.release()

    def replace_with(self, other: ValueIndex) -> None:
        """Close `other` and replace this tree's file with its file, atomically.

        Raises BadIndex, NoRoom, OSError; this tree may be closed then.
        """
        with other._keep_open(), _translating_errors():
            if self._durable:
                other._env.sync(True)
        other.close()
        data = f"{self._folder}/data.mdb"
        # Freeing a large file takes long. While it is open, that waits until readers are back.
        with self._keep_open(), open(data, "rb"), self._block_readers():
            self._env.close()
            os.replace(f"{other._folder}/data.mdb", data)
            self.through, self.witness, self._sum = other.through, other.witness, other._sum
            self.origin = other.origin
            self._open_environment()
        if self._durable:
            OS_FILES.sync_folder(self._folder)

    def begin_check(self) -> TreeCheck:
        """Begin a check of all entries, which must end before `replace_with`. Raises BadIndex."""
        with (
            self._keep_open(writable=False),
            _translating_errors(),
            self._env.begin() as transaction,
        ):
            packed = transaction.get(META_KEY)
        if self.through and packed != self._encode_meta(self.through, self.witness, self._sum):
            raise BadIndex("index metadata is missing or does not match the last commit")
        return TreeCheck(self.through, self._sum)

    def check(self, walk: TreeCheck, visits_max: int) -> bool:
        """Check the next `visits_max` entries; return True at the end. Raises BadIndex."""
        with (
            self._keep_open(writable=False),
            _translating_errors(),
            self._env.begin() as transaction,
        ):
            is_done = walk.step(transaction, visits_max)
        if walk.fault is not None:
            raise BadIndex(walk.fault)
        return is_done

    def close(self) -> None:
        """Close the tree; every completed `add` stays. Closing twice is allowed."""
        with self._reading:
            self._snapshot = None
            self._is_suspended = False
            self._trees.forget(self)
            if hasattr(self, "_env"):
                self._env.close()


def _decode(packed: bytes | None) -> _TreeMeta:
    try:
        return msgspec.msgpack.decode(packed or b"", type=_TreeMeta)
    except msgspec.MsgspecError as error:
        raise BadIndex(f"invalid index metadata: {error}") from None


@contextmanager
def _translating_errors() -> Iterator[None]:
    """Turn LMDB's errors into NoRoom for a full disk, and BadIndex for all else."""
    import lmdb

    try:
        yield
    except lmdb.Error as error:
        raise _translate_error(error) from error


def _is_short_write(error: Exception, folder: str) -> bool:
    """Return whether a write has filled the disk, which LMDB reports as an I/O error."""
    is_io_error = os.strerror(errno.EIO) in str(error)
    return is_io_error and shutil.disk_usage(folder).free < _FULL_DISK_BYTES


def _translate_error(error: Exception) -> StorageError:
    is_full = os.strerror(errno.ENOSPC) in str(error)
    return NoRoom(str(error)) if is_full else BadIndex(str(error))
