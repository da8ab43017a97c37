"""The traffic that a leader sends, and the queue that it would build on another node's links.

A leader's round trips include its own queue, while the links between its followers are idle. To
compare like with like, it has them measure their bandwidth with a *probe*: a padded report.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

HISTORY_S = 60
BURST_S = 0.1
"""The shortest interval between two calls of `LinkLoad.count`."""
RECENT_S = 10
"""Time for which a queue affects the measured round trips, and for which a probe is valid."""
RISING_S = 3
"""Time over which traffic that has just begun is averaged for the size of a probe."""
ASSUMED_BYTES_PER_S = 128 << 10
"""The bandwidth of a link that has not been probed."""
PROBE_BYTES_MIN = 64 << 10
PROBE_BYTES_MAX = 4 << 20


class Probe(NamedTuple):
    size_bytes: int
    sent_us: int
    taken_us: int | None = None


class LinkLoad:
    """The bytes that this node has sent in each of the last seconds, and its own probes."""

    def __init__(self) -> None:
        self._total_bytes = 0
        self._second_ends_at = 0.0
        self._sent = deque([0] * HISTORY_S, maxlen=HISTORY_S)
        self._bursts = self._sent.copy()
        """For each second, the most bytes that were sent between two counts."""
        self._probes: dict[str, Probe] = {}

    # ---- on the leader

    def count(self, total_bytes: int, now: float) -> None:
        if now >= self._second_ends_at:
            self._second_ends_at = now + 1
            self._sent.append(0)
            self._bursts.append(0)
        new_bytes, self._total_bytes = total_bytes - self._total_bytes, total_bytes
        self._sent[-1] += new_bytes
        self._bursts[-1] = max(self._bursts[-1], new_bytes)

    def probe_bytes(self) -> int:
        """Return the size of the probes to ask for.

        It anticipates rising traffic. The request for a larger probe would wait in this node's own
        queue, which by then can be seconds long.
        """
        return max(self._needed_bytes(RECENT_S), self._needed_bytes(RISING_S))

    def _needed_bytes(self, seconds: int) -> int:
        """Return half a second of traffic: a traffic shaper lets a small probe pass as a burst."""
        mean_bytes = sum([*self._sent][-seconds:]) // seconds
        return min(max(mean_bytes // 2, PROBE_BYTES_MIN), PROBE_BYTES_MAX)

    def queue_s(self, probe: tuple[int, int] | None) -> float:
        """Return a high estimate of the delay that this node's traffic would cause on a link.

        `probe` is the size in bytes and the duration in microseconds of that link's probe.
        """
        bytes_per_s: float = ASSUMED_BYTES_PER_S
        if probe is not None and _is_large_enough(probe[0], self._needed_bytes(RECENT_S)):
            bytes_per_s = 1e6 * probe[0] / max(probe[1], 1)
        # Half the rate, because probes are inexact, and clients use the leader's link too.
        drained, backlog, peaks = bytes_per_s / 2, 0.0, []
        for sent, burst in zip(self._sent, self._bursts, strict=True):
            # At worst, a second's bytes were sent in consecutive bursts.
            sending_s = BURST_S * (sent / burst - 1) if burst else 0.0
            peaks.append(backlog + max(burst, sent - drained * sending_s))
            backlog = max(0.0, backlog + sent - drained)
        return max(peaks[-RECENT_S:]) / drained

    # ---- on a follower

    def begin_probe(self, peer: str, size_bytes: int, now_us: int) -> bytes:
        """Return the padding for a report to `peer`; empty if an earlier probe is still valid."""
        size_bytes, last = min(size_bytes, PROBE_BYTES_MAX), self._valid(now_us).get(peer)
        if last and (last.taken_us is None or _is_large_enough(last.size_bytes, size_bytes)):
            return b""
        self._probes[peer] = Probe(size_bytes, now_us)
        return bytes(size_bytes)

    def end_probe(self, peer: str, sent_us: int, taken_us: int) -> bool:
        """Record the time of an echoed report, and return True, if that report was a probe."""
        probe = self._probes.get(peer)
        if probe is None or probe.sent_us != sent_us:
            return False
        self._probes[peer] = probe._replace(taken_us=taken_us)
        return True

    def results(self, now_us: int) -> dict[str, tuple[int, int]]:
        return {
            peer: (probe.size_bytes, probe.taken_us)
            for peer, probe in self._valid(now_us).items()
            if probe.taken_us is not None
        }

    def _valid(self, now_us: int) -> dict[str, Probe]:
        oldest_us = now_us - RECENT_S * 1_000_000
        return {peer: probe for peer, probe in self._probes.items() if probe.sent_us > oldest_us}


def _is_large_enough(size_bytes: int, wanted_bytes: int) -> bool:
    return 2 * size_bytes >= wanted_bytes
