"""Notes about load that exhausts a node's capacity or disk, and the streams responsible."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from ..units import approx_size
from .model import Finding
from .status import ClusterInfo, node_finding, own_finding

NEAR: Final = 0.8
"""Share of a limit, or of the space available to streams, from which there is a note."""
NAMED_MAX: Final = 3
CODES: Final = ("overload", "slow_readers", "polls_used", "connections_used", "disk_filling")


def notes(status: ClusterInfo, views: Sequence[ClusterInfo]) -> Iterator[Finding]:
    for view in views:
        yield from _overload_notes(view)
        yield from _slow_reader_notes(view)
        yield from _slot_notes(view)
    yield from _disk_notes(status)


def heaviest(amounts: Mapping[str, int]) -> dict[str, int]:
    """Return the names with the largest amounts, except those under a tenth of the largest.

    The empty name, for load without a known owner, is compared but not returned.
    """
    top = heapq.nlargest(NAMED_MAX, amounts, key=amounts.__getitem__)
    return {name: amounts[name] for name in top if name and 10 * amounts[name] > amounts[top[0]]}


def disk_users(status: ClusterInfo) -> str:
    """Return the end of a reason about disk space, which names the streams that use it."""
    if (usage := status.stream_usage) is None:
        return ""
    largest = _listed("largest streams:", usage.largest, approx_size)
    return largest + _listed("recent growth:", usage.growing, approx_size)


def _listed(heading: str, amounts: Mapping[str, int], write: Callable[[int], str]) -> str:
    streams = ", ".join(f"{name} ({write(amount)})" for name, amount in amounts.items())
    return f"; {heading} {streams}" if streams else ""


def _overload_notes(view: ClusterInfo) -> Iterator[Finding]:
    if (overload := view.overload) is None:
        return
    outcomes = {
        "were refused": overload.refused,
        "were abandoned by their senders": overload.dropped,
        "waited over a second": overload.delayed,
    }
    counts = ", ".join(f"{count:,} {outcome}" for outcome, count in outcomes.items() if count)
    reason = f"{view.node} is overloaded: of the requests in the last 30 s, {counts}"
    reason += _listed("heaviest streams:", overload.streams, approx_size)
    yield own_finding(view, "overload", reason, "overload")


def _slow_reader_notes(view: ClusterInfo) -> Iterator[Finding]:
    if (slow := view.slow_readers) is None:
        return
    reason = (
        f"large reads find no room at {view.node}: it holds {approx_size(slow.unsent_bytes)} of"
        " responses for clients that read slowly or not at all"
    )
    reason += _listed("by token:", slow.tokens, approx_size)
    reason += _listed("by address:", slow.addresses, approx_size)
    yield own_finding(view, "slow_readers", reason, "overload")


def _slot_notes(view: ClusterInfo) -> Iterator[Finding]:
    for code, usage, things, setting in (
        ("polls_used", view.polls, "waiting reads", "polls_max"),
        ("connections_used", view.connections, "connections", "connections_max"),
    ):
        if usage is not None:
            reason = f"{view.node} has {usage.used:,} {things}, with a limit of {usage.limit:,}"
            reason += f" (`{setting}`)" + _listed("by stream:", usage.streams, "{:,}".format)
            yield own_finding(view, code, reason, "overload")


def _disk_notes(status: ClusterInfo) -> Iterator[Finding]:
    """Yield a note for each disk on which the streams have used most of the space open to them.

    The disk's size does not count: on a large, shared disk a small share can last for years.
    """
    used = status.stream_usage.total_bytes if status.stream_usage else 0
    for node in status.nodes:
        if node.disk_free_bytes is None or node.disk_is_short:
            continue
        room = max(0, node.disk_free_bytes - (node.settings or {}).get("disk_reserve", 0))
        if used > NEAR * (used + room):
            reason = (
                f"the disk of {node.id} is filling up: streams use {approx_size(used)}, and"
                f" {approx_size(room)} is left above its reserve{disk_users(status)}"
            )
            yield node_finding(node, "disk_filling", reason, "disk-short")
