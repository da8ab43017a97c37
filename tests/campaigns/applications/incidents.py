"""The groups and streams of the campaign, and the alerts that must name them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

Kind: TypeAlias = Literal["consumer", "pattern", "workers", "kafka"]
Behavior: TypeAlias = Literal["healthy", "stops", "hangs", "fails", "slows", "replays", "hourly"]

KINDS: Final[tuple[Kind, ...]] = ("consumer", "pattern", "workers", "kafka")
STUCK: Final = frozenset({"CuteGroupStuck"})
LATE: Final = frozenset({"CuteGroupLate"})
LOSS: Final = frozenset({"CuteGroupNearRetention", "CuteGroupLostRecords"})
REFUSED: Final = "CuteStreamRefusals"


@dataclass(frozen=True)
class Group:
    kind: Kind
    behavior: Behavior
    """How its program behaves once the incidents have begun."""
    alerts: frozenset[str] = frozenset()
    stream: str = "orders"

    @property
    def name(self) -> str:
        return f"{self.stream}-{self.kind}-{self.behavior}"

    @property
    def source(self) -> str:
        """The stream or pattern in which the group has its position."""
        return f"@{self.stream}*" if self.kind == "pattern" else self.stream


GROUPS: Final = (
    *(Group(kind, "healthy") for kind in KINDS),
    *(Group(kind, "stops", LATE) for kind in KINDS),
    *(Group(kind, "hangs", STUCK) for kind in KINDS),
    *(Group(kind, "fails", STUCK) for kind in KINDS),
    Group("consumer", "slows", LATE),
    Group("consumer", "replays"),
    Group("consumer", "hourly"),
    Group("consumer", "healthy", stream="silent"),
    Group("workers", "healthy", stream="reminders"),
    Group("consumer", "healthy", stream="clicks"),
    Group("consumer", "stops", LATE | LOSS, stream="clicks"),
    Group("kafka", "stops", LATE | LOSS, stream="clicks"),
)
REFUSING_STREAMS: Final = ("by-python", "by-http", "by-kafka")
OTHER_STREAMS: Final = ("orders", "silent", "growing", "reminders", "conditional")
CLICKS_RETENTION_MINUTES: Final = 60


def expected_alerts() -> set[tuple[str, str]]:
    """Return each alert that must fire, with the group or stream that it names."""
    of_groups = {(alert, group.name) for group in GROUPS for alert in group.alerts}
    return of_groups | {(REFUSED, stream) for stream in REFUSING_STREAMS}
