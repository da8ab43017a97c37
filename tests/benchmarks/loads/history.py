"""A benchmark in which `cute history copy` moves more logs to S3 than the nodes' disks can hold."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import accumulate, cycle, islice
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pyarrow.compute as pc
import pyarrow.parquet as pq
import s3fs
import xxhash
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest

from benchmarks.loads.otlp import BATCH, _send
from benchmarks.tools.processes import MIB, cpu_s_of
from benchmarks.tools.trial import Trial
from cute_logger import AsyncClient
from cute_logger.client.protocol import wire
from cute_logger.client.protocol.batches import RecordRow, pack_rows
from cute_logger.testing.cluster import ProcessCluster, Site
from support import disks
from support.seaweed import seaweed
from support.shop_logs import shop_lines
from support.waiting import until

MEMORY_MIB_MAX = 400
LINE_BYTES_MAX = 25
URL = "s3://bucket/history"
MEASURED = """
import sys, time
from cute_logger.commands.cli.main import run
code = run()
print(open("/proc/self/status").read().split("VmHWM:")[1].split()[0], time.process_time())
sys.exit(code)
"""
"""A wrapper that runs `cute`, then prints its peak memory in KiB and its CPU time."""


async def history(
    trial: Trial,
    mib: int = 10_240,
    disk_mib: int = 1024,
    step_mib: int = 160,
    lines: int = 500_000,
    rounds: int = 3,
    logs: str = "",
    weed: str = "weed",
) -> None:
    """Append `mib` MiB of log lines to nodes with `disk_mib` MiB disks, while copying them to S3.

    The messages come from the files `*.log` below `logs`, or else are generated. The S3 server is
    SeaweedFS on loopback. After every `step_mib`, a copy runs and trims the stream while appends
    continue. At the end, S3 and the nodes together must have every line exactly once. Then each
    round ingests `lines` lines by OTLP and copies them. Fails if a copy needs 400 MiB of memory, a
    line from `logs` takes over 25 bytes in S3, or copying is slower than OTLP ingestion.
    """
    if reason := disks.why_not() or (not shutil.which(weed) and f"there is no program {weed}"):
        raise SystemExit(reason)
    messages = _messages(logs)
    with ExitStack() as stack:
        sites = {}
        for name in ("n1", "n2", "n3"):
            disk = disks.Disk(trial.folder / f"disk-{name}", disk_mib * MIB, "defaults")
            sites[name] = Site("127.0.0.1", stack.enter_context(closing(disk)).root, ())
        cluster = ProcessCluster(trial.folder, sites=sites)
        stack.callback(cluster.stop)
        cluster.start()
        await cluster.leader()
        async with (
            seaweed(trial.folder, weed) as variables,
            AsyncClient(cluster.urls, timeout=300) as log,
        ):
            copier = Copier(variables | {"CUTE_SERVER": ",".join(cluster.urls)})
            await _overflow(trial, cluster, log, copier, messages, mib * MIB, step_mib * MIB)
            size = trial.rounds["history and nodes"]["bytes per line in history"][0]
            trial.expect(size <= LINE_BYTES_MAX or not logs, "a line takes over 25 bytes")
            await log.delete_stream("logs")
            await _against_otlp(trial, cluster, log, copier, messages, lines, rounds)
    trial.note("peak memory of any copy, MiB", copier.peak_mib)
    trial.note("copies repeated after the nodes timed out", copier.timeouts)
    trial.expect(copier.peak_mib < MEMORY_MIB_MAX, "a copy took 400 MiB")


class Copier:
    def __init__(self, variables: dict[str, str]) -> None:
        self.variables = variables
        self.peak_mib = self.cpu_s = 0.0
        self.timeouts = 0

    async def run(self, stream: str, *options: str, **variables: str) -> tuple[Any, str]:
        """Run `cute history copy`; return its JSON result for the stream, and its stderr."""
        words = (sys.executable, "-c", MEASURED, "history", "copy", stream, URL, "--json", *options)
        environment = os.environ | self.variables | variables
        done = await asyncio.to_thread(
            subprocess.run, words, env=environment, capture_output=True, text=True
        )
        if done.returncode in (3, 4) and self.timeouts < 10:  # a busy machine; a timer goes on too
            self.timeouts += 1
            return await self.run(stream, *options, **variables)
        if done.returncode:
            raise RuntimeError(done.stderr)
        result, measures = done.stdout.splitlines()
        self.peak_mib = max(self.peak_mib, int(measures.split()[0]) / 1024)
        self.cpu_s += float(measures.split()[1])
        return json.loads(result)["streams"][0], done.stderr

    async def idle_requests(self) -> int:
        """Run a copy that has nothing new to copy, and return how many S3 requests it made."""
        cpu_s = self.cpu_s
        result, told = await self.run("logs", "--trim-older-than=1h", S3FS_LOGGING_LEVEL="DEBUG")
        assert not result["records"]
        self.cpu_s = cpu_s
        return told.count("CALL: ") + told.count("Get directory listing page")


def _messages(logs: str) -> list[tuple[str, str, str]]:
    """Return the level, service and text of each line."""
    if not logs:
        shapes = (json.loads(each.value) for each in shop_lines(30_000, 10**12, 10**12 + 10**6))
        return [(each["level"], each["service"], json.dumps(each)[40:]) for each in shapes]
    random = Random(1)
    return [
        (random.choices(["INFO", "WARNING", "ERROR"], [90, 8, 2])[0], path.stem, line.rstrip())
        for path in sorted(Path(logs).rglob("*.log"))
        for line in path.read_text(errors="replace").splitlines()
    ]


def _batches(messages: list[tuple[str, str, str]]) -> Iterator[list[RecordRow]]:
    """Yield endless batches of 2,000 JSON log lines, each with a `level` header.

    Timestamps start 90 days ago, and advance by 20 ms per line on average.
    """
    random, names = Random(1), ("level", "service", "message")
    tails = cycle(
        (json.dumps(dict(zip(names, each, strict=True)))[1:].encode(), {"level": each[0]})
        for each in messages
    )
    steps = cycle([random.randrange(40) for _ in range(100_003)])
    times = accumulate(steps, initial=int(time.time() - 90 * 86_400) * 1000)
    while True:
        some = [*islice(times, 2000)]
        seconds = {
            second: time.strftime('{"time": "%Y-%m-%dT%H:%M:%S', time.gmtime(second)).encode()
            for second in range(some[0] // 1000, some[-1] // 1000 + 1)
        }
        yield [
            RecordRow(None, b'%b.%03dZ", %b' % (seconds[ms // 1000], ms % 1000, tail), headers, ms)
            for ms, (tail, headers) in zip(some, tails, strict=False)
        ]


async def _overflow(
    trial: Trial,
    cluster: ProcessCluster,
    log: AsyncClient,
    copier: Copier,
    messages: list[tuple[str, str, str]],
    total: int,
    step: int,
) -> None:
    await log.create_stream("logs", {"segment.bytes": "16MiB"})
    digest, batches, sent, count, idle = xxhash.xxh3_128(), _batches(messages), 0, 0, []
    pids = [process.pid for process in cluster.processes.values()]
    began_s, nodes_s = time.process_time(), cpu_s_of(pids)

    async def append(until_bytes: int) -> None:
        nonlocal sent, count
        url = f"{cluster.url(await cluster.leader())}/v1/streams/logs/records"
        while sent < until_bytes:
            rows = next(batches)
            headers = {"Content-Type": wire.BATCHES, "Idempotency-Key": str(count)}
            body = pack_rows(rows).with_stamp()

            async def is_taken(body: bytes = body, headers: Any = headers) -> bool:
                async with http.post(url, data=body, headers=headers) as response:
                    assert response.status in (200, 429, 503, 504, 507), await response.text()
                    return response.status == 200

            await until(is_taken, "an append", 1800)
            digest.update(values := b"".join([row.value for row in rows]))
            sent, count = sent + len(values), count + len(rows)

    async with aiohttp.ClientSession() as http:
        await append(step // 100)
        await copier.run("logs", "--trim-older-than=1h")
        idle.append(await copier.idle_requests())
        await append(step)
        while sent < total:
            more = append(min(total, sent + step))
            await asyncio.gather(copier.run("logs", "--trim-older-than=1h"), more)
    costs = (copier.cpu_s, cpu_s_of(pids) - nodes_s, time.process_time() - began_s)
    names = ("copy, read back and trim", "three nodes", "load generator")
    for name, seconds in zip(names, costs, strict=True):
        trial.note(name, {"CPU s": seconds, "CPU µs per line": seconds * 1e6 / count})
    found, copied, size, files = await asyncio.to_thread(_digest_of_history, copier.variables)
    start, end = (await log.stream("logs")).log_start_offset, copied
    trial.expect(start <= copied, f"offsets {copied} to {start} are nowhere")
    async for page in log.read_pages("logs", copied, consistency="linearizable"):
        found.update(b"".join([each.value for each in page.records]))
        end += len(page.records)
    figures = {"lines": count, "in history": copied, "trimmed": start, "files": files}
    figures |= {"bytes per line": sent / count, "bytes per line in history": size / copied}
    trial.note("history and nodes", figures)
    trial.expect((end, found.digest()) == (count, digest.digest()), "the digests differ")
    trial.remark(f"Digest of what was sent: {digest.hexdigest()}; found: {found.hexdigest()}.")
    await copier.run("logs", "--trim-older-than=1h")
    idle.append(await copier.idle_requests())
    trial.note("requests to S3 with nothing new", {"at first": idle[0], "at last": idle[1]})
    trial.expect(0 < idle[1] <= idle[0], "an idle run's requests grew")


def _digest_of_history(variables: dict[str, str]) -> tuple[Any, int, int, int]:
    """Read the Parquet files in S3; return the values' digest, and line, byte and file counts."""
    system = s3fs.S3FileSystem(endpoint_url=variables["AWS_ENDPOINT_URL"], key="k", secret="s")
    files = system.find(f"{URL}/stream=logs", detail=True)
    digest, count = xxhash.xxh3_128(), 0
    for path in sorted(files, key=lambda path: path.split("/")[::-1]):
        with system.open(path) as file:
            for batch in pq.ParquetFile(file).iter_batches(columns=["offset", "value"]):
                span = pc.min_max(batch["offset"]).as_py()
                assert (span["min"], span["max"]) == (count, count + len(batch) - 1), path
                size = pc.sum(pc.binary_length(batch["value"])).as_py()
                digest.update(batch["value"].buffers()[2][:size])
                count += len(batch)
    return digest, count, sum(each["size"] for each in files.values()), len(files)


