"""Patches that make the rest of the process deterministic while a simulation runs."""

from __future__ import annotations

import gc
import secrets
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from random import Random
from types import SimpleNamespace
from typing import Any

from cute_logger.replication.engine import log_writer
from cute_logger.replication.engine.health import link_load
from cute_logger.replication.engine.recovery import forced_recovery
from cute_logger.replication.raft import applying, leading, progress, upstream
from cute_logger.replication.raft.upstream import Peer
from cute_logger.replication.runtime import clock, descriptors, mapped_reads, memory
from cute_logger.replication.state import staging as staging_module
from cute_logger.replication.state.kafka import open_transactions
from cute_logger.replication.streams.disk import checkpoints, stream_files
from cute_logger.replication.streams.snapshots import catchup
from cute_logger.replication.streams.snapshots import source as snapshot_source
from cute_logger.storage.segments import store_pool
from cute_logger.storage.wal import flush

BOUNDS: list[tuple[Any, str, Any]] = [
    (leading, "BATCH_BYTES", 4 << 10),
    (leading, "WINDOW_BYTES", 24 << 10),
    (progress, "CAUGHT_UP_BYTES", 2 << 10),
    (applying, "APPLY_BYTES", 16 << 10),
    (log_writer, "LOAD_BYTES", 4 << 10),
    (link_load, "ASSUMED_BYTES_PER_S", 1 << 10),
    (link_load, "PROBE_BYTES_MIN", 2 << 10),
    (catchup, "PIECE_BYTES", 3 << 10),
    (catchup, "UNSYNCED_BYTES_MAX", 12 << 10),
    (snapshot_source, "IDLE_S", 4.0),
    (open_transactions, "MEMORY_BYTES", 1_000),
    (descriptors, "STORES_MAX", 2),
    (descriptors, "TREES_MAX", 2),
    (store_pool, "DEFERRED_BYTES_MAX", 4 << 10),
    (store_pool, "STORE_DEFERRED_BYTES_MAX", 2 << 10),
    (staging_module, "SEGMENT_BYTES_MAX", 600),
    (checkpoints, "STEP_STREAMS", 2),
    (stream_files, "STEP_LOGS", 3),
]
"""Production limits, lowered so that a few records reach them."""
PAGE_FAULT_SHARE = 0.01
"""The chance of a simulated page fault, which moves index look-ups to a worker thread."""


@contextmanager
def simulated_time_and_randomness(monotonic: Callable[[], float], seed: int) -> Iterator[None]:
    """Replace the clocks and sources of randomness by the simulation's own."""
    folders, pages = Random(f"folders {seed}"), Random(f"pages {seed}")
    replaced: list[tuple[Any, str, Any]] = [
        (clock, "now", monotonic),
        (clock, "cpu_s", lambda: 0.0),
        (clock, "sleep", _no_op),
        (forced_recovery, "time", SimpleNamespace(time_ns=lambda: int(monotonic() * 1e9))),
        (flush, "perf_counter", monotonic),
        (*upstream.CLOCK, monotonic),
        (*upstream.RANDOM, Random(f"elections {seed}")),
        (Peer, "__hash__", _stable_hash),
        (secrets, "randbelow", Random(f"segments {seed}").randrange),
        (secrets, "token_hex", lambda size: folders.randbytes(size).hex()),
        (memory, "release_free_memory", _no_op),
        (mapped_reads, "page_faults", lambda: pages.random() < PAGE_FAULT_SHARE),
        *BOUNDS,
    ]
    originals = [(owner, name, getattr(owner, name)) for owner, name, _ in replaced]
    for owner, name, value in replaced:
        setattr(owner, name, value)
    try:
        yield
    finally:
        for owner, name, value in originals:
            setattr(owner, name, value)


def _no_op(*_: object) -> None:
    """Do nothing, in place of sleeping or of giving memory back to the system."""


def _stable_hash(node: Peer) -> int:
    """Hash a node without Python's hash seed: pysyncobj iterates over sets of nodes."""
    return _stable_hash_of(node.id)


@cache
def _stable_hash_of(node_id: str) -> int:
    return zlib.crc32(node_id.encode())


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Collect garbage only once, at the end: a seed is short."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
            gc.collect()
