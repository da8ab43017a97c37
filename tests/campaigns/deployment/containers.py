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

from support.pods import image_environment

USER: Final = 10001
_AS_USER: Final = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--nnp")
Result = subprocess.CompletedProcess[str]


def compile_image(checkout: Path) -> None:
    """Write the bytecode that the real image has. A container cannot, and would start slowly."""
    script = (
        "import compileall, cute_logger.node.node, rich.progress\n"
        "compileall.compile_dir(cute_logger.__path__[0], quiet=1)"
    )
    subprocess.run([checkout / ".venv/bin/python", "-Pc", script], check=True)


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
    """A checkout that is installed in its `.venv`."""
    address: str | None
    """Its network namespace; None for the host's."""
    log: Path
    environment: Mapping[str, str]
    mounts: Sequence[tuple[Path, str, bool]]
    """Each with its source, its target, and whether it is read-only."""
    working_folder: str = "/"
    has_init: bool = False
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

    def _variables(self) -> dict[str, str]:
        path = f"{self.image}/.venv/bin:/usr/bin:/bin"
        return {
            "PATH": path,
            "LANG": "C.UTF-8",
            **image_environment(self.image),
            **self.environment,
        }

    def _capture(self, command: Sequence[str]) -> Result:
        return subprocess.run(
            command, env=self._variables(), input="", capture_output=True, text=True, check=False
        )

    def _sandboxed(self, command: Sequence[str]) -> list[str]:
        words = ["nsenter", f"--net=/run/netns/{self.address}"] if self.address else []
        words += ["bwrap", "--unshare-pid", "--dev", "/dev", "--proc", "/proc"]
        if not self.has_init:
            words.append("--as-pid-1")
        for source, target, is_read_only in self.mounts:
            words += ["--dir", str(Path(target).parent)]  # else only root can enter it
            words += ["--ro-bind" if is_read_only else "--bind", str(source), target]
        python = (self.image / ".venv/bin/python").resolve().parents[1]
        for path in map(Path, ("/usr", "/bin", "/lib", "/lib64", python, self.image)):
            words += ["--dir", str(path.parent), "--ro-bind-try", str(path), str(path)]
        return [*words, "--remount-ro", "/", "--chdir", self.working_folder, *_AS_USER, *command]


def _child_of(pid: int) -> int:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    if not children:
        raise ProcessLookupError("the container is not running")
    return int(children[0])
