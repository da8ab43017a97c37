"""Every limit of the replicated state: its size, its effect and its remedy.

One table, `LIMITS`. Refusals take their words from it, and so do `cute doctor`, the metrics, the
log and `docs/reference/limits.md`: operators are warned before a limit stops anybody.

Some tables refuse nothing: when they are full they forget the oldest, sooner than they promise. Of
these the last ten minutes count. At the limit, what is ten minutes old is forgotten.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from .. import levels
from ..errors import LimitReached, Refused
from .partitions import PARTITIONS_MAX

NEAR: Final = 0.8
"""Share of a limit from which operators are warned."""


Owner: TypeAlias = Mapping[str, str]
"""The fullest owner, where each has a limit of its own: `{"stream": "orders"}`."""


@dataclass(frozen=True, slots=True)
class Limit:
    most: int
    things: str
    """The things counted, in words; names of owners are in braces."""
    beyond: str
    """The effect of reaching the limit, in words."""
    remedy: str
    most_before: int | None = None
    """The limit below feature level 6, if it was another."""

    def most_at(self, feature_level: int) -> int:
        return self.most if feature_level >= levels.HIGHER_LIMITS else self.most_before or self.most


@dataclass(frozen=True, slots=True)
class LimitUse:
    """The use of one limit."""

    name: str
    used: int
    """The current count."""
    limit: int
    """The highest count allowed."""
    owner: dict[str, str]
    """The fullest owner, where each has a limit of its own: `stream`, `group`, `producer`."""
    detail: str
    """The limit in words, and its remedy; empty while less than 80 % of it is used."""


def refusal(
    name: str, feature_level: int, owner: Owner, kind: type[Refused] = LimitReached
) -> Refused:
    """Return the error that refuses to go beyond the limit `name`."""
    limit = LIMITS[name]
    most = limit.most_at(feature_level)
    detail = f"there are {most:,} {limit.things.format_map(owner)}, the most there may be"
    return kind(f"{detail}: {limit.remedy}", limit=name, limit_count=most)


LIMITS: Final[Mapping[str, Limit]] = {
    "positions": Limit(
        100_000,
        "positions of consumer groups in stream {stream}",
        "No group can begin in the stream. Those that have a position go on; other streams are not"
        " concerned.",
        "remove groups that nobody needs: `cute group rm NAME --idle 30d`",
    ),
    "positions_in_all": Limit(
        500_000,
        "positions of consumer groups in all streams",
        "No group can begin in a stream that has 1,000 positions. Below feature level 6 there are"
        " 20,000 for all streams.",
        "remove groups that nobody needs: `cute group rm NAME --idle 30d`",
        most_before=20_000,
    ),
    "kafka_groups": Limit(
        10_000,
        "Kafka groups with members",
        "No consumer can begin another group.",
        "stop consumers that nobody needs, or let them read without a group",
    ),
    "kafka_members": Limit(
        32 << 20,
        "bytes of members of Kafka groups",
        "No consumer can join. Each counts 3 KiB beside its subscription and its assignment.",
        "stop consumers that nobody needs, or let each subscribe to fewer topics",
    ),
    "kafka_transaction": Limit(
        2 << 30,
        "bytes in the open Kafka transaction of producer {producer}",
        "The next part is refused, and the transaction cannot be committed. Each batch and each"
        " offset counts 256 bytes more.",
        "commit more often",
        most_before=4 << 20,
    ),
    "kafka_transactions": Limit(
        64 << 20,
        "bytes of open Kafka transactions in memory",
        "Offsets wait until other transactions end. Batches go to side streams from three quarters"
        " of it on, and beyond 4 MiB in one transaction.",
        "commit more often, or lower `transaction.timeout.ms`",
    ),
    "kafka_sides": Limit(
        2_000,
        "side streams of large Kafka transactions",
        "A producer that needs another one waits until other transactions have ended and are"
        " settled; if open transactions have them all, the one with the most goes on. A transaction"
        " has one for each partition that does not fit into memory, and fails at this number.",
        "commit more often, or write to fewer partitions",
    ),
    "open_jobs": Limit(
        200_000,
        "open jobs of group {group} in stream {stream}",
        "Workers get no new ones before some are done.",
        "have them done by more workers, or delay fewer",
        most_before=50_000,
    ),
    "open_jobs_in_all": Limit(
        500_000,
        "open jobs of all groups",
        "Workers get no new ones before some are done.",
        "have them done by more workers, or delay fewer",
        most_before=200_000,
    ),
    "tokens": Limit(
        10_000,
        "tokens",
        "No token can be made. Those that have ended do not count.",
        "revoke some: `cute token revoke NAME`",
        most_before=1_000,
    ),
    "partitions": Limit(
        PARTITIONS_MAX,
        "partitions of stream {stream}",
        "The stream gets no more.",
        "make another stream",
    ),
    "indexes": Limit(
        16,
        "indexes of stream {stream}",
        "The stream gets no more.",
        "drop one: `cute index rm STREAM NAME`",
    ),
    "idempotency_keys": Limit(
        100_000,
        "idempotency keys of the last ten minutes in stream {stream}",
        "A repeat that comes ten minutes later is appended again. The limit is the stream's"
        " `dedupe.max.entries`.",
        "raise it: `cute stream alter STREAM --config dedupe.max.entries=1000000`",
    ),
    "transactions": Limit(
        300_000,
        "parts of transactions of the last ten minutes, each of which counts as two more",
        "A transaction that is repeated ten minutes later is done again.",
        "put more into each transaction",
    ),
    "producers": Limit(
        10_000,
        "producers of the last ten minutes",
        "One that has appended nothing for ten minutes has to register again.",
        "make fewer clients, and let each live longer",
    ),
    "producer_streams": Limit(
        10_000,
        "streams to which producer {producer} appends",
        "It has to register again for the next one, as our clients do by themselves. Kafka's have"
        " no limit; below feature level 6 they are refused.",
        "append to them by several producers",
        most_before=1_000,
    ),
    "producer_streams_in_all": Limit(
        200_000,  # about 100 MB
        "streams of all producers of the last ten minutes",
        "One that has appended nothing for ten minutes has to register again.",
        "let each producer append to fewer streams or partitions",
    ),
}
