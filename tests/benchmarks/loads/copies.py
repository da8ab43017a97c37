"""Benchmarks of snapshots and backups of many small streams over slow links."""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import datetime
from email.utils import formatdate
from pathlib import Path

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer

from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.testing.cluster import HOST, ProcessCluster
from support.command import start_cute
from support.ports import free_ports
from support.processes import prepare_to_grow

SETTINGS = (
    *("--wal-retain-bytes", "0", "--wal-segment-bytes", "1MiB"),  # a new node needs a snapshot
    *("--election-timeout-min", "3s", "--election-timeout-max", "4s", "--check-quorum", "10s"),
)
ROUND_TRIP_S = 0.15
STORE_S = 0.03
APPENDS_PER_S = 150
TRANSACTION_STREAMS = 50
LIMIT_S = 600.0


async def copies(trial: Trial, rounds: int = 1, streams: int = 5000, only: str = "") -> None:
    """Time a new node's snapshot over a 150 ms round trip, and a backup to S3 with 30 ms latency.

    Throughout, one node gets 150 small appends a second, spread over all streams, and a stream is
    created and one deleted each second. Each copy must succeed on the first attempt. A snapshot is
    timed from its offer until it is verified and durable, a backup for the whole command. `only`
    selects rows by substring.
    """
    for name, copy in rounds * [("snapshot", _snapshot), ("backup", _backup)]:
        if only in (row := f"{name} of {streams} streams with deletions"):
            async with _loaded(trial.folder / "run", streams) as cluster:
                trial.note(row, figures := await copy(cluster))
            trial.expect(figures["attempts"] == 1, f"the {name} needed another attempt")


