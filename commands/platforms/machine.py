"""The ports and the clock of a machine that runs nodes: Linux or macOS."""

from __future__ import annotations

import socket
import sys
from typing import Final

_TIME_ERROR: Final = 5
"""The result of adjtimex(2) if the clock is not synchronized."""
_TIMEX_BYTES: Final = 512
"""A buffer larger than `struct timex` on every platform."""


def claim_port(host: str, port: int) -> socket.socket:
    """Claim a TCP port against another `cute up`, without binding it. Raises OSError.

    The claim ends when the socket is closed, however the process exits. It is an abstract name on
    Linux, and elsewhere the UDP port of the same number.
    """
    is_linux = sys.platform == "linux"
    claim = socket.socket(socket.AF_UNIX) if is_linux else socket.socket(type=socket.SOCK_DGRAM)
    try:
        claim.bind(f"\0cute-up-{port}" if is_linux else (host, port))
    except OSError:
        claim.close()
        raise
    return claim


def is_clock_synchronized() -> bool:
    import ctypes  # here, to keep it out of the start of `cute up`

    libc = ctypes.CDLL(None, use_errno=True)
    adjust = getattr(libc, "adjtimex", None) or libc.ntp_adjtime  # as macOS calls it
    return adjust(ctypes.create_string_buffer(_TIMEX_BYTES)) not in (-1, _TIME_ERROR)
