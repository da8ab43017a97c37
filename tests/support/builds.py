"""Earlier releases, which run beside this build in upgrade tests.

`tests/builds` has the node and client code of each release, created by

    git archive --prefix=cute_logger/ COMMIT client node replication storage \
        ':!*.md' ':!replication/sim' ':!node/cli/bench*' | xz -9e

with `c6088e5` for 0.1.0, the last build before there were feature levels, `cd6838a` for 0.2.0,
which has level 5, `e6792969` for 0.3.0, which has level 6, `059556b5` for 0.4.0, which has
level 7, `9fb43aec` for 0.5.0 and `8ad806b1` for 0.6.0, which have the same level, `2afee71b` for
0.7.0, which has level 8, and `aa297672` for 0.8.0, `846eb8ab` for 0.9.0, `1415467a` for 0.10.0 and
`454040ab` for 0.11.0, which have level 9.
From 0.2.0 on they are without the web UI and `node/cli/{health,certs}`.
From 0.3.0 on they have `__init__.py` and `common`.
From 0.6.0 on they also have `history.py` and `node/cli/health`, and lack `node/{bench,certs}`.
From 0.8.0 on they have `commands`, without its `bench` and `certs` and those of its `cli`.
"""

from __future__ import annotations

import re
import tempfile
import zlib
from contextlib import suppress
from pathlib import Path

from .tar import extract

_BUILDS = Path(__file__).parents[1] / "builds"
_UNPACKED = Path(__file__).parents[2] / "build" / "releases"
LEVEL_1 = _BUILDS / "level-1.tar.xz"
LEVEL_5 = _BUILDS / "level-5.tar.xz"
LEVEL_6 = _BUILDS / "level-6.tar.xz"
LEVEL_7 = _BUILDS / "level-7.tar.xz"
RELEASE_0_5 = _BUILDS / "release-0.5.0.tar.xz"
RELEASE_0_6 = _BUILDS / "release-0.6.0.tar.xz"
RELEASE_0_7 = _BUILDS / "release-0.7.0.tar.xz"
RELEASE_0_8 = _BUILDS / "release-0.8.0.tar.xz"
RELEASE_0_9 = _BUILDS / "release-0.9.0.tar.xz"
RELEASE_0_10 = _BUILDS / "release-0.10.0.tar.xz"
RELEASE_0_11 = _BUILDS / "release-0.11.0.tar.xz"
_CLAIMED_VERSIONS = {
    LEVEL_1: "0.1.0",
    LEVEL_5: "0.1.0",
    LEVEL_6: "0.3.0",
    LEVEL_7: "0.4.0",
    RELEASE_0_5: "0.5.0",
    RELEASE_0_6: "0.6.0",
    RELEASE_0_7: "0.7.0",
    RELEASE_0_8: "0.8.0",
    RELEASE_0_9: "0.9.0",
    RELEASE_0_10: "0.10.0",
    RELEASE_0_11: "0.11.0",
}
"""The version in each build's package metadata."""


def command_of(build: Path, folder: Path | None = None) -> tuple[str, ...]:
    """Return a command prefix that runs Python with the release `build` instead of this checkout.

    The release is unpacked once, and shared by all tests. Pass `folder` for a private copy.
    """
    checksum = zlib.crc32(build.read_bytes() + Path(__file__).read_bytes())
    if folder is not None:
        _unpack(build, folder)
    elif not (folder := _UNPACKED / f"{checksum:08x}").exists():
        _UNPACKED.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_UNPACKED) as scratch:
            _unpack(build, Path(scratch, "build"))
            with suppress(OSError):  # another process was first
                Path(scratch, "build").rename(folder)
        assert folder.exists()
    return "env", f"PYTHONPATH={folder}"


def held_at_level(level: int, folder: Path) -> tuple[str, ...]:
    """Return a command prefix that runs this checkout with `level` as its highest feature level.

    Such nodes store what they would in a cluster with an older member. Creates `folder`.
    """
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(
        f"from cute_logger.replication import levels\nlevels.NEWEST_LEVEL = {level}\n"
    )
    return "env", f"PYTHONPATH={folder}"


def next_release(folder: Path) -> tuple[str, ...]:
    """Return a command prefix that runs this checkout with one more feature level.

    From that level on, its checkpoints have a section of a new type. Creates `folder`.
    """
    folder.mkdir()
    (folder / "sitecustomize.py").write_bytes((_BUILDS / "next_release.py").read_bytes())
    return "env", f"PYTHONPATH={folder}"


def variables_of(prefix: tuple[str, ...]) -> dict[str, str]:
    """Return the environment variables that a command prefix sets; none for an empty one."""
    return dict(each.split("=", 1) for each in prefix[1:])


def _unpack(build: Path, folder: Path) -> None:
    extract(build, folder)
    _join_kafka_writes(folder)
    # Without it Python takes the installed package instead.
    (folder / "cute_logger" / "__init__.py").touch()
    version = _CLAIMED_VERSIONS[build]
    about = folder / f"cute_logger_cluster-{version}.dist-info"
    about.mkdir()
    (about / "METADATA").write_text(f"Name: cute-logger-cluster\nVersion: {version}\n")


def _join_kafka_writes(folder: Path) -> None:
    """Replace `writelines` in a release's Kafka code by what it does in Python 3.11.

    From Python 3.12 on, it makes nodes up to 0.5.0 hang or spin, for example when a client leaves
    before its response. Tests would fail by chance. The bytes that are sent stay the same.
    """
    for path in (folder / "cute_logger/node/kafka").rglob("*.py"):
        source = path.read_bytes()
        path.write_bytes(re.sub(rb"\.writelines\((.+)\)\n", rb'.write(b"".join(\1))\n', source))