async def _against_otlp(
    trial: Trial,
    cluster: ProcessCluster,
    log: AsyncClient,
    copier: Copier,
    messages: list[tuple[str, str, str]],
    lines: int,
    rounds: int,
) -> None:
    bodies = []
    for first in range(0, len(messages) - BATCH + 1, BATCH):
        request = ExportLogsServiceRequest()
        resource = request.resource_logs.add()
        resource.resource.attributes.add(key="service.name").value.string_value = messages[first][1]
        records = resource.scope_logs.add().log_records
        for level, _, text in messages[first : first + BATCH]:
            records.add(time_unix_nano=time.time_ns(), severity_text=level).body.string_value = text
        bodies.append(request.SerializeToString())
    requests, ratios = -(-lines // BATCH), []
    pids = [process.pid for process in cluster.processes.values()]
    for number in range(rounds):
        stream = f"otlp-{number}"
        sending = _send(cluster, stream, islice(cycle(bodies), requests), 6, Counter())
        rates = []
        for row, work in (
            ("append by OTLP", sending),
            ("copy, with its start", copier.run(stream)),
        ):
            began, cpu_s = time.monotonic(), cpu_s_of(pids) + copier.cpu_s
            await work
            rates.append(requests * BATCH / (time.monotonic() - began))
            cpu_us = (cpu_s_of(pids) + copier.cpu_s - cpu_s) * 1e6 / (requests * BATCH)
            trial.note(row, {"lines/s": rates[-1], "CPU µs per line, with the nodes": cpu_us})
        ratios.append(rates[1] / rates[0])
        await log.delete_stream(stream)
    if rounds:
        trial.compare("copy, with its start", "append by OTLP")
        is_long = lines >= 200_000  # else the start of the process dominates
        trial.expect(statistics.median(ratios) >= 1 or not is_long, "copying is slower than OTLP")
