"""Messages that cannot go through `logging`, because its handler may be what has failed."""

from __future__ import annotations

from contextlib import suppress
from typing import Any


def write_line(file: Any, text: str) -> None:
    """Write a line to `file`, which is None in a program without a console. Never raises."""
    if file is not None:
        # It may be closed, interrupted by a signal, or a substitute without `flush`.
        with suppress(Exception):
            file.write(f"{text}\n")
            file.flush()
