"""The mark by which nodes and commands recognize a position of `cute history copy`."""

import re
from typing import Final

_NOTE: Final = re.compile(r"[0-9]+ [0-9]+ history-[0-9a-f]{8}( |$)")


def is_history_note(metadata: str) -> bool:
    """Return whether a commit's metadata is that of a copy, whatever its group's name."""
    return _NOTE.match(metadata) is not None
