"""Feature levels: the commands and rules that all members of a cluster understand.

Every node applies the same log to the same state, so nothing may change in how a command is
applied, and no new command may be proposed, while a member runs an older build. The log itself says
from which entry on the cluster is at a level (`RaiseLevel`); the leader raises it by itself, once
every member has introduced itself as one that knows it.

    1   the base, which every build knows
    2   RaiseLevel, Tick; windows and ages are measured in log time that only passes; a trim of all
        records leaves no segment
    3   CreateToken, DeleteToken; members can be drained; EndSegment: quiet streams are compacted
    4   OfferJobs, WorkJobs, and jobs in Transact: workers share a stream
    5   what Kafka's clients want: their batches, kept as they came, and sequences; AddPartitions,
        MarkTransaction, ForgetOffset; more fields in commits, in CreateStream and RegisterProducer
    6   streams remember what their settings were before somebody altered them; CreateIndex says
        whether it replaces an index on something else; workers say which jobs they begin; more jobs
        may be open, and more tokens be made; each stream has its own limit for groups' positions;
        leader epochs and the ids of Kafka's producers differ from those of earlier clusters;
        negative offsets are kept; records may have 16 MiB; queries, and indexes on arrays;
        PutGroup, and commits that name their member: Kafka's groups outlive the leader;
        HoldBatch, HoldOffsets, RefuseParts, EndTransaction: so do their transactions;
        side streams and links for large ones, which CompactStream settles;
        the one order: batches are numbered within their entry, segments know their last Raft index,
        compaction keeps places, trims and deletions are remembered, groups have positions in it;
        a forced recovery fences the old cluster
"""

from __future__ import annotations

from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Annotated, Final, TypeAlias

from msgspec import Meta

FIRST_LEVEL: Final = 1
"""The level of clusters and nodes that name none."""
NEWEST_LEVEL: Final = 6
"""The newest level that this build knows."""
Level: TypeAlias = Annotated[int, Meta(ge=FIRST_LEVEL, le=NEWEST_LEVEL)]
"""A cluster's level in an entry or a checkpoint: an older build does not decode a newer one."""


@cache
def build_version() -> str:
    """Return this build's version, for people to read; nodes go by feature levels alone."""
    try:
        return version("cute-logger-cluster")
    except PackageNotFoundError:
        return "unknown"


def version_told(version: str | None, level: int) -> str:
    """Return a peer's true version: 0.1.0 names none, and 0.2.0 calls itself 0.1.0."""
    if version not in (None, "0.1.0"):
        return version
    return "0.1.0" if level == FIRST_LEVEL else "0.2.0"
