"""Differences between Linux, macOS and Windows that concern several packages."""

from __future__ import annotations

import errno
import ntpath
import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Final, NamedTuple

_F_GETPATH: Final = 50
_MAC_PATH_BYTES: Final = 1024
_TCP_NOTSENT_LOWAT: Final = {"linux": 25, "darwin": 0x201}
"""The option's number. Pythons that were built with old headers, as conda's, lack its name."""
_TCP_INFO: Final = struct.Struct("=24xI16xI8xI60xQ16xI")
"""Linux's tcpi_unacked, _last_data_sent, _last_ack_recv, _bytes_acked and _notsent_bytes."""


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


class TcpSendState(NamedTuple):
    """The kernel's account of the data that was written to a connection."""

    acked_bytes: int
    unsent_bytes: int
    unacked_packets: int
    since_ack_s: float
    idle_s: float
    """Time for which no data was sent, or nothing was acknowledged."""


def tcp_send_state(connection: socket.socket | None) -> TcpSendState | None:
    """Return the state of an open connection; None if the system does not report it."""
    if sys.platform != "linux" or connection is None:
        return None
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        packets, sent_ms, ack_ms, acked, unsent = _TCP_INFO.unpack(info)
    except OSError, struct.error:
        return None
    if not (acked or packets):  # an emulated kernel may leave the fields empty
        return None
    return TcpSendState(acked, unsent, packets, ack_ms / 1000, max(sent_ms, ack_ms) / 1000)


def limit_unsent_bytes(listening: socket.socket, size: int) -> None:
    """Let the kernel hold about `size` unsent bytes for each accepted connection, if it can.

    Unlike a limit on the send buffer, this leaves the bytes in flight on a long link alone.
    """
    if (option := _TCP_NOTSENT_LOWAT.get(sys.platform)) is not None:
        with suppress(OSError):  # an emulated kernel may lack the option
            listening.setsockopt(socket.IPPROTO_TCP, option, size)


def to_local_time(moment: datetime) -> datetime:
    """Return `moment.astimezone()`.

    Windows knows local time only from 1970 to 3000. For other times, today's offset applies.
    """
    try:
        return moment.astimezone()
    except OSError:
        zone = datetime.now().astimezone().tzinfo
        return moment.astimezone(zone) if moment.tzinfo else moment.replace(tzinfo=zone)
