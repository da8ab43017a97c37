"""The state of a socket's send buffer."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress


def unacknowledged_bytes(connection: socket.socket | None) -> int:
    """Return the bytes that the kernel still holds for the peer; 0 except on Linux."""
    if sys.platform == "linux" and connection is not None:
        import fcntl
        import termios

        with suppress(OSError, ValueError):  # it is closed
            count = fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(4))
            return int.from_bytes(count, sys.byteorder)
    return 0
