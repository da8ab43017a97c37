"""Machines and containers that run this host's own operating system.

They see the host's installed files under a writable overlay, with the product and its libraries in
`/opt/cute`, as on the deployment pages. A *machine* boots systemd; a *container* runs one command,
as a container engine would. Each uses a network namespace (`netns.py`), or only loopback.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

from .programs import why_missing

ROOT: Final = Path(__file__).parents[2]
PACKAGES: Final = ("client", "commands", "common", "node", "replication", "storage", "testing")
PYTHON: Final = shutil.which(f"python3.{sys.version_info.minor}", path="/usr/bin:/usr/local/bin")
"""The system's Python; other installations are in folders that a hardened service cannot see."""
STOP_TIMEOUT_S: Final = 60


def why_not() -> str | None:
    """Return the reason why machines cannot run here, or None."""
    if os.geteuid() != 0:
        return "a machine in a container needs root"
    if PYTHON is None:
        return "the system has no interpreter for this Python"
    if reason := why_missing("systemd-nspawn", "nsenter"):
        return reason
    if "overlay" not in Path("/proc/filesystems").read_text():
        return "this kernel has no overlay file system"
    return None


@contextmanager
def installed(layer: Path) -> Iterator[Path]:
    """Install the product in `/opt/cute` below `layer`, on a tmpfs."""
    _run("mount", "-t", "tmpfs", "product", str(layer))
    try:
        _install(layer / "opt/cute")
        yield layer
    finally:
        _run("umount", "--lazy", str(layer))


def _install(home: Path) -> None:
    _run(PYTHON, "-m", "venv", "--without-pip", str(home))
    (libraries,) = home.glob("lib/python*/site-packages")
    unfinished = shutil.ignore_patterns("*.pyc.*")  # other processes are writing bytecode
    for source in {*_installed_paths("cute-logger-cluster", "node"), *_installed_paths("pyarrow")}:
        if source.is_dir():
            shutil.copytree(source, libraries / source.name, ignore=unfinished)
        else:
            shutil.copy2(source, libraries)
    for package in PACKAGES:
        shutil.copytree(ROOT / package, libraries / "cute_logger" / package, ignore=unfinished)
    # As pip does: a service cannot write bytecode, and would compile at every start.
    _run(PYTHON, "-m", "compileall", "-q", str(libraries / "cute_logger"))
    command = home / "bin/cute"
    command.write_text(
        "#!/opt/cute/bin/python\nfrom cute_logger.commands.cli.main import main\n\nmain()\n"
    )
    command.chmod(0o755)


def _installed_paths(name: str, extra: str = "") -> Iterator[Path]:
    """Yield the top-level files and folders of a distribution and of all that it requires."""
    installed = [each for each in sys.path if each.endswith("site-packages")]  # not the checkout
    (found,) = distributions(name=name, path=installed)
    for top in {file.parts[0] for file in found.files or ()}:
        if not top.startswith(("..", "__pycache__", "__editable__")):
            yield Path(found.locate_file(top))
    for each in map(Requirement, found.requires or ()):
        if each.marker is None or each.marker.evaluate({"extra": extra}):
            yield from _installed_paths(each.name)


class Machine:
    """A machine or container: `build` mounts its file system at `root`, and `remove` ends it."""

    def __init__(self, disk: Path, product: Path, network: str | None = None) -> None:
        """Prepare a machine in the empty folder `disk`.

        `product` is the folder that `installed` yields, and `network` the path of a network
        namespace.
        """
        self.root = disk / "root"
        self._disk = disk
        self._product = product
        self._place = "--private-network"
        if network is not None:
            self._place = f"--network-namespace-path={network}"
        self._container: subprocess.Popen[bytes] | None = None

    def build(self) -> None:
        """Mount the machine's disk, which is in memory."""
        _run("mount", "-t", "tmpfs", "machine", str(self._disk))
        for name in ("written", "work", "root"):
            (self._disk / name).mkdir()
        layers = f"lowerdir={self._product}:/,upperdir={self._disk}/written"
        options = f"{layers},workdir={self._disk}/work"
        _run("mount", "-t", "overlay", "machine", "-o", options, str(self.root))

    def boot(self, service: str) -> None:
        """Boot the machine into this service and its dependencies, without waiting."""
        self._start("--boot", f"systemd.unit={service}")

    def start_container(
        self,
        command: Iterable[str],
        *,
        user: int,
        environment: Mapping[str, str],
        mounts: Mapping[Path, str],
    ) -> None:
        """Run one command with a read-only root and no capabilities."""
        for target in mounts.values():
            (self.root / target[1:]).mkdir(parents=True, exist_ok=True)
        self._start(
            *("--read-only", "--tmpfs=/tmp", "--as-pid2"),
            *(f"--setenv={name}={value}" for name, value in environment.items()),
            *(f"--bind={source}:{target}" for source, target in mounts.items()),
            # The image has no such user, so systemd-nspawn cannot find it.
            *("--", "setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"),
            *("--bounding-set=-all", "--inh-caps=-all", "--no-new-privs", *command),
        )

    def _start(self, *arguments: str) -> None:
        base = ("systemd-nspawn", "--quiet", "--register=no", "--keep-unit", "-D", str(self.root))
        with (self._disk / "console").open("wb") as console:
            self._container = subprocess.Popen(
                [*base, self._place, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )

    @property
    def console(self) -> str:
        """Return the machine's console output."""
        return (self._disk / "console").read_text(errors="replace")

    def run(self, *command: str) -> str:
        """Run a command on the machine and return what it prints, whatever its exit status."""
        inside = ("nsenter", "--target", self.init(), "--all", *command)
        done = subprocess.run(inside, capture_output=True, text=True, check=False)
        return (done.stdout + done.stderr).strip()

    def init(self) -> str:
        """Return the host's pid of the machine's init process, or "0" if it has not started."""
        assert self._container is not None
        process = self._container.pid
        return Path(f"/proc/{process}/task/{process}/children").read_text().strip() or "0"

    def remove(self) -> None:
        if self._container is not None:
            self._container.send_signal(signal.SIGTERM)
            try:
                self._container.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self._container.kill()
                self._container.wait()
        for place in (self.root, self._disk):
            subprocess.run(["umount", "--lazy", str(place)], check=False, capture_output=True)


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True)
