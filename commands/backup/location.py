"""Locations of backups and history: a folder, or object storage that `fsspec` knows.

Files have names relative to the location, with "/" between their parts. A write is atomic and
durable. Every method blocks, and may be called by several threads.
"""

from __future__ import annotations

import copy
import errno
import os
import re
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Container, Hashable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import IO, Any, NamedTuple, Protocol
from urllib.parse import unquote

from cute_logger.node.setting_values import parse_path
from cute_logger.storage.errors import StorageError
from cute_logger.storage.filesystem import OS_FILES, inherit_owner

from ..platforms.paths import from_url_path
from .bucket_errors import (
    FILE_FAULTS,
    OUTAGES,
    REJECTED_KEY,
    Cause,
    cause_of,
    error_code,
    error_text,
)
from .deadlines import CALL_S, Connection, Stalled, Watchdog

PARTIAL_SUFFIX = ".partial"
_HAS_BUCKETS = re.compile("s3a?:|gcs?:|gs:|az:|abfss?:")
"""Schemes of storage that needs no folders, and whose buckets are never created here."""
SYNC_BYTES = 1 << 20
"""Bytes per fsync: the fsync of a node on the same disk waits behind all unsynced writes."""
IN_FLIGHT_MAX = 48
"""Concurrent requests for small files, so that the round trip does not limit a copy."""
READ_AHEAD_BYTES = 48 << 20
PART_BYTES = 8 << 20
"""Bytes per request for a file that is not held in memory."""
_FILE_READ_BYTES = 256 << 10
LISTING_S = 10.0
"""Time for which a listing tells that a file whose read was denied exists."""
DOWNLOAD_PAUSES_S = (1.0, 2.0, 4.0, 8.0, 15.0, 15.0)
"""Pauses before a download that broke off is repeated. s3fs gives up on it within 2 s each time."""
_MOUNT_ERRORS = (
    errno.ECONNABORTED,
    errno.ECONNRESET,
    errno.EHOSTDOWN,
    errno.EHOSTUNREACH,
    errno.ENOTCONN,
    errno.ETIMEDOUT,
)
"""Errors of a mounted folder that has lost the connection to its server."""
_COLD = ("GLACIER", "DEEP_ARCHIVE")
"""S3's storage classes whose objects cannot be read."""
_MAKING_FOLDER = threading.Lock()
"""Keeps other threads out of a new folder until it has its owner, which their files inherit."""


class InvalidLocation(StorageError):
    """The URL names no usable location, or a package that it needs is not installed."""


class UnreachableLocation(StorageError):
    """The location cannot be reached; the message says which, and why."""


class RejectedKey(UnreachableLocation):
    """The bucket rejects the credentials as unknown, wrong or expired."""


class BrokenDownload(UnreachableLocation):
    """The connection was lost during each download of a file, which says nothing about the file."""


class UnreadableFile(StorageError):
    """The location lists a file, but does not return its bytes; the message says why."""

    @property
    def is_transient(self) -> bool:
        """True if the server failed, and did not refuse the read."""
        failure = self.__cause__
        return isinstance(failure, UnreachableLocation) and not isinstance(
            failure.__cause__, PermissionError
        )


class StoredFile(NamedTuple):
    """A file in a listing."""

    size: int
    written_ms: int | None
    """Time of the last write, by the location's clock; None if the listing lacks it."""
    is_cold: bool = False
    """True if the file was moved to cold storage."""


class BackupLocation(Hashable, Protocol):
    url: str

    def watched_by(self, watchdog: Watchdog) -> BackupLocation:
        """Return the same location, with its requests under the control of `watchdog`."""
        ...

    def files(self, folder: str = "") -> dict[str, StoredFile]:
        """Return every file below `folder`, by name; none if it is not there."""
        ...

    def top_level_names(self) -> list[str]:
        """Return the names of the files and folders directly at the location."""
        ...

    def exists(self, name: str) -> bool: ...

    def read(self, name: str) -> bytes:
        """Return a file's bytes. Raises FileNotFoundError, UnreadableFile, BrokenDownload."""
        ...

    def parts(self, name: str, size: int) -> Iterator[bytes]:
        """Yield the bytes of a file that is expected to have `size`. Raises FileNotFoundError."""
        ...

    def write(self, name: str, data: bytes) -> None: ...

    def create(self, name: str, data: bytes) -> None:
        """Write a new file. Of concurrent callers all but one get FileExistsError."""
        ...

    def upload(self, name: str, source: IO[bytes]) -> None:
        """Write a large file. After an error it may exist with a part of its bytes."""
        ...

    def move(self, name: str, target: str) -> None:
        """Rename a file; `target` appears whole. Raises FileNotFoundError."""
        ...

    def remove(self, name: str) -> None: ...

    def remove_empty_folders(self, folder: str) -> None:
        """Remove the folders at and below `folder` that contain no file."""
        ...

    def written_ms(self, name: str) -> int:
        """Return the time of a file's last write, by the location's clock."""
        ...


