"""Backup locations: a folder, or object storage that `fsspec` knows.

Files have names relative to the location, with "/" between their parts. A file that exists is whole
and durable, and is never written again. Every method blocks, and may be called by several threads.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Protocol, TypeVar
from urllib.parse import unquote

from cute_logger.storage.errors import StorageError
from cute_logger.storage.filesystem import OS_FILES, share_owner

from ..setting_values import parse_path

PARTIAL_SUFFIX = ".partial"
_HAS_BUCKETS = re.compile("s3a?:|gcs?:|gs:|az:|abfss?:")
"""Schemes of storage that needs no folders, and whose buckets are never created here."""
_NOISE = re.compile(
    r"An error occurred \(.*?\) when .*?: |\?list-type=[^\" ]*"
    r"|Parameter validation failed:\s*|: Bucket name must match.*"
)
"""Boilerplate in the error messages of Amazon's library."""
SYNC_BYTES = 1 << 20
"""Bytes per fsync: the fsync of a node on the same disk waits behind all unsynced writes."""
READS_AHEAD = 3
_MAKING_FOLDER = threading.Lock()
"""Keeps other threads out of a new folder until it has its owner, which their files inherit."""

K = TypeVar("K")
T = TypeVar("T")


class InvalidLocation(StorageError):
    """The URL names no usable location, or a package that it needs is not installed."""


class UnreachableLocation(StorageError):
    """The location cannot be reached; the message says which, and why."""


class BackupLocation(Protocol):
    url: str

    def sizes(self, folder: str = "") -> dict[str, int]:
        """Return the bytes of every file below `folder`, by name; none if it is not there."""
        ...

    def read(self, name: str) -> bytes: ...

    def write(self, name: str, data: bytes) -> None: ...

    def remove(self, name: str) -> None: ...

    def age_s(self, name: str) -> float:
        """Return how long ago the file was written."""
        ...


def read_ahead(read: Callable[[K], T], files: Iterable[K]) -> Iterator[T]:
    """Read files in order, several at a time."""
    waiting: deque[Future[T]] = deque()
    with ThreadPoolExecutor(READS_AHEAD) as readers:
        for file in files:
            waiting.append(readers.submit(read, file))
            if len(waiting) == READS_AHEAD:
                yield waiting.popleft().result()
        while waiting:
            yield waiting.popleft().result()


def location_at(url: str) -> BackupLocation:
    """Return the location that `url` names. Raises InvalidLocation."""
    scheme, is_url, rest = url.strip().partition("://")
    scheme = scheme.lower()
    if not is_url or scheme == "file":
        return Folder(_folder_of(url.strip(), rest if is_url else None))
    if scheme in ("http", "https"):
        server = f"{scheme}://{rest.partition('/')[0]}"
        raise InvalidLocation(f"{url}: expected s3://bucket/folder, with AWS_ENDPOINT_URL={server}")
    try:
        import fsspec.core
    except ImportError as error:
        raise InvalidLocation(f"{url} is not a folder; s3://… needs `pip install s3fs`") from error
    try:
        system, root = fsspec.core.url_to_fs(f"{scheme}://{rest}")
    except (ImportError, ValueError) as error:
        raise InvalidLocation(f"{url}: {error}") from error
    if not root.strip("/"):
        raise InvalidLocation(f"{url} has no bucket name: expected s3://bucket/folder")
    return ObjectStorage(f"{scheme}://{rest.rstrip('/')}", system, root)


