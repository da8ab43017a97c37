"""The report of a Kafka transaction whose acknowledged writes will never be committed."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class LossReason(StrEnum):
    """The ways to lose a transaction. The values label a metric; see `docs/reference/kafka.md`."""

    TIMEOUT = "timeout"
    TOPIC_DELETED = "topic_deleted"
    COMMIT_REFUSED = "commit_refused"
    EVICTED = "evicted"
    FENCED = "fenced"
    RECOVERY = "recovery"
    WRITE_REFUSED = "write_refused"
    TAKEOVER = "takeover"


@dataclass(frozen=True, slots=True)
class LostTransaction:
    """One lost transaction. The fields are those of its line in the leader's log."""

    reason: LossReason
    detail: str
    transactional_id: str | None
    """None if the producer's id no longer has a name."""
    producer_id: int
    records: int | None = None
    """Number of records that were lost; None if it is unknown."""
    streams: str | None = None
    """The first few streams in which it had records or offsets; None if they are unknown."""