def read_ahead[K, T](
    read: Callable[[K], T], files: Iterable[K], size: Callable[[K], int]
) -> Iterator[T]:
    """Read files in order, as many at a time as fit into `READ_AHEAD_BYTES`."""
    waiting, ahead = deque[tuple[Future[T], int]](), 0
    with ThreadPoolExecutor(IN_FLIGHT_MAX) as readers:
        for file in files:
            waiting.append((readers.submit(read, file), size(file)))
            ahead += waiting[-1][1]
            while ahead >= READ_AHEAD_BYTES or len(waiting) == IN_FLIGHT_MAX:
                ahead -= waiting[0][1]
                yield waiting.popleft()[0].result()
        while waiting:
            yield waiting.popleft()[0].result()


def parse_location(url: str) -> BackupLocation:
    """Return the location that `url` names. Raises InvalidLocation."""
    scheme, is_url, rest = url.strip().partition("://")
    scheme = scheme.lower()
    if not is_url or scheme == "file":
        return Folder(_folder_path(url.strip(), rest if is_url else None))
    if scheme in ("http", "https"):
        server = f"{scheme}://{rest.partition('/')[0]}"
        raise InvalidLocation(f"{url}: expected s3://bucket/folder, with AWS_ENDPOINT_URL={server}")
    try:
        import fsspec.core
    except ImportError as error:
        raise InvalidLocation(f"{url} is not a folder; s3://… needs `pip install s3fs`") from error
    address = f"{scheme}://{rest}"
    try:
        options, has_deadlines = _s3_options() if scheme in ("s3", "s3a") else ({}, False)
        open_system = partial(fsspec.core.url_to_fs, address, **options)
        # A system that may be closed after a stall must not be shared with other locations.
        open_first = partial(open_system, skip_instance_cache=not has_deadlines)
        system, root = Watchdog().run(open_first, 2 * CALL_S)
    except (ImportError, ValueError) as error:
        raise InvalidLocation(f"{url}: {error}") from error
    except Stalled as error:
        reason = Cause.TIMEOUT.describe(error)
        raise UnreachableLocation(f"{_without_password(address)}: {reason}") from error
    if not root.strip("/"):
        raise InvalidLocation(f"{url} has no bucket name: expected s3://bucket/folder")

    def reconnect() -> Any:
        return open_system(skip_instance_cache=True)[0]

    connection = Connection(system, reconnect, root, has_deadlines=has_deadlines)
    return ObjectStorage(address.rstrip("/"), connection, root)


def _s3_options() -> tuple[dict[str, Any], bool]:
    """Return the options for s3fs, and whether they give its requests deadlines."""
    import fsspec.config

    fsspec.get_filesystem_class("s3")  # its ImportError names the package to install
    from .s3_session import IS_SUPPORTED, DeadlineSession, retry_options

    settings = fsspec.config.conf.get("s3", {})
    configured = settings.get("config_kwargs", {})
    config = {"max_pool_connections": IN_FLIGHT_MAX} | configured  # the library's default is 10
    config["retries"] = retry_options(configured.get("retries") or {}, settings.get("profile"))
    has_deadlines = IS_SUPPORTED and "http_session_cls" not in configured
    if has_deadlines:
        config["http_session_cls"] = DeadlineSession
    return {"config_kwargs": config}, has_deadlines


def _failure_of(error: UnreachableLocation) -> BaseException:
    """Return the storage library's error, if there was one."""
    return error.__cause__ or error


def _broken_download(url: str, name: str, error: BaseException) -> BrokenDownload:
    reason = Cause.CONNECTION_LOST.describe(error)
    return BrokenDownload(f"cannot download {url}/{name}: {reason}")


def _without_password(url: str) -> str:
    return re.sub("//[^/]*@", "//", url)


def _folder_path(url: str, rest: str | None) -> str:
    """Return a folder's absolute path; `rest` is the part after `file://`, if any."""
    if rest is not None:
        rest = unquote(rest.removeprefix("localhost"))
        if not rest.startswith("/"):
            raise InvalidLocation(f"{url} refers to another host: expected file:///folder")
    try:
        path = os.path.abspath(parse_path(url if rest is None else from_url_path(rest)))
    except ValueError as error:
        wanted = "expected a local or mounted folder, or s3://bucket/folder"
        raise InvalidLocation(f"{url} is not a folder on this machine: {wanted}") from error
    if os.path.exists(path) and not os.path.isdir(path):
        raise InvalidLocation(f"{path} is a file: expected a folder")
    return path


