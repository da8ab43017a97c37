"""Digests and append times: they hold on every node, through faults, trims and restores."""

from __future__ import annotations

import hashlib

import msgpack
import msgspec

from cute_logger.client import InvalidRequest
from cute_logger.client.digests import StreamDigest, check_digest, create_digest
from support.command import cute_here

from ..compare import View, reader
from ..model import expect, require
from ..run import Run, listed, operation
from .kafka import extend_topic
from .streams import delete


@operation(weight=2, is_retried=True)
async def take_digest(run: Run) -> None:
    """Keep a digest of each topic that is not compacted, as an auditor does."""
    for first in [each for each in run.model.partitions if not each.number]:
        try:
            digest = await create_digest(run.log, first.topic)
        except InvalidRequest:
            require(first.compacts, f"{first.name} was refused a digest")
            continue
        require(not first.compacts, f"the compacted {first.name} got a digest")
        topic = run.model.topic(first.topic)
        expect("digested partitions", [*digest.partitions], [each.stored for each in topic])
        for each in topic:
            each.allow_removals()
            ranges = digest.partitions[each.stored]
            if certain := [entry.row.offset for entry in each.entries if each.is_certain(entry)]:
                require(ranges and ranges[0].start <= certain[0], f"{each.name}: a short digest")
                expect(f"end of the digest of {each.name}", ranges[-1].end, each.end)
        if not any(each.was_compacted for each in topic):  # a last compaction may still finish
            first.digest = digest


@operation(weight=0.5)
async def check_partial_digest(run: Run) -> None:
    """Check the warnings of `cute stream digest --check` as a digest covers less of its topic.

    The topic is new and has no retention, so the model knows exactly what can be compared.
    """
    topic = f"audited-{len(run.steps)}"
    await run.create(topic, {"segment.bytes": 16_384})
    (first,) = run.model.topic(topic)
    empty = await create_digest(run.log, topic)
    while first.end < 3:  # so few records get a range each
        await run.append(first, run.some(first))
    whole, end = await create_digest(run.log, topic), first.end
    await _expect_check(run, empty, 0, "nothing was compared: the digest covers no records")
    await _expect_check(run, whole, 0)

    cut = run.random.randrange(1, end)
    late = msgspec.structs.replace(whole, partitions={topic: whole.partitions[topic][cut:]})
    earlier = f"offsets 0 to {cut - 1} of {topic} were not compared: the digest begins after them"
    await _expect_check(run, late, 0, earlier)

    await run.log.trim(topic, cut)
    first.trim(cut)
    partly = f"only {end - cut} of the digest's {end} offsets were compared: {cut} removed"
    await _expect_check(run, whole, 0, partly)

    await extend_topic(run, first)
    lacking = f"partitions that the digest lacks were not compared: {topic}@1"
    await _expect_check(run, late, 0, lacking)

    await run.log.trim(first.name, end)
    first.trim(end)
    await _expect_check(run, whole, 1, f"nothing was compared: {end} removed", lacking)
    await delete(run, topic)


async def _expect_check(run: Run, digest: StreamDigest, code: int, *warnings: str) -> None:
    path = run.folder / "audit.digest"
    path.write_bytes(msgspec.json.encode(digest))
    servers = ",".join(run.random.sample(run.cluster.urls, len(run.cluster.urls)))
    words = ("stream", "digest", digest.stream, "--check", str(path), "--server", servers)
    done = await cute_here(*words)
    expect(f"exit code of the check: {done.stderr}", done.code, code)
    lines = (line.partition("cute: warning: ")[2] for line in done.stderr.splitlines())
    expect("warnings of the check", [*filter(None, lines)], [*warnings])


@reader
async def kept_digests(view: View) -> None:
    starts = {each.stored: start for each, start in view.starts.items()}
    for first in view.kept:
        if first.digest is None or first.was_compacted:
            continue
        for found in await check_digest(view.log, first.digest):
            start = starts[found.partition]
            allowed = {
                "unchanged": True,
                "removed": found.end <= start,
                "unchecked": found.start == start,
            }
            require(allowed.get(found.state), f"{found}, with the log start offset {start}")
            view.run.counts[f"digested records {found.state}"] += found.end - found.start


@reader
async def append_times(view: View) -> None:
    """Compare append times with the receipts, and kept digests with the model's records."""
    for partition, kept in view.kept.items():
        if partition.was_compacted:
            continue
        order = view.random.choice(["asc", "desc"])
        found = await listed(view.log.read_iter(partition.name, order=order, append_time=True))
        times = {each.offset: each.append_time for each in found}
        expect(f"offsets of {partition.name}", sorted(times), [each.row.offset for each in kept])
        packed = {}
        for entry in kept:
            offset, key, value, pairs, timestamp = entry.row
            entry.append_time = entry.append_time or times[offset]
            expect(f"append time at {offset} of {partition.name}", times[offset], entry.append_time)
            packed[offset] = msgpack.packb([offset, times[offset], timestamp, key, value, pairs])
        digest = view.run.model.topic(partition.topic)[0].digest
        for each in digest.partitions.get(partition.stored, []) if digest else []:
            if each.start in packed:
                data = b"".join(packed[offset] for offset in range(each.start, each.end))
                expect(f"{each} of {partition.name}", each.sha256, hashlib.sha256(data).hexdigest())
