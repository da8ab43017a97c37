"""Containers without an engine: process 1, user 10001, a read-only root, and only their mounts."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from .images import USER, Image, InstalledCheckout, image_of

_AS_USER: Final = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--nnp")
Result = subprocess.CompletedProcess[str]


def volume(path: Path, owner: int = USER) -> Path:
    """Create the folder unless it exists, and return it."""
    if not path.exists():
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, owner, owner)
    return path


def scratch(parent: Path, name: str) -> Path:
    """Return a new folder that containers can write to."""
    path = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=volume(parent)))
    os.chown(path, USER, USER)
    return path


def replace_file(path: Path, content: bytes) -> None:
    if not path.exists() or path.read_bytes() != content:
        new = path.with_name(f".{path.name}")
        new.write_bytes(content)
        new.replace(path)


@dataclass
class Container:
    image: Path
    """The checkout whose image it runs."""
    address: str | None
    """Its network namespace; None for the host's."""
    log: Path
    environment: Mapping[str, str]
    mounts: Sequence[tuple[Path, str, bool]]
    """Each with its source, its target, and whether it is read-only. One must be at /etc."""
    working_folder: str = "/"
    has_init: bool = False
    needs_tests: bool = False
    """Whether it runs the checkout itself, for the tests' files and libraries."""
    process: subprocess.Popen[bytes] = field(init=False)

    def start(self, command: Sequence[str]) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._sandboxed(command),
                env=self._variables(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def run(self, command: Sequence[str]) -> Result:
        """Run `command` to its end in a new instance of the container."""
        return self._capture(self._sandboxed(command))

    def execute(self, command: Sequence[str]) -> Result:
        """Run `command` beside the started one."""
        enter = (
            "nsenter",
            f"--target={self._pid()}",
            "--net",
            "--pid",
            "--mount",
            "--root",
            "--wd",
        )
        return self._capture([*enter, *_AS_USER, *command])

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    def stop(self, grace_s: float) -> None:
        """Send SIGTERM, and SIGKILL after `grace_s`."""
        with suppress(OSError, subprocess.TimeoutExpired):
            os.kill(_child_of(self._pid()) if self.has_init else self._pid(), signal.SIGTERM)
            self.process.wait(grace_s)
        while self.is_running:
            self.kill()

    def kill(self) -> None:
        with suppress(OSError):
            os.kill(self._pid(), signal.SIGKILL)
            self.process.wait()

    def _pid(self) -> int:
        return _child_of(self.process.pid)

    def _file_system(self) -> Image:
        return InstalledCheckout(self.image) if self.needs_tests else image_of(self.image)

    def _variables(self) -> dict[str, str]:
        return {**self._file_system().environment(), **self.environment}

    def _capture(self, command: Sequence[str]) -> Result:
        return subprocess.run(
            command, env=self._variables(), input="", capture_output=True, text=True, check=False
        )

    def _sandboxed(self, command: Sequence[str]) -> list[str]:
        words = ["nsenter", f"--net=/run/netns/{self.address}"] if self.address else []
        words += ["bwrap", "--unshare-pid", "--dev", "/dev", "--proc", "/proc"]
        if not self.has_init:
            words.append("--as-pid-1")
        (etc,) = (source for source, target, _ in self.mounts if target == "/etc")
        volumes = []
        for source, target, is_read_only in self.mounts:
            if target != "/etc":
                volumes += ["--dir", str(Path(target).parent)]  # else only root can enter it
                volumes += ["--ro-bind" if is_read_only else "--bind", str(source), target]
        words += self._file_system().mount_options(etc, volumes)
        return [*words, "--remount-ro", "/", "--chdir", self.working_folder, *_AS_USER, *command]


def _child_of(pid: int) -> int:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    if not children:
        raise ProcessLookupError("the container is not running")
    return int(children[0])
