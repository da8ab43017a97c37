"""The refusal of Kafka requests that would reset a group of workers.

A job queue knows which jobs beyond its offset are finished, delayed or failing. A commit or a
deletion erases that, and Kafka's protocol cannot say whether it is meant: a consumer that uses
`assign` commits just as a tool does.
"""

from __future__ import annotations

from ...replication.errors import LeaseLost
from .broker import Broker
from .protocol.errors import INCONSISTENT_GROUP_PROTOCOL, Refusal


def check_queue_kept(
    broker: Broker,
    group: str,
    stream: str,
    offset: int | None,
    error: int = INCONSISTENT_GROUP_PROTOCOL,
) -> None:
    """Raise a Refusal with `error` if a commit, or with None a deletion, would reset a queue."""
    try:
        broker.context.live_replica().groups.check_queue_kept(group, stream, offset)
    except LeaseLost as refusal:
        action = "deletion" if offset is None else "commit"
        broker.warn_once(f"refused a Kafka client's {action}: {refusal.detail}")
        raise Refusal(error, refusal.detail) from None
