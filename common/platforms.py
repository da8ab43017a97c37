"""Differences between Linux, macOS and Windows that concern several packages."""

from __future__ import annotations

import errno
import ntpath
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Final

_F_GETPATH: Final = 50
_MAC_PATH_BYTES: Final = 1024


class UnsupportedPlatform(RuntimeError):
    """The feature does not work on this operating system."""


def is_unix() -> bool:
    return sys.platform != "win32"


def require_unix(feature: str) -> None:
    """Raise UnsupportedPlatform on Windows."""
    if not is_unix():
        raise UnsupportedPlatform(f"{feature} needs Linux or macOS: on Windows, run it in WSL 2")


def has_drive(path: str) -> bool:
    """Return whether this is Windows, and the path starts with a drive or a network share."""
    return sys.platform == "win32" and bool(ntpath.splitdrive(path)[0])


def descriptor_path(descriptor: int) -> str:
    """Return the path of an open file. Raises OSError if the system does not report it."""
    if sys.platform == "win32":
        raise OSError(errno.ENOSYS, "the path of an open file is unknown on Windows")
    if sys.platform == "darwin":
        import fcntl

        padded = fcntl.fcntl(descriptor, _F_GETPATH, bytes(_MAC_PATH_BYTES))
        return os.fsdecode(padded.partition(b"\0")[0])
    return os.readlink(f"/proc/self/fd/{descriptor}")


@contextmanager
def readable_path(content: bytes, *, is_secret: bool) -> Iterator[str]:
    """Yield a path from which `content` can be read once. A secret is never written to a disk.

    Raises OSError.
    """
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("content"), "wb") as memory:
            memory.write(content)
            memory.flush()
            yield f"/proc/self/fd/{memory.fileno()}"
    elif is_secret:
        with _filled_pipe(content) as path:
            yield path
    else:
        from tempfile import TemporaryDirectory  # here, to keep it out of every command's start

        with TemporaryDirectory() as folder:  # Windows cannot open a NamedTemporaryFile twice
            path = os.path.join(folder, "content")
            with open(path, "wb") as copy:
                copy.write(content)
            yield path


@contextmanager
def _filled_pipe(content: bytes) -> Iterator[str]:
    if sys.platform == "win32":
        raise OSError(errno.ENOSYS, "a private key cannot be converted in memory on Windows")
    reading, writing = os.pipe()
    try:
        with open(writing, "wb", buffering=0) as pipe:
            os.set_blocking(writing, False)
            if pipe.write(content) != len(content):
                raise OSError(errno.EFBIG, "it is too long to convert in memory")
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)


def tcp_option(name: str) -> int | None:
    """Return this system's number for the TCP option that Linux calls `name`; None without one."""
    if sys.platform == "darwin" and name == "TCP_KEEPIDLE":
        name = "TCP_KEEPALIVE"
    return getattr(socket, name, None)


def set_tcp_options(connection: socket.socket, **options: int) -> None:
    """Set those of the TCP options, named as on Linux, that this system has."""
    for name, value in options.items():
        if (option := tcp_option(name)) is not None:
            with suppress(OSError):  # macOS refuses once the peer has reset the connection
                connection.setsockopt(socket.IPPROTO_TCP, option, value)


def enable_keepalive(connection: socket.socket, **options: int) -> None:
    """Turn on TCP keepalive, with options as for `set_tcp_options`."""
    with suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    set_tcp_options(connection, **options)


def to_local_time(moment: datetime) -> datetime:
    """Return `moment.astimezone()`.

    Windows knows local time only from 1970 to 3000. For other times, today's offset applies.
    """
    try:
        return moment.astimezone()
    except OSError:
        zone = datetime.now().astimezone().tzinfo
        return moment.astimezone(zone) if moment.tzinfo else moment.replace(tzinfo=zone)
