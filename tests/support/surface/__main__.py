"""Record a release's public surface: `python -m support.surface VERSION COMMIT`, oldest first."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

from .builds import facts_of
from .released import add_release

version, commit = sys.argv[1:]
packed = subprocess.run(
    ["git", "archive", "--prefix=cute_logger/", commit], stdout=subprocess.PIPE, check=True
)
with TemporaryDirectory() as folder, tarfile.open(fileobj=BytesIO(packed.stdout)) as archive:
    build = Path(folder, "build")
    archive.extractall(build, filter="data")
    (build / "cute_logger" / "__init__.py").touch()  # the first release has none
    add_release(version, facts_of(Path(folder), build))
