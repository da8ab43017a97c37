"""Extract tar files on every supported version of Python."""

from __future__ import annotations

import tarfile
from pathlib import Path


def extract(path: Path, folder: Path) -> None:
    """Extract the tar file `path` into `folder`."""
    with tarfile.open(path) as archive:
        # Debian 12 has Python 3.11.2, and the argument `filter` needs 3.11.4.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
