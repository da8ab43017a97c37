"""Differences between Linux, macOS and Windows that concern several packages."""

from __future__ import annotations

import sys


class UnsupportedPlatform(RuntimeError):
    """The feature does not work on this operating system."""


def require_unix(feature: str) -> None:
    """Raise UnsupportedPlatform on Windows."""
    if sys.platform == "win32":
        raise UnsupportedPlatform(f"{feature} needs Linux or macOS: on Windows, run it in WSL 2")