class Folder:
    def __init__(self, path: str) -> None:
        self.url = path
        self._root = Path(path)

    def watched_by(self, watchdog: Watchdog) -> Folder:
        return self  # only a mount's options can limit a system call

    def files(self, folder: str = "") -> dict[str, StoredFile]:
        def raise_unless_missing(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError | NotADirectoryError):
                raise error  # an unreadable folder must not pass for an empty one

        found = {}
        for parent, _, names in os.walk(self._root / folder, onerror=raise_unless_missing):
            prefix = "".join(f"{part}/" for part in Path(parent).relative_to(self._root).parts)
            for name in names:
                with suppress(FileNotFoundError):  # removed meanwhile
                    facts = os.stat(f"{parent}/{name}")
                    found[prefix + name] = StoredFile(facts.st_size, facts.st_mtime_ns // 1_000_000)
        return found

    def top_level_names(self) -> list[str]:
        return os.listdir(self._root) if self._root.exists() else []

    def exists(self, name: str) -> bool:
        return os.path.isfile(self._root / name)

    def read(self, name: str) -> bytes:
        try:
            return (self._root / name).read_bytes()
        except OSError as error:
            if isinstance(error, FileNotFoundError) or error.errno in (errno.EMFILE, errno.ENFILE):
                raise
            if error.errno in _MOUNT_ERRORS:
                raise _broken_download(self.url, name, error) from error
            raise UnreadableFile(error.strerror) from error

    def parts(self, name: str, size: int) -> Iterator[bytes]:
        with open(self._root / name, "rb") as file:
            while part := file.read(_FILE_READ_BYTES):
                yield part

    def write(self, name: str, data: bytes) -> None:
        self.upload(name, BytesIO(data))

    def create(self, name: str, data: bytes) -> None:
        self._write(name, BytesIO(data), _rename_unless_exists)

    def upload(self, name: str, source: IO[bytes]) -> None:
        try:
            self._write(name, source, OS_FILES.rename)
        except FileNotFoundError:  # another process has removed the folder while it was empty
            self._write(name, source, OS_FILES.rename)

    def _write(self, name: str, source: IO[bytes], rename: Callable[[str, str], None]) -> None:
        path = str(self._root / name)
        # Containers that share a folder have the same process ids.
        folder, temporary = _make_parent(path), f"{path}.{os.urandom(6).hex()}{PARTIAL_SUFFIX}"
        source.seek(0)
        try:
            with open(temporary, "wb") as file:
                while part := source.read(SYNC_BYTES):
                    file.write(part)
                    file.flush()
                    os.fsync(file.fileno())
            inherit_owner(temporary)
        except OSError as error:
            with suppress(OSError):
                os.unlink(temporary)  # a full disk needs the room
            raise OSError(error.errno, error.strerror, folder) from error
        rename(temporary, path)
        OS_FILES.sync_folder(folder)

    def move(self, name: str, target: str) -> None:
        folder = _make_parent(str(self._root / target))
        OS_FILES.rename(str(self._root / name), str(self._root / target))
        OS_FILES.sync_folder(folder)

    def remove(self, name: str) -> None:
        (self._root / name).unlink(missing_ok=True)

    def remove_empty_folders(self, folder: str) -> None:
        for path, _, names in os.walk(self._root / folder, topdown=False):
            if not names:
                with suppress(OSError):  # it has folders that are not empty
                    os.rmdir(path)

    def written_ms(self, name: str) -> int:
        return (self._root / name).stat().st_mtime_ns // 1_000_000


def _make_parent(path: str) -> str:
    """Create the folder of a file unless it exists, and return it."""
    folder = os.path.dirname(path)
    with _MAKING_FOLDER:
        if not os.path.isdir(folder):
            OS_FILES.make_folder(folder)
            OS_FILES.sync_folder(os.path.dirname(os.path.abspath(folder)))
    return folder


def _rename_unless_exists(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError as error:
        raise OSError(error.errno, f"cannot make a hard link: {error.strerror}", target) from error
    finally:
        os.unlink(source)


class ObjectStorage:
    """A location in object storage. It touches only files below its URL, where it has rights."""

    def __init__(self, url: str, connection: Connection, root: str) -> None:
        self.url = _without_password(url)
        """The address, without a password."""
        self._connection = connection
        self._watchdog = Watchdog()
        self._root = root.rstrip("/")
        self._listed: tuple[float, Container[str]] = 0.0, ()
        """The last listing's monotonic time and names."""

    def watched_by(self, watchdog: Watchdog) -> ObjectStorage:
        location = copy.copy(self)
        location._watchdog = watchdog  # noqa: SLF001  # of this class
        return location

    def _call(self, method: str, *arguments: object, **options: object) -> Any:
        """Call a method of the file system with a deadline, and without its cached listings."""

        def call(system: Any) -> Any:
            system.invalidate_cache()
            result = getattr(system, method)(*arguments, **options)
            return list(result) if isinstance(result, Iterator) else result

        return self._connection.run(call, self._watchdog)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Raise any error of the storage library as UnreachableLocation, except that a file is
        missing or exists.
        """
        try:
            yield
        except FileNotFoundError, FileExistsError, UnreachableLocation:
            raise
        except Exception as error:
            cause = cause_of(error)
            if cause is Cause.NO_KEY:
                self._connection.reset()  # a client looks for credentials only once
            kind = RejectedKey if cause in REJECTED_KEY else UnreachableLocation
            raise kind(f"{self.url}: {cause.describe(error)}") from error

    def _check_bucket(self) -> None:
        """Raise UnreachableLocation if "not found" can only mean that the bucket is missing."""
        if _HAS_BUCKETS.match(self.url):
            remedy = "create it, or check its name and the server's address"
            raise UnreachableLocation(f"{self.url}: no such bucket: {remedy}") from None

    def files(self, folder: str = "") -> dict[str, StoredFile]:
        found = self._find(f"{folder}/" if folder else "")
        self._listed = time.monotonic(), found
        return dict(found)

    def _find(self, prefix: str) -> dict[str, StoredFile]:
        with self._translate_errors():
            # Without a prefix s3fs asks of an empty folder whether it is a file.
            try:
                found = self._call("find", self._root, prefix=prefix, detail=True)
            except FileNotFoundError:
                self._check_bucket()
                return {}
        names = {
            path[len(self._root) + 1 :]: _to_stored_file(facts) for path, facts in found.items()
        }
        return {
            name: stored
            for name, stored in names.items()
            if name.startswith(prefix) and not name.endswith("/")  # consoles store folders so
        }

    def top_level_names(self) -> list[str]:
        with self._translate_errors(), suppress(FileNotFoundError):
            paths = self._call("ls", self._root, detail=False, refresh=True)
            return [path.rstrip("/").rpartition("/")[2] for path in paths]
        return []

    def exists(self, name: str) -> bool:
        with self._translate_errors(), suppress(FileNotFoundError):
            with suppress(PermissionError):  # see `read`
                return bool(self._call("info", f"{self._root}/{name}")["type"] == "file")
            return name in self._find(name)
        return False

    def read(self, name: str) -> bytes:
        try:
            return self._get(name)
        except UnreachableLocation as error:
            failure = _failure_of(error)
            cause = cause_of(failure)
            if cause not in FILE_FAULTS | {Cause.NO_CONNECTION}:
                raise
            # S3 reports a missing file as access denied, unless the caller may list the bucket.
            listed_at, names = self._listed
            is_listed = name in names and time.monotonic() < listed_at + LISTING_S
            is_denied = isinstance(failure, PermissionError)
            if not (is_denied and is_listed):
                if name not in self._find(name):
                    raise FileNotFoundError(name) from None
                # Another process may have created the file since, or the outage may have ended.
                if is_denied or cause in OUTAGES | {Cause.NO_CONNECTION}:
                    return self._get_listed(name)
            raise UnreadableFile(error_text(failure)) from error

    def _get_listed(self, name: str) -> bytes:
        """Read a file again that the server has just listed; only a response can blame the file."""
        try:
            return self._get(name)
        except UnreachableLocation as error:
            failure = _failure_of(error)
            if cause_of(failure) is Cause.NO_CONNECTION:
                raise _broken_download(self.url, name, failure) from failure
            if cause_of(failure) in FILE_FAULTS:
                raise UnreadableFile(error_text(failure)) from error
            raise

    def _get(self, name: str) -> bytes:
        with self._translate_errors():
            # Without `start`, s3fs first asks for the size, in a request of its own.
            return self._download(name, 0, None)

    def _download(self, name: str, start: int, end: int | None) -> bytes:
        """Return a range of a file. Raises BrokenDownload, and the library's other errors."""
        pauses = iter(DOWNLOAD_PAUSES_S)
        while True:
            try:
                data: bytes = self._call("cat_file", f"{self._root}/{name}", start=start, end=end)
            except Exception as error:
                if cause_of(error) is not Cause.CONNECTION_LOST:
                    raise
                pause_s = next(pauses, None)
                if pause_s is None or self._watchdog.is_shutdown:
                    raise _broken_download(self.url, name, error) from error
            else:
                return data
            self._watchdog.report_retry("lost its connection")
            self._watchdog.pause(pause_s)

    def _get_small(self, name: str, size: int) -> bytes | None:
        """Read a file with one request; return None if that leaves its content in doubt."""
        with self._translate_errors():
            try:
                data = self._download(name, 0, size + 1)
            except OSError as error:
                # S3 may deny a missing file (see `read`), and refuses any range of an empty one.
                if isinstance(error, PermissionError) or error_code(error) == "InvalidRange":
                    return None
                raise
        return data if len(data) <= size else None

    def parts(self, name: str, size: int) -> Iterator[bytes]:
        if size <= PART_BYTES and (data := self._get_small(name, size)) is not None:
            yield data
            return
        if not self.exists(name):
            raise FileNotFoundError(name)
        with self._translate_errors():
            stored_size = self._call("size", f"{self._root}/{name}")
            for start in range(0, stored_size, PART_BYTES):
                yield self._download(name, start, min(start + PART_BYTES, stored_size))

    def write(self, name: str, data: bytes) -> None:
        self._put(name, lambda system, path: system.pipe_file(path, data), len(data))

    def create(self, name: str, data: bytes) -> None:
        def put(system: Any, path: str) -> None:
            system.pipe_file(path, data, mode="create")

        try:
            self._put(name, put, len(data))
        except UnreachableLocation:
            if self.exists(name):  # s3fs recognizes only Amazon's wording of that refusal
                raise FileExistsError(name) from None
            raise

    def upload(self, name: str, source: IO[bytes]) -> None:
        def put(system: Any, path: str) -> None:
            source.seek(0)
            with system.open(path, "wb", block_size=PART_BYTES) as file:
                shutil.copyfileobj(source, file, PART_BYTES)

        if self._connection.has_deadlines:
            self._put(name, put)
        else:  # an abandoned attempt may continue, so attempts cannot share a file position
            source.seek(0)
            self.write(name, source.read())

    def _put(self, name: str, put: Callable[[Any, str], object], size: int = 0) -> None:
        path = f"{self._root}/{name}"

        def put_in_folder(system: Any) -> None:
            try:
                put(system, path)
            except FileNotFoundError:
                self._check_bucket()
                system.makedirs(path.rpartition("/")[0], exist_ok=True)
                put(system, path)

        with self._translate_errors():
            try:
                self._connection.run(put_in_folder, self._watchdog, size)
            except PermissionError as error:
                if cause_of(error) is not Cause.WRONG_SIGNATURE:
                    raise
                # Google reports a checksum as a wrong signature. A wrong secret fails this too.
                self._find(name)
                reason = Cause.CHECKSUM.describe(error)
                raise UnreachableLocation(f"{self.url}: {reason}") from error

    def move(self, name: str, target: str) -> None:
        try:
            with self._translate_errors():
                self._call("cp_file", f"{self._root}/{name}", f"{self._root}/{target}")
        except UnreachableLocation:
            if name in self._find(name):  # see `read`
                raise
            raise FileNotFoundError(name) from None
        self.remove(name)

    def remove(self, name: str) -> None:
        with self._translate_errors(), suppress(FileNotFoundError):  # as after a retry
            self._call("rm_file", f"{self._root}/{name}")

    def remove_empty_folders(self, folder: str) -> None:
        if _HAS_BUCKETS.match(self.url):
            return
        with self._translate_errors():
            for path, _, names in self._call("walk", f"{self._root}/{folder}", topdown=False):
                if not names:
                    with suppress(OSError):  # it has folders that are not empty
                        self._call("rmdir", path)

    def written_ms(self, name: str) -> int:
        with self._translate_errors():
            return int(self._call("modified", f"{self._root}/{name}").timestamp() * 1000)


def _to_stored_file(facts: dict[str, Any]) -> StoredFile:
    """Convert an entry of a listing by `fsspec`; its systems name the time differently."""
    written = facts.get("LastModified") or facts.get("last_modified") or facts.get("mtime")
    written_ms = int(written.timestamp() * 1000) if isinstance(written, datetime) else None
    return StoredFile(facts["size"], written_ms, facts.get("StorageClass") in _COLD)