class TwoNodes(ProcessCluster):
    """A cluster of the voter n1 and the new node n2, with a delay on their Raft connections."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, 2, SETTINGS)
        self.initial_members = ["n1"]
        self.listening = dict(zip(self.raft, free_ports(2), strict=True))

    def _arguments_of(self, name: str) -> list[str]:
        return [*super()._arguments_of(name), "--raft", f"{HOST}:{self.listening[name]}"]

    async def cute(self, *words: str, **variables: str) -> None:
        variables |= {"CUTE_SERVER": self.url("n1")}
        process = await start_cute(*words, **variables)
        try:
            _, errors = await asyncio.wait_for(process.communicate(), LIMIT_S)
        finally:
            with suppress(ProcessLookupError):
                process.kill()
        assert process.returncode == 0, errors.decode()


@asynccontextmanager
async def _loaded(folder: Path, count: int) -> AsyncIterator[TwoNodes]:
    """Yield a cluster in which only n1 runs, with `count` streams that keep getting appends.

    n1 has dropped the start of its Raft log, so a new node needs a snapshot. A stream is also
    created and one deleted every second.
    """
    folder.mkdir()
    cluster = TwoNodes(folder)
    async with AsyncExitStack() as stack:
        stack.callback(shutil.rmtree, folder)
        for name, port in cluster.raft.items():
            await stack.enter_async_context(await _delaying(port, cluster.listening[name]))
        stack.push_async_callback(asyncio.to_thread, cluster.stop)
        cluster.start("n1")
        await prepare_to_grow(cluster)
        log = await stack.enter_async_context(AsyncClient(cluster.url("n1"), timeout=120))
        names = [f"device-{number}" for number in range(count)]
        groups = [
            names[at : at + TRANSACTION_STREAMS] for at in range(0, count, TRANSACTION_STREAMS)
        ]
        for group in groups:
            await asyncio.gather(*map(log.create_stream, group))
            await _append_to(log, group)
        await log.create_stream("old")
        for _ in range(6):
            await log.produce("old", os.urandom(500_000))
        await log.delete_stream("old")  # the checkpoint that follows drops the log
        loads = [_append(log, groups), _come_and_go(log)]
        tasks = [asyncio.create_task(load) for load in loads]
        for task in tasks:
            stack.callback(task.cancel)
        await _until(lambda: not (cluster.data_of("n1") / "streams" / f"{count + 1:010d}").exists())
        await asyncio.sleep(1)
        yield cluster
        assert not any(task.done() for task in tasks), tasks


async def _append_to(log: AsyncClient, names: list[str]) -> None:
    await log.transact([TxAppend(name, [Record(os.urandom(100))]) for name in names])


async def _append(log: AsyncClient, groups: list[list[str]]) -> None:
    for group in itertools.cycle(groups):
        await asyncio.gather(_append_to(log, group), asyncio.sleep(len(group) / APPENDS_PER_S))


async def _come_and_go(log: AsyncClient) -> None:
    for number in itertools.count():
        second = asyncio.create_task(asyncio.sleep(1))
        await log.create_stream(f"chat-{number}")
        await log.produce(f"chat-{number}", "hello")
        if number >= 2:
            await log.delete_stream(f"chat-{number - 2}")
        await second


async def _until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(LIMIT_S):
        while not condition():
            await asyncio.sleep(0.1)


async def _snapshot(cluster: TwoNodes) -> dict[str, float]:
    cluster.start("n2")
    await cluster.cute("cluster", "add", "n2", f"{HOST}:{cluster.raft['n2']}", "--role", "learner")
    await _until(lambda: "fetched a snapshot" in cluster.log_of("n2"))
    await cluster.leader(LIMIT_S)
    *begun, ended = re.findall(r"^(\S+) .*fetch\w+ a snapshot", cluster.log_of("n2"), re.MULTILINE)
    taken = datetime.fromisoformat(ended) - datetime.fromisoformat(begun[0])
    return {"s": taken.total_seconds(), "attempts": len(begun)}


@asynccontextmanager
async def _slow_bucket() -> AsyncIterator[dict[str, str]]:
    """Serve an S3 bucket from memory, and yield the environment variables that point to it.

    Each request is delayed by `STORE_S`. moto is not used: its own CPU time would double that
    delay.
    """
    objects: dict[str, bytes] = {}

    async def respond(request: web.Request) -> web.Response:
        key, body = request.path.removeprefix("/bucket").lstrip("/"), await request.read()
        await asyncio.sleep(STORE_S)
        if not key:
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            rows = "".join(
                f"<Contents><Key>{name}</Key><Size>{len(data)}</Size>"
                f"<LastModified>{now}</LastModified></Contents>"
                for name, data in sorted(objects.items())
                if name.startswith(request.query.get("prefix", ""))
            )
            return web.Response(text=f"<ListBucketResult>{rows}</ListBucketResult>")
        headers = {"ETag": '"0"', "Last-Modified": formatdate(usegmt=True)}
        if request.method == "PUT":
            objects[key] = body
            return web.Response(headers=headers)
        assert request.method in ("GET", "HEAD"), "a first backup removes nothing"
        status = 200 if key in objects else 404
        return web.Response(status=status, body=objects.get(key), headers=headers)

    app = web.Application(client_max_size=64 << 20)
    app.router.add_route("*", "/{path:.*}", respond)
    async with TestServer(app, host=HOST) as server:
        yield {
            "AWS_ENDPOINT_URL": f"http://{HOST}:{server.port}",
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret",
            "AWS_EC2_METADATA_DISABLED": "true",
        }


async def _backup(cluster: TwoNodes) -> dict[str, float]:
    async with _slow_bucket() as variables:
        began, spent_s = time.monotonic(), sum(os.times()[2:4])
        await cluster.cute("backup", "create", "s3://bucket/cute", **variables)
        taken_s, spent_s = time.monotonic() - began, sum(os.times()[2:4]) - spent_s
    async with aiohttp.request("GET", f"{cluster.url('n1')}/metrics") as response:
        metrics = await response.text()
    counts = re.findall(r'^cute_http_requests.*"/v1/backup/checkpoint".* (\S+)$', metrics, re.M)
    return {"s": taken_s, "attempts": sum(map(float, counts)), "command's CPU s": spent_s}


async def _delaying(port: int, target: int) -> asyncio.Server:
    """Forward connections from `port` to `target`, with half of `ROUND_TRIP_S` each way."""
    loop = asyncio.get_running_loop()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                loop.call_later(ROUND_TRIP_S / 2, writer.write, data)
        loop.call_later(ROUND_TRIP_S / 2, writer.close)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            far_reader, far_writer = await asyncio.open_connection(HOST, target)
        except OSError:
            writer.close()
        else:
            await asyncio.gather(forward(reader, far_writer), forward(far_reader, writer))

    return await asyncio.start_server(serve, HOST, port)
