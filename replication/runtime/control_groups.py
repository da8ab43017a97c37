"""The control groups of this process, through which containers and systemd services set limits.

A limit on any ancestor binds too, and a machine may mount both versions of the hierarchy.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath


class KernelFiles:
    """One reading of files in /proc and in control groups.

    A file that exists but yields nothing counts with its contents in `last_texts`. So a passing
    error, such as a lack of descriptors, does not lift a limit.
    """

    def __init__(self, last_texts: Mapping[Path, str]) -> None:
        self.texts: dict[Path, str] = {}
        """The contents of the files that were read, for the next reading."""
        self._last_texts = last_texts

    def read(self, path: Path) -> str:
        """Return a file's contents; empty if it is missing."""
        try:
            text = os.fsdecode(path.read_bytes())
        except FileNotFoundError:
            return ""
        except OSError:
            text = ""
        self.texts[path] = text or self._last_texts.get(path, "")
        return self.texts[path]


def group_folders(root: Path, files: KernelFiles, controller: str) -> Iterator[Path]:
    """Yield the folders of the process's groups, and of their visible ancestors."""
    groups = _own_groups(root, files, controller)
    for line in files.read(root / "proc/self/mountinfo").splitlines():
        match line.split(" "):
            case [_, _, _, mounted, mount_point, *_, "-", kind, _, options] if kind in groups:
                if kind == "cgroup" and controller not in options.split(","):
                    continue
                group = groups[kind]
                top = _unescape(mounted)
                if group.is_relative_to(top) and ".." not in group.parts:
                    below = group.relative_to(top)
                    folder = root / _unescape(mount_point).lstrip("/")
                    yield from (folder / path for path in (below, *below.parents))


def _own_groups(root: Path, files: KernelFiles, controller: str) -> dict[str, PurePosixPath]:
    """Return the groups in which `controller` can act, by the type of their file system."""
    groups = {}
    for line in files.read(root / "proc/self/cgroup").splitlines():
        match line.split(":", 2):  # the path may contain colons
            case ["0", "", path]:
                groups["cgroup2"] = PurePosixPath(path)
            case [_, controllers, path] if controller in controllers.split(","):
                groups["cgroup"] = PurePosixPath(path)
    return groups


def _unescape(path: str) -> str:
    """Decode the octal escapes of a path in `mountinfo`."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), path)
