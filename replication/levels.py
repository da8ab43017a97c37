"""Feature levels: the commands and rules that all members of a cluster understand.

Every node applies the same log to the same state, so nothing may change in how a command is
applied, and no new command may be proposed, while a member runs an older build. The log records the
entry at which each level takes effect (`RaiseLevel`); the leader raises the level automatically
once every member has announced that it supports it.

Each feature has a constant with its level. Compare with that, never with a number.

A new level keeps its state in new types of checkpoint sections, or in a new last field of a struct.
Older backup commands load the other sections, and must still be able to.
"""

from __future__ import annotations

import re
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Annotated, Final, TypeAlias

from msgspec import Meta

FIRST_LEVEL: Final = 1
"""The feature level assumed for clusters and nodes that do not report one."""
NEWEST_LEVEL: Final = 9
"""The newest level that this build supports."""
Level: TypeAlias = Annotated[int, Meta(ge=FIRST_LEVEL, le=NEWEST_LEVEL)]
"""A feature level stored in an entry or checkpoint; decoding rejects an unsupported level."""

LOG_TIME: Final = 2
"""Ages and windows are measured in log time (`Tick`), and the level can rise (`RaiseLevel`)."""
EMPTY_STREAMS: Final = 2
"""A trim of all records leaves no segment."""
STREAM_IDS_IN_COMMITS: Final = 2
"""A commit of an offset can name its stream's id."""
HEALTH_REPORTS: Final = 2
"""Nodes send each other health reports."""

TOKENS: Final = 3
"""Access tokens: `CreateToken`, `DeleteToken`."""
DRAINING: Final = 3
"""A member can be drained."""
IDLE_COMPACTION: Final = 3
"""The newest segment of an idle stream is closed, and so compacted: `EndSegment`."""

JOBS: Final = 4
"""Workers share a stream: `OfferJobs`, `WorkJobs`, and jobs in `Transact`."""

KAFKA: Final = 5
"""Kafka's batches, sequences and partitions: `AddPartitions`, `MarkTransaction`, `ForgetOffset`."""

FIRST_SETTINGS: Final = 6
"""A stream stores the settings that it was created with."""
INDEX_REPLACEMENT: Final = 6
"""`CreateIndex` says whether it may replace an index with another definition."""
QUERIES: Final = 6
"""Queries, and secondary indexes on arrays."""
JOB_SUSPECTS: Final = 6
"""Workers report which jobs they start, so that a crash counts only against those."""
HIGHER_LIMITS: Final = 6
"""More open jobs and tokens; limits on positions per stream and on producer-stream pairs."""
LARGE_RECORDS: Final = 6
"""A record may be up to 16 MiB in size."""
STREAM_EPOCHS: Final = 6
"""A recreated or restored stream does not reuse earlier leader epochs."""
KAFKA_PRODUCER_IDS: Final = 6
"""Kafka producers' ids differ between clusters, and an unknown one may begin at any sequence."""
NEGATIVE_OFFSETS: Final = 6
"""Negative offsets that Kafka clients commit are kept."""
KAFKA_GROUPS: Final = 6
"""Kafka group metadata survives a failover: `PutGroup`, and commits that name their member."""
KAFKA_TRANSACTIONS: Final = 6
"""Kafka transactions of any size survive a failover: `HoldBatch`, `HoldOffsets`, `EndTransaction`.
"""
GLOBAL_ORDER: Final = 6
"""Batches keep their position within their Raft entry, even through compaction.

Trims and deletions are recorded. Both are needed to read all streams in one global order.
"""
FENCING: Final = 6
"""A forced recovery fences the old cluster."""

IDLE_DELETION: Final = 7
"""The setting `delete.idle.ms` deletes a stream; old deletions are remembered by name prefix."""

KAFKA_CONSUMER_PROTOCOL: Final = 7
"""Kafka groups can use the consumer protocol (KIP-848), whose members have their own epochs."""
LIFTED_FENCES: Final = 7
"""Kafka clients can return from an abandoned cluster: `AbandonCluster`."""

JOBS_WITH_APPEND: Final = 7
"""The entry that appends a job can also assign it: `OfferJobs.if_next_offset`."""

KEY_EXPIRY: Final = 8
"""Quiet streams drop their expired idempotency keys: `ExpireKeys`."""
GRADUAL_PRODUCER_EXPIRY: Final = 8
"""A new producer evicts a bounded number of idle ones, instead of all."""
LETTER_MARKS: Final = 8
"""Dead letters are marked as resent or dismissed: `ResendLetter`, `MarkLetters`."""

PRODUCER_FENCES: Final = 9
"""Only named producers count against named ones, and a name's fence outlasts its receipts."""
GENERATED_KEYS: Final = 9
"""Transaction keys that the Python client generates do not evict those that programs choose."""
KAFKA_TAKEOVERS: Final = 9
"""A Kafka transaction with offsets is lost once another member has taken over from its own."""
EXPIRED_TOKENS: Final = 9
"""An expired token is remembered after it is dropped, so that its use can be reported."""


@cache
def build_version() -> str:
    """Return this build's version. Apply depends only on feature levels, never on this."""
    try:
        return version("cute-logger-cluster")
    except PackageNotFoundError:
        return "unknown"


def actual_version(version: str | None, level: int) -> str:
    """Return a peer's actual version: 0.1.0 reports none, and 0.2.0 reports itself as 0.1.0."""
    if version not in (None, "0.1.0"):
        return version
    return "0.1.0" if level == FIRST_LEVEL else "0.2.0"


def release_of(version: str | None) -> tuple[int, int]:
    """Return the major and minor number of a version; (0, 0) if it is unknown."""
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version or "")
    return (int(match[1]), int(match[2])) if match else (0, 0)
