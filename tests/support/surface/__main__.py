"""Record a release's public surface: `python -m support.surface VERSION COMMIT`, oldest first."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from ..tar import extract
from .builds import facts_of
from .released import add_release

version, commit = sys.argv[1:]
with TemporaryDirectory() as folder:
    packed, build = Path(folder, "release.tar"), Path(folder, "build")
    subprocess.run(["git", "archive", "--prefix=cute_logger/", "-o", packed, commit], check=True)
    extract(packed, build)
    (build / "cute_logger" / "__init__.py").touch()  # the first release has none
    add_release(version, facts_of(Path(folder), build))
