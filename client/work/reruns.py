"""The cluster's memory of the jobs that have been run again after a lost lease.

A job's own state does not tell its first lost lease from its second, unless the second counts as an
attempt, which may make a dead letter. So a rerun is recorded as the idempotency key of a
transaction that changes nothing. That is replicated, needs only a worker's rights, and leaves the
job as workers and nodes of every release expect it.
"""

from __future__ import annotations

import hashlib
import time
from contextlib import suppress

from ...common.moments import due_header, due_ms
from ...common.partitions import stored_name
from ...common.transactions import WINDOW_MS
from ..api.groups import transaction_call
from ..protocol import wire
from ..record import Record
from ..transport.calls.call import Call


def is_remembered(record: Record) -> bool:
    """Return whether the job is recent enough for the cluster to know of an earlier rerun.

    Otherwise, in a program that runs once a day, every crash of a job would pass for its first.
    """
    return _due_for_s(record) < WINDOW_MS / 1000


def build_claim(group: str, partition: str, record: Record) -> Call:
    """Return the transaction that records a job's rerun; after the first it is a duplicate."""
    # The timestamp tells the job from one at the same offset of a recreated stream.
    identity = f"{group}\n{stored_name(partition)}\n{record.offset}\n{record.timestamp}"
    key = f"rerun-{hashlib.sha256(identity.encode()).hexdigest()[:32]}"
    no_jobs = {"group": group, "stream": partition, "lease": 0, "offsets": []}
    return transaction_call(key, wire.pack_transaction([], [], [no_jobs]))


def _due_for_s(record: Record) -> float:
    """Return the time since a worker could first have taken the record."""
    due_at_ms = record.timestamp or 0
    if (name := due_header(record.headers)) is not None:
        with suppress(ValueError):
            due_at_ms = max(due_at_ms, due_ms(record.headers[name]))
    return time.time() - due_at_ms / 1000
