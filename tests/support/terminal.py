"""The output of `cute` on a terminal."""

from __future__ import annotations

import os
import pty
import subprocess

from .command import CUTE


def seen(*arguments: str) -> str:
    """Run `cute` on a new pseudo-terminal."""
    ours, terminal = pty.openpty()
    with subprocess.Popen([*CUTE, *arguments], stdin=terminal, stdout=terminal, stderr=terminal):
        os.close(terminal)
        parts = []
        while True:
            try:
                parts.append(os.read(ours, 65536))
            except OSError:  # the other end is closed
                break
    os.close(ours)
    return b"".join(parts).decode().replace("\r\n", "\n")
