"""Using strace to make a running process's system calls fail or take longer."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from .programs import why_missing

SYNCS: Final = "fdatasync,fsync"
WRITES: Final = "pwritev,pwritev2,pwrite64"
_ATTACH_S: Final = 60.0
_INJECTED: Final = re.compile(r"^\d+ +(\d+\.\d+) .*\((?:INJECTED|DELAYED)", re.MULTILINE)


def why_not() -> str | None:
    """Return the reason why strace cannot inject faults here, or None."""
    if reason := why_missing("strace"):
        return reason
    victim = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    try:
        Injection(victim.pid, SYNCS, "error=EIO", Path(os.devnull)).stop()
    except OSError as error:
        return str(error)
    finally:
        victim.kill()
        victim.communicate()
    return None


class Injection:
    """Makes strace apply `action` (`error=EIO`, `delay_exit=200000`) to a process's system calls.

    Raises OSError if the process cannot be traced.
    """

    def __init__(self, pid: int, calls: str, action: str, log: Path) -> None:
        self._log = log
        options = ("-ttt", "-e", f"trace={calls}", "-e", f"inject={calls}:{action}")
        self._tracer = attach(pid, log, *options)

    def injected_at(self) -> list[float]:
        """Return the times of the injections, in seconds since the epoch."""
        return [float(at) for at in _INJECTED.findall(self._log.read_text(errors="replace"))]

    def stop(self) -> None:
        """Detach strace; the process, if still running, continues normally."""
        detach(self._tracer)


def attach(pid: int, log: Path, *options: str) -> subprocess.Popen[bytes]:
    """Attach strace to all threads of the process. Raises OSError on failure."""
    tracer = subprocess.Popen(
        ["strace", "--follow-forks", "-qq", "-p", str(pid), "-o", str(log), *options],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    deadline = time.monotonic() + _ATTACH_S
    while not _is_traced(pid, tracer.pid):
        if tracer.poll() is not None or time.monotonic() > deadline:
            detach(tracer)
            raise OSError(f"strace could not attach to process {pid}")
        time.sleep(0.002)
    return tracer


def detach(tracer: subprocess.Popen[bytes]) -> None:
    tracer.terminate()
    tracer.wait(60)


def _is_traced(pid: int, tracer: int) -> bool:
    """Return whether all threads of the process have this tracer."""
    try:
        threads = list(Path(f"/proc/{pid}/task").iterdir())
        return all(f"TracerPid:\t{tracer}\n" in (t / "status").read_text() for t in threads)
    except OSError:
        return False
