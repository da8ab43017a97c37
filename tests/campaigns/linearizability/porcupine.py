"""Building and running the checker in `checker/`."""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from .history import History

BUILD: Final = Path(__file__).parents[3] / "build" / "linearizability"
ACCEPTED: Final = "accepted"
_SOURCE: Final = Path(__file__).with_name("checker")
_BINARY: Final = BUILD / "checker"


@dataclass
class Violation:
    """A call that no order explains, and the forbidden effect of another call that would."""

    call: str
    cause: str
    culprit: str


@dataclass
class Verdict:
    result: str
    """One of "accepted", "rejected" and "timed out"."""
    violations: list[Violation] = field(default_factory=list)


def build() -> None:
    """Run the checker's own tests, and build it."""
    for command in ["go", "test", "-vet=off", "."], ["go", "build", "-o", str(_BINARY)]:
        subprocess.run(command, cwd=_SOURCE, env=os.environ | {"CGO_ENABLED": "0"}, check=True)


def check(history: History, path: Path, timeout_s: float) -> Verdict:
    """Check a history. Unless it is accepted, it stays at `path`, beside its visualization."""
    history.save(path)
    command = [str(_BINARY), f"-timeout={timeout_s:f}s", str(path)]
    process = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if process.returncode not in (0, 1):
        process.check_returncode()
    verdict = msgspec.json.decode(process.stdout, type=Verdict)
    if verdict.result == ACCEPTED:
        path.unlink()
    return verdict
