"""Helpers for tests in which root works in a folder that belongs to another user."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

OWNER = 10001, 10002
"""A user id and group id that are unused on this machine."""

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="giving files to another user needs root")


def give_away(folder: Path) -> Path:
    """Change the owner of the folder and its contents to another user."""
    for path in (folder, *folder.rglob("*")):
        os.chown(path, *OWNER)
    return folder


def of_others(folder: Path) -> list[str]:
    """Return the paths in the folder that do not belong to `OWNER`."""
    found = [
        path for path in folder.rglob("*") if (path.stat().st_uid, path.stat().st_gid) != OWNER
    ]
    return sorted(str(path.relative_to(folder)) for path in found)
