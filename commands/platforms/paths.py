"""Paths as users write them on Windows."""

from __future__ import annotations

import sys

from ...common.platforms import has_drive


def with_slashes(path: str) -> str:
    """Return a path with `/` between its parts, which every system accepts."""
    return path.replace("\\", "/") if sys.platform == "win32" else path


def from_url_path(path: str) -> str:
    """Return the local form of a file URL's path: on Windows, `/C:/logs` is `C:/logs`."""
    return path[1:] if has_drive(path[1:]) else path
