"""Read a whole checkpoint at once, which nodes do in steps."""

from __future__ import annotations

from collections.abc import Iterable

from cute_logger.replication.state.sections import stream_states
from cute_logger.storage.log.log import LogState


def log_states(sections: Iterable[bytes]) -> dict[int, LogState]:
    """Return the recorded state of each stream's files, by stream id. Raises BadCheckpoint."""
    return {row.id: state for row, state in filter(None, stream_states(sections))}
