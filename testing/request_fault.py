"""A fault that waits for a request. The test, the nodes and the program share its state as files.

Files outlive a node that is killed, so a new leader continues where the last one stopped.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

LOSE_APPENDS: Final = "lose_appends"
LOSE_RESPONSES: Final = "lose_responses"
HOLD_BACK: Final = "hold_back"

RECORD: Final = "record"
BEFORE_COMMIT: Final = "before-commit"
COMMIT: Final = "commit"
APPEND: Final = "append"
MOMENTS: Final = (RECORD, BEFORE_COMMIT, COMMIT, APPEND)
"""The moments at which a program can be interrupted, besides the call of a function."""


@dataclass(frozen=True)
class RequestFault:
    """A fault's definition, which other processes receive as JSON."""

    kind: str
    """One of this module's constants, or `FILE.py:FUNCTION`."""
    folder: str
    """The folder for its state."""
    description: str
    stream: str | None = None
    group: str | None = None
    seconds: float | None = None
    """Its duration, from the first request that it meets."""
    skip: int = 0
    """The number of moments that pass before the program gets `signal`."""
    signal: int = 0
    process_group: int | None = None

    @property
    def was_met(self) -> bool:
        return Path(self.folder, "met").is_symlink()

    def mark_met(self) -> None:
        with suppress(FileExistsError):  # a link is created atomically with its content
            Path(self.folder, "met").symlink_to(str(time.monotonic()))

    @property
    def is_active(self) -> bool:
        if Path(self.folder, "ended").exists():
            return False
        if self.seconds is None or not self.was_met:
            return True
        met_at = float(os.readlink(Path(self.folder, "met")))
        return time.monotonic() < met_at + self.seconds

    def end(self) -> None:
        with suppress(FileNotFoundError):  # the cluster's folder was removed
            Path(self.folder, "ended").touch()

    def reach_moment(self) -> bool:
        """Count a moment. At the chosen one, signal the program and return True."""
        if self.was_met or not self.is_active:
            return False
        with Path(self.folder, "count").open("ab", buffering=0) as count:
            count.write(b".")
            if count.tell() != self.skip + 1:
                return False
        self.mark_met()  # first: the test may end as soon as the program has died
        assert self.process_group is not None
        signal_group(self.process_group, self.signal)
        return True


def signal_group(process_group: int, number: int) -> None:
    """Signal a process group, unless all its processes have exited."""
    with suppress(ProcessLookupError, PermissionError):  # macOS raises the second for zombies
        os.killpg(process_group, number)
