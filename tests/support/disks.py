"""Disks that lose power or fill up: ext4 on a file, mounted through a loop device.

The journal is committed every 300 s and replaced files are not flushed early, so that only what was
fsynced survives `lose_power`, as on a machine with much memory.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import struct
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Final

from .programs import why_missing

MIB: Final = 1 << 20
FS_IOC_SHUTDOWN: Final = 0x8004587D
NO_LOG_FLUSH: Final = 2
_FORGETFUL: Final = "noauto_da_alloc,commit=300"
_FILLER: Final = "filler"
_PREFIX: Final = "cute-disk"
_OWNED: Final = re.compile(rf" (?=(\S+/{_PREFIX}-(\d+)) )")


def why_not() -> str | None:
    """Return the reason why such disks are unavailable here, or None."""
    if os.geteuid() != 0:
        return "loop devices need root"
    if reason := why_missing("mount", "umount", "mkfs.ext4"):
        return reason
    with tempfile.TemporaryDirectory() as folder:
        try:
            with closing(Disk(Path(folder), size_bytes=8 * MIB)) as disk:
                disk.lose_power()
                disk.remount()
        except (OSError, subprocess.CalledProcessError) as error:
            return f"no ext4 on loop devices here: {error}"
    return None


class Disk:
    """An ext4 image that is mounted at `root`, below `folder`. Setup raises CalledProcessError."""

    def __init__(self, folder: Path, size_bytes: int, options: str = _FORGETFUL) -> None:
        _sweep()
        self._options = options
        self.root = folder / f"{_PREFIX}-{os.getpid()}"
        self._image = folder / "image"
        self.root.mkdir(parents=True)
        with self._image.open("wb") as image:
            image.truncate(size_bytes)
        _run("mkfs.ext4", "-q", "-m", "0", "-F", str(self._image))
        self._mount()

    def lose_power(self) -> None:
        """Keep what was fsynced and drop everything else; later writes fail with EIO."""
        descriptor = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def remount(self) -> None:
        """Remount the disk, which replays its journal. No file on it may be open."""
        _run("umount", str(self.root))
        self._mount()

    def fill(self, leave_bytes: int = 0) -> None:
        """Fill all free space except `leave_bytes`."""
        descriptor = os.open(self.root / _FILLER, os.O_WRONLY | os.O_CREAT)
        try:
            size, step = os.fstat(descriptor).st_size, 16 * MIB
            while step >= 1024:
                if step > self._free_bytes() - leave_bytes:
                    step //= 4
                    continue
                try:
                    os.posix_fallocate(descriptor, size, step)
                    size += step
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step //= 4
        finally:
            os.close(descriptor)

    def _free_bytes(self) -> int:
        state = os.statvfs(self.root)
        return state.f_bavail * state.f_frsize

    def make_room(self) -> None:
        (self.root / _FILLER).unlink(missing_ok=True)

    def close(self) -> None:
        """Unmount the disk in any state, which also releases the loop device."""
        if os.path.ismount(self.root):
            done = subprocess.run(["umount", str(self.root)], check=False, capture_output=True)
            if done.returncode != 0:
                _run("umount", "--lazy", str(self.root))
        self._image.unlink(missing_ok=True)

    def _mount(self) -> None:
        _run("mount", "-o", f"loop,{self._options}", str(self._image), str(self.root))


def _sweep() -> None:
    """Unmount the disks that killed processes left behind."""
    for root, owner in _OWNED.findall(Path("/proc/self/mountinfo").read_text()):
        if not os.path.exists(f"/proc/{owner}"):
            subprocess.run(["umount", root], check=False, capture_output=True)


def _run(*words: str) -> None:
    subprocess.run(words, check=True, capture_output=True, text=True)
