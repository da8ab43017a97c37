"""Every limit of the replicated state: its size, its effect and its remedy.

Error messages, `cute doctor`, the metrics, the log and `docs/reference/limits.md` all take their
text from `LIMITS`, so that operators are warned before a limit is reached.

Some tables refuse nothing: when full, they evict the oldest entries earlier than promised. Their
use counts the last ten minutes, so at the limit entries are evicted after ten minutes. The limit on
streams is only a warning.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from ...common.health.status import LimitInfo
from .. import levels
from ..errors import LimitReached, Refused
from .partitions import PARTITIONS_MAX

NEAR: Final = 0.8
"""Fraction of a limit from which operators are warned."""

LimitUse: TypeAlias = LimitInfo
Owner: TypeAlias = Mapping[str, str]
"""The stream, group or producer that a limit applies to, such as `{"stream": "orders"}`."""


@dataclass(frozen=True, slots=True)
class Limit:
    most: int
    things: str
    """Description of what is counted, as a format string with fields such as `{stream}`."""
    beyond: str
    """Description of what happens once the limit is reached."""
    remedy: str
    most_before: int | None = None
    """The limit below feature level 6, if it differs."""

    def maximum_at(self, feature_level: int) -> int:
        return self.most if feature_level >= levels.HIGHER_LIMITS else self.most_before or self.most


def refusal(
    name: str, feature_level: int, owner: Owner, kind: type[Refused] = LimitReached
) -> Refused:
    """Return the error for exceeding the limit `name`."""
    limit = LIMITS[name]
    most = limit.maximum_at(feature_level)
    detail = f"reached the limit of {most:,} {limit.things.format_map(owner)}"
    return kind(f"{detail}: {limit.remedy}", limit=name, limit_count=most)


LIMITS: Final[Mapping[str, Limit]] = {
    "streams": Limit(
        50_000,
        "streams and partitions",
        "Nothing is refused. Each node's memory, restart time and checkpoint time keep growing with"
        " the number of streams; see [Figures](../figures.md#what-limits-a-cluster).",
        "delete unused streams: `cute stream rm 'PATTERN'`, or set `delete.idle.ms`",
    ),
    "positions": Limit(
        100_000,
        "positions of consumer groups in stream {stream}",
        "No new group can start in the stream. Groups that have a position continue; other streams"
        " are not affected.",
        "remove unused groups: `cute group rm NAME --idle 30d`",
    ),
    "positions_in_all": Limit(
        500_000,
        "positions of consumer groups in all streams",
        "No new group can start in a stream that has 1,000 positions.",
        "remove unused groups: `cute group rm NAME --idle 30d`",
        most_before=20_000,
    ),
    "kafka_groups": Limit(
        10_000,
        "Kafka groups with members",
        "Consumers cannot start a new group.",
        "stop unused consumers, or let them read without a group",
    ),
    "kafka_members": Limit(
        32 << 20,
        "bytes of Kafka group member metadata",
        "No consumer can join. Each member counts as 3 KiB plus its subscription and assignment.",
        "stop unused consumers, or let each subscribe to fewer topics",
    ),
    "kafka_transaction": Limit(
        2 << 30,
        "bytes in the open Kafka transaction of producer {producer}",
        "The next write is refused, and the transaction cannot be committed. Each batch and each"
        " offset counts an extra 256 bytes.",
        "commit more often",
        most_before=4 << 20,
    ),
    "kafka_transactions": Limit(
        64 << 20,
        "bytes of open Kafka transactions in memory",
        "Offset commits wait until other transactions end. Batches spill to staging streams at"
        " three quarters of the limit, or beyond 4 MiB in one transaction.",
        "commit more often, or lower `transaction.timeout.ms`",
    ),
    "kafka_sides": Limit(
        2_000,
        "staging streams of large Kafka transactions",
        "A producer that needs another staging stream waits until other transactions have ended and"
        " been copied into their partitions; if open transactions hold them all, the one with the"
        " most continues. A transaction has one for each partition that does not fit in memory, and"
        " fails at this limit.",
        "commit more often, or write to fewer partitions",
    ),
    "open_jobs": Limit(
        200_000,
        "open jobs of group {group} in stream {stream}",
        "Workers get no new jobs until some are completed.",
        "add workers, or delay fewer jobs",
        most_before=50_000,
    ),
    "open_jobs_in_all": Limit(
        500_000,
        "open jobs of all groups",
        "Workers get no new jobs until some are completed.",
        "add workers, or delay fewer jobs",
        most_before=200_000,
    ),
    "tokens": Limit(
        10_000,
        "tokens",
        "No token can be created. Expired tokens do not count.",
        "revoke unused tokens: `cute token revoke NAME`",
        most_before=1_000,
    ),
    "partitions": Limit(
        PARTITIONS_MAX,
        "partitions of stream {stream}",
        "No partition can be added to the stream.",
        "create another stream",
    ),
    "indexes": Limit(
        16,
        "indexes of stream {stream}",
        "No index can be added to the stream.",
        "drop an index: `cute index rm STREAM NAME`",
    ),
    "idempotency_keys": Limit(
        100_000,
        "idempotency keys used in the last ten minutes in stream {stream}",
        "A retry that arrives ten minutes later is appended again. The limit is the stream's"
        " `dedupe.max.entries`.",
        "raise the limit: `cute stream alter STREAM --config dedupe.max.entries=1000000`",
    ),
    "transactions": Limit(
        300_000,
        "transaction parts in the last ten minutes, plus two for each transaction",
        "A transaction that is retried ten minutes later is applied again. The keys that the Python"
        " client generates and all other keys each have this limit.",
        "use fewer, larger transactions",
    ),
    "producers": Limit(
        10_000,
        "producers active in the last ten minutes",
        "A producer that has appended nothing for ten minutes must register again. Named and"
        " anonymous producers each have this limit, a name keeps its fence, and a Kafka producer"
        " with a transactional id continues. One with an open transaction is never evicted: if all"
        " have one, a new name waits.",
        "create fewer clients, and reuse them",
    ),
    "producer_names": Limit(
        100_000,
        "names of evicted producers active in the last ten minutes",
        "A name or transactional id that has been unused for ten minutes is forgotten, so a"
        " replaced producer can register again. Names that were registered only once displace at"
        " most half of the others.",
        "reuse producer names and transactional ids",
    ),
    "producer_streams": Limit(
        10_000,
        "streams to which producer {producer} appends",
        "The producer must register again to append to another stream; the native clients do so"
        " automatically. Kafka producers have no limit.",
        "spread the streams over several producers",
        most_before=1_000,
    ),
    "producer_streams_in_all": Limit(
        200_000,  # about 150 MB
        "producer-stream pairs active in the last ten minutes",
        "A producer that has appended nothing for ten minutes is evicted, as at the limit"
        " `producers`. Producers with open transactions stay, and have this limit separately: their"
        " writes to further streams wait.",
        "let each producer append to fewer streams or partitions",
    ),
}