def _folder_of(url: str, rest: str | None) -> str:
    """Return a folder's absolute path; `rest` is the part after `file://`, if any."""
    if rest is not None:
        rest = unquote(rest.removeprefix("localhost"))
        if not rest.startswith("/"):
            raise InvalidLocation(f"{url} refers to another host: expected file:///folder")
    try:
        path = os.path.abspath(parse_path(url if rest is None else rest))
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

    def sizes(self, folder: str = "") -> dict[str, int]:
        found = {}
        with suppress(FileNotFoundError, NotADirectoryError):
            os.scandir(self._root / folder).close()  # `rglob` treats an unreadable folder as empty
        for path in (self._root / folder).rglob("*"):
            with suppress(FileNotFoundError):  # removed meanwhile
                if path.is_file():
                    found[str(path.relative_to(self._root))] = path.stat().st_size
        return found

    def read(self, name: str) -> bytes:
        return (self._root / name).read_bytes()

    def write(self, name: str, data: bytes) -> None:
        path = str(self._root / name)
        folder, partial = os.path.dirname(path), f"{path}.{os.getpid()}{PARTIAL_SUFFIX}"
        with _MAKING_FOLDER:
            if not os.path.isdir(folder):
                OS_FILES.make_folder(folder)
                OS_FILES.sync_folder(os.path.dirname(os.path.abspath(folder)))
        try:
            with open(partial, "wb") as file:
                for start in range(0, len(data), SYNC_BYTES):
                    file.write(memoryview(data)[start : start + SYNC_BYTES])
                    file.flush()
                    os.fsync(file.fileno())
            share_owner(partial)
        except OSError as error:
            with suppress(OSError):
                os.unlink(partial)  # a full disk needs the room
            raise OSError(error.errno, error.strerror, folder) from error
        OS_FILES.rename(partial, path)
        OS_FILES.sync_folder(folder)

    def remove(self, name: str) -> None:
        (self._root / name).unlink(missing_ok=True)

    def age_s(self, name: str) -> float:
        return time.time() - (self._root / name).stat().st_mtime


class ObjectStorage:
    """A location in object storage. It touches only files below its URL, where it has rights."""

    def __init__(self, url: str, system: Any, root: str) -> None:
        self.url = re.sub("//[^/]*@", "//", url)
        """The address, without a password."""
        self._system = system
        self._root = root.rstrip("/")

    @contextmanager
    def _told(self) -> Iterator[None]:
        """Raise any error of the storage library as UnreachableLocation, except a missing file."""
        try:
            yield
        except (FileNotFoundError, UnreachableLocation):
            raise
        except Exception as error:
            reason = _NOISE.sub("", str(error))
            if isinstance(error, PermissionError):
                rights = "valid credentials with list, read, write and delete permissions"
                reason = f"access denied ({reason.rstrip('.')}); requires {rights}"
            elif type(error).__name__ == "NoCredentialsError":
                reason = "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            raise UnreachableLocation(f"{self.url}: {reason or type(error).__name__}") from error

    def _check_bucket(self) -> None:
        """Raise UnreachableLocation if "not found" can only mean that the bucket is missing."""
        if _HAS_BUCKETS.match(self.url):
            raise UnreachableLocation(f"{self.url}: no such bucket") from None

    def sizes(self, folder: str = "") -> dict[str, int]:
        with self._told():
            self._system.invalidate_cache()
            # Without a prefix s3fs asks of an empty folder whether it is a file.
            prefix = f"{folder}/" if folder else ""
            try:
                found = self._system.find(self._root, prefix=prefix, detail=True)
            except FileNotFoundError:
                self._check_bucket()
                return {}
        names = {path[len(self._root) + 1 :]: facts["size"] for path, facts in found.items()}
        return {name: size for name, size in names.items() if name.startswith(prefix)}

    def read(self, name: str) -> bytes:
        try:
            with self._told():
                data: bytes = self._system.cat_file(f"{self._root}/{name}")
        except UnreachableLocation:
            # S3 reports a missing file as access denied, unless the caller may list the bucket.
            if name in self.sizes(name.rpartition("/")[0]):
                raise
            raise FileNotFoundError(name) from None
        return data

    def write(self, name: str, data: bytes) -> None:
        path = f"{self._root}/{name}"
        with self._told():
            try:
                self._system.pipe_file(path, data)
            except FileNotFoundError:
                self._check_bucket()
                self._system.makedirs(path.rpartition("/")[0], exist_ok=True)
                self._system.pipe_file(path, data)

    def remove(self, name: str) -> None:
        with self._told():
            self._system.rm_file(f"{self._root}/{name}")

    def age_s(self, name: str) -> float:
        with self._told():
            modified: float = self._system.modified(f"{self._root}/{name}").timestamp()
        return time.time() - modified
