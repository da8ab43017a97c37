"""Shifting the wall clocks of processes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

_SITE: Final = Path(__file__).parent / "shifted_clock"


class Clock:
    """The wall clock of the processes whose commands start with `prefix`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.jump(0)

    @property
    def prefix(self) -> tuple[str, ...]:
        """The command prefix that makes a Python process use this clock."""
        return ("env", f"PYTHONPATH={_SITE}", f"CLOCK_SHIFT_FILE={self._path}")

    def jump(self, shift_ms: int) -> None:
        """Set the clock to the true time plus `shift_ms`."""
        new = self._path.with_suffix(".new")
        new.write_text(str(shift_ms))
        os.replace(new, self._path)
