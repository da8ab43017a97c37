"""The decision whether a slow download should start again at another node. No I/O.

If the client's link is slow, that would only waste what has arrived. But then the probes of all
nodes queue behind the download, so a prompt response from another node blames the sender's link.
Fair queueing can feign that, and so a client that finds a second node slow stays there.
"""

from __future__ import annotations

from typing import Final

import msgspec

from ..links.progress import Download

MEASURED_S: Final = 1.0
"""Shortest time over which a download's rate is measured."""
REMAINING_S: Final = 4.0
"""Remaining time of a download above which another node is worth a try."""
PROMPT_S: Final = 0.02
"""Duration of a probe that cannot have waited in the queue of a full link."""
SLOWER_FACTOR: Final = 3
"""Multiple of another node's latency above which the sender's probes blame its own link."""
JAMMED_FACTOR: Final = 20
"""Multiple of another node's latency for which the sender may leave its own probes unanswered."""
REMEMBERED_S: Final = 120.0
"""Time for which a node counts as slow."""
_UNANNOUNCED_BYTES: Final = 1024 * 1024
"""Assumed remainder of a download of unknown size."""


class DownloadRate(msgspec.Struct):
    """The recent rate of one attempt's download."""

    sampled_at: float
    sampled_bytes: int
    remaining_s: float = 0.0
    """Time that the download still needs at that rate; 0 if that is unknown."""

    def update(self, download: Download, now: float) -> None:
        if now - self.sampled_at < MEASURED_S:
            return
        arrived, total = download.arrived_bytes, download.total_bytes
        bytes_per_s = (arrived - self.sampled_bytes) / (now - self.sampled_at)
        missing = _UNANNOUNCED_BYTES if total is None else total - arrived
        self.remaining_s = missing / bytes_per_s if bytes_per_s > 0 else 0.0
        self.sampled_at = now
        self.sampled_bytes = arrived

    def is_worth_restarting(self, elapsed_s: float) -> bool:
        return self.remaining_s > max(REMAINING_S, 2 * elapsed_s)


class SlowNodes:
    """The nodes whose own links have recently seemed slow to one client."""

    def __init__(self) -> None:
        self._found_at: dict[str, float] = {}

    def add(self, node: str, now: float) -> bool:
        """Note that `node` seems slow; return whether it is the only one."""
        self._found_at = {url: at for url, at in self._found_at.items() if now - at < REMEMBERED_S}
        self._found_at[node] = now
        return len(self._found_at) == 1
