"""The situations of the table, and the rule by which each is checked."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal, NamedTuple

from .relays import Loss

SLOW_MBIT = 0.3
TIME_FACTOR = 2
SLACK_S = 5
"""Time that a call may take beyond `TIME_FACTOR` times that of the quickest release."""


@dataclass(frozen=True)
class Row:
    """A call, and its route: client, tunnel, link, nginx, a relay with losses, and the nodes."""

    name: str
    call: Literal["produce", "second produce", "transact", "import", "read"] = "produce"
    """`second produce` follows a large call that succeeded while the link was fast."""
    size: int = 500_000
    timeout_s: int = 30
    has_tunnel: bool = False
    is_framed: bool = False
    """True if the tunnel has the node's advertised address, so that appends are frames."""
    mbit: float | None = None
    has_nginx: bool = False
    losses: tuple[Loss, ...] = ()
    nodes: Literal[1, 3] = 1
    may_fail: bool = False


ONE_DROP: tuple[Loss, ...] = ("drop",)
TWO_DROPS: tuple[Loss, ...] = ("drop", "drop")
ROWS = [
    # These three resend late. The known cures fail slow uploads through a tunnel.
    Row(
        "2 MB, nginx, one drop, timeout=120",
        size=2_000_000,
        timeout_s=120,
        has_nginx=True,
        losses=ONE_DROP,
    ),
    Row(
        "2 MB, nginx, one drop, timeout=120, second call",
        "second produce",
        size=2_000_000,
        timeout_s=120,
        has_nginx=True,
        losses=ONE_DROP,
    ),
    Row(
        "a drop after 9 s of progress, timeout=12",
        timeout_s=12,
        losses=("late drop",),
        may_fail=True,
    ),
    # The copy that cures two drops leaves this upload too little of the link.
    Row(
        "2 MB, slow, tunnel, nginx, one cut, timeout=95",
        size=2_000_000,
        timeout_s=95,
        mbit=0.5,
        has_tunnel=True,
        has_nginx=True,
        losses=("cut",),
        may_fail=True,
    ),
    # Uploads that are lost.
    Row("import, nginx, two drops", "import", timeout_s=70, has_nginx=True, losses=TWO_DROPS),
    Row("import, two drops", "import", timeout_s=70, losses=TWO_DROPS),
    Row("nginx, one drop", has_nginx=True, losses=ONE_DROP),
    Row("nginx, two drops", has_nginx=True, losses=TWO_DROPS),
    Row(
        "transact, nginx, two lost responses",
        "transact",
        has_nginx=True,
        losses=("response", "response"),
    ),
    # Uploads that are only slow.
    Row("slow, nginx", mbit=SLOW_MBIT, has_nginx=True),
    Row("slow, tunnel", mbit=SLOW_MBIT, has_tunnel=True),
    Row("slow, tunnel, nginx", mbit=SLOW_MBIT, has_tunnel=True, has_nginx=True),
    Row(
        "slow, tunnel, nginx, second call",
        "second produce",
        mbit=SLOW_MBIT,
        has_tunnel=True,
        has_nginx=True,
    ),
    # Slow uploads that are resent. Behind nginx, the resent one shares its link with a copy.
    Row("slow, tunnel, one cut", mbit=SLOW_MBIT, has_tunnel=True, losses=("cut",), timeout_s=60),
    Row(
        "slower, tunnel, nginx, one cut",
        mbit=0.25,
        has_tunnel=True,
        has_nginx=True,
        losses=("cut",),
        timeout_s=60,
    ),
    Row(
        "slower, tunnel, nginx, one drop",
        mbit=0.25,
        has_tunnel=True,
        has_nginx=True,
        losses=ONE_DROP,
        timeout_s=120,
    ),
    # Frames.
    Row("frames, two drops", has_tunnel=True, is_framed=True, losses=TWO_DROPS),
    Row("frames, slow, tunnel", has_tunnel=True, is_framed=True, mbit=SLOW_MBIT),
    # A round robin.
    Row("three nodes, nginx, two drops", nodes=3, has_nginx=True, losses=TWO_DROPS),
    Row("three nodes, two drops", nodes=3, losses=TWO_DROPS),
    Row("three nodes, slow, tunnel", nodes=3, mbit=SLOW_MBIT, has_tunnel=True),
    # Downloads.
    Row("download, nginx, two drops", "read", has_nginx=True, losses=TWO_DROPS),
    Row("download, slow, tunnel, nginx", "read", mbit=SLOW_MBIT, has_tunnel=True, has_nginx=True),
]


class Result(NamedTuple):
    outcome: str
    """`ok`, or the name of the call's failure."""
    seconds: float
    fault: str | None = None
    """A fault that no row accepts, such as records that are stored twice."""
    traffic: float | None = None
    """Bytes that a slow link has carried for each byte of values; None for a fast link."""

    def __str__(self) -> str:
        traffic = "" if self.traffic is None else f" ({self.traffic:.1f})"
        return f"{self.outcome} {self.seconds:.0f} s{traffic}"


def why_row_fails(row: Row, own: Result, releases: Collection[Result]) -> str | None:
    """Return why this client's result in a row is a regression; None if it is not."""
    if own.fault is not None:
        return own.fault
    if own.outcome != "ok":
        return None if row.may_fail else "the call failed"
    times = [result.seconds for result in releases if result.outcome == "ok"]
    if not times:
        return None
    limit_s = TIME_FACTOR * min(times) + SLACK_S
    return f"expected at most {limit_s:.0f} s" if own.seconds > limit_s else None
