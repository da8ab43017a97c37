"""A PostgreSQL server for a test, in its own folder, by default with only a Unix socket there."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

START_TIMEOUT_S = 60
OWNER = "postgres"
"""The user that runs the server, because PostgreSQL refuses to run as root."""


def programs() -> Path | None:
    """Return the folder with the newest server's programs, if there is one."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda each: each.parts[4])
    initdb = found[-1] if found else shutil.which("initdb")
    return Path(initdb).parent if initdb else None


@contextmanager
def postgres(
    binaries: Path, *, fsyncs: bool = False, port: int = 5432, options: Sequence[str] = ()
) -> Iterator[dict[str, str]]:
    """Run a server, and yield the environment variables that point clients to it."""
    user = OWNER if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="pg-") as folder:
        if user is not None:
            shutil.chown(folder, user)
        make = [binaries / "initdb", "--no-sync", "--auth=trust", f"--username={OWNER}", folder]
        subprocess.run(make, user=user, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        command = [
            binaries / "postgres",
            "-D",
            folder,
            "-k",
            folder,
            "-h",
            "",
            f"-p{port}",
            *options,
        ]
        command += [] if fsyncs else ["-F"]
        with (
            open(f"{folder}/log", "wb") as log,
            subprocess.Popen(command, user=user, cwd=folder, stderr=log) as server,
        ):
            try:
                deadline = time.monotonic() + START_TIMEOUT_S
                ready = [binaries / "pg_isready", "--quiet", "--host", folder, f"-p{port}"]
                while subprocess.run(ready, check=False).returncode != 0:
                    assert server.poll() is None, Path(folder, "log").read_text()
                    assert time.monotonic() < deadline
                    time.sleep(0.01)
                yield {"PGHOST": folder, "PGPORT": str(port), "PGUSER": OWNER, "PGDATABASE": OWNER}
            finally:
                server.kill()
