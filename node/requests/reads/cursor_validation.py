"""Validation of global-order cursors from before a restore or a forced recovery."""

from __future__ import annotations

import msgspec

from cute_logger.common.units import MiB
from cute_logger.replication.engine.recovery.forced_recovery import EVENTS, Recovery
from cute_logger.replication.errors import UnknownStream
from cute_logger.replication.replica import Replica

from ..problems import Problem
from .log_query import LogQuery


async def check_cursor_history(replica: Replica, query: LogQuery) -> int | None:
    """Return the last Raft index shared with `query.cluster`; None if that is this cluster.

    Raises Problem `session_lost` if the query names a later entry; NotReady.
    """
    replica.reads.check_synced()
    own = replica.status.cluster_id
    if not isinstance(query.cluster, str) or query.cluster == own:
        return None
    recovery = await _recovery_from(replica, query.cluster)
    if recovery is None:
        detail = f"this node belongs to cluster {own}, which shares no log with {query.cluster}"
        raise Problem("session_lost", f"{detail}: start a new session", cluster_id=own)
    shared = recovery.shared_until(query.term or None)
    within = query.position_within
    wanted = max(query.after, 0 if within is None else within.entry)
    if wanted > shared:
        detail = (
            f"cluster {own} is known to share the log of {query.cluster} only up to index {shared},"
            f" and the reader is at {wanted}: it may have seen records that were lost"
        )
        raise Problem("session_lost", detail, cluster_id=own)
    return shared


async def _recovery_from(replica: Replica, cluster_id: str) -> Recovery | None:
    """Return the record of the recovery that replaced the cluster `cluster_id`, or None."""
    try:
        stream = replica.reads.find(EVENTS)
    except UnknownStream:
        return None
    offset = stream.log_start_offset
    while offset < stream.next_offset and (
        batches := await replica.reads.batches(stream, offset, MiB)
    ):
        for record in (record for batch in batches for record in batch.records()):
            value = record.value or b""
            # A record lists all streams: decode only one that may match.
            if cluster_id.encode(errors="replace") in value:
                recovery = msgspec.json.decode(value, type=Recovery)
                if recovery.old_cluster_id == cluster_id:
                    return recovery
        offset = batches[-1].next_offset
    return None
