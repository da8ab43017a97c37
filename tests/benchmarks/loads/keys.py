"""Memory and pauses of one node with millions of idempotency keys."""

from __future__ import annotations

import asyncio
import signal
from urllib.parse import urlsplit

import msgspec

from benchmarks.tools.processes import anonymous_mib, cpu_s
from benchmarks.tools.systems import CuteSystem, cute_cluster, metrics_of
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient
from cute_logger.client.api.backups import BackupCalls
from cute_logger.common import frames
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.record import Record, encode_records

IN_FLIGHT = 200
KEY_BYTES_MAX = 150
ITERATION_MS_MAX = 50


async def keys(trial: Trial, streams: int = 20, count: int = 100_000) -> None:
    """Append `count` records with keys of 36 characters to each stream; restart; expire the keys.

    A key's memory is the difference in anonymous memory from a node without keys: one whose caches
    are filled, or after the restart a new one. Limits: 150 bytes per key, and 50 ms of CPU time for
    an iteration of the event loop.
    """
    names, total = [f"orders-{number}" for number in range(streams)], streams * count
    async with (
        cute_cluster(trial.folder, 1) as cluster,
        AsyncClient(cluster.servers, timeout=300) as log,
    ):
        new_mib = anonymous_mib(cluster.pids[0])
        await log.create_stream("caches", config={"dedupe.max.entries": 1_000})
        await _append(cluster, "caches", 300_000)
        await _checkpoint_bytes(log)
        filled_mib, began_s = anonymous_mib(cluster.pids[0]), cpu_s(cluster.pids[0])
        for name in names:
            await log.create_stream(name, config={"dedupe.max.entries": count})
            await _append(cluster, name, count)
        trial.note("CPU time per append, µs", 1e6 * (cpu_s(cluster.pids[0]) - began_s) / total)
        trial.note("checkpoint, bytes per key", await _checkpoint_bytes(log) / total)
        await _note_use(trial, cluster, "filled", filled_mib, total)

        node = await cluster.leader()
        await cluster.kill(node, signal.SIGKILL)
        trial.note("ready after a restart, s", await cluster.until_back(node.place.id))
        trial.note("CPU time of that start, s", cpu_s(cluster.pids[0]))
        for name in names:
            again = await log.produce(name, b"paid", idempotency_key=f"{0:036}")
            trial.expect(again.duplicate, f"{name} has lost its oldest key")
        await _checkpoint_bytes(log)
        await _note_use(trial, cluster, "restarted", new_mib, total)

        for name in (*names, "caches"):
            await log.alter_stream(name, {"dedupe.window.ms": 1})
        async with asyncio.timeout(300):
            while await _checkpoint_bytes(log) > 1_000 * (streams + 2):
                await asyncio.sleep(5)
        await _note_use(trial, cluster, "expired", new_mib, total)


async def _append(cluster: CuteSystem, stream: str, count: int) -> None:
    """Send keyed appends as frames; the Python client would be slower than the node."""
    body = encode_records([Record(b"paid")])
    batch = bytes(build_batch(body, count=1, base_offset=0, timestamp=0, max_timestamp=0).data)
    url = urlsplit(cluster.servers[0])
    reader, writer = await asyncio.open_connection(url.hostname, url.port)

    def frame(number: int) -> bytes:
        head = frames.AppendHead(stream, 60_000, idempotency_key=f"{number:036}")
        packed = msgspec.msgpack.encode(head)
        payload = frames.HEAD_SIZE.pack(len(packed)) + packed + batch
        size = frames.SIZE_MIN + len(payload)
        return frames.FRAME.pack(size, number + 1, frames.APPEND) + payload

    async def receive(expected: int) -> None:
        size, _, kind = frames.FRAME.unpack(await reader.readexactly(frames.FRAME.size))
        payload = await reader.readexactly(size - frames.SIZE_MIN)
        assert kind == expected, payload

    writer.write(frames.PREAMBLE)
    await receive(frames.HELLO)
    for first in range(0, count, IN_FLIGHT):
        numbers = range(first, min(first + IN_FLIGHT, count))
        writer.write(b"".join(map(frame, numbers)))
        for _ in numbers:
            await receive(frames.RECEIPT)
    writer.close()


async def _checkpoint_bytes(log: AsyncClient) -> int:
    """Make the node take a checkpoint, as a backup does, and return its size."""
    async with BackupCalls(log).held_checkpoint() as state:
        return len(state)


async def _note_use(
    trial: Trial, cluster: CuteSystem, stage: str, without_mib: float, total: int
) -> None:
    metrics = await metrics_of(await cluster.leader())
    longest_ms = 1000 * metrics["cute_event_loop_stall_seconds_max"]
    key_bytes = (anonymous_mib(cluster.pids[0]) - without_mib) * 2**20 / total
    trial.note(f"{stage}: memory per key, bytes", key_bytes)
    trial.note(f"{stage}: longest iteration, ms", longest_ms)
    trial.expect(key_bytes <= KEY_BYTES_MAX, f"{stage}: a key takes {key_bytes:.0f} bytes")
    trial.expect(longest_ms <= ITERATION_MS_MAX, f"{stage}: an iteration took {longest_ms:.0f} ms")
