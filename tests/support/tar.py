"""Extract tar files."""

from __future__ import annotations

import tarfile
from pathlib import Path


def extract(path: Path, folder: Path) -> None:
    """Extract the tar file `path` into `folder`."""
    with tarfile.open(path) as archive:
        archive.extractall(folder)
