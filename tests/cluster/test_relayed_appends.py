"""An append through a follower gets what it gets at the leader: beside a release, and in bursts."""

from __future__ import annotations

import asyncio
import gzip
import json
import resource
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import msgspec
import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site
from support import door
from support.builds import command_of
from support.extent import extent
from support.processes import PATIENT, http
from support.releases import BY_VERSION, NEWEST
from support.seeds import seeds
from support.waiting import DEADLINE_S, until

ROOT = "root-token-" + "x" * 32
AS_ROOT = {"Authorization": f"Bearer {ROOT}"}
JSON, MSGPACK = "application/json", "application/msgpack"
BATCH, NDJSON = "application/vnd.cute.batch", "application/x-ndjson"
TIME_MS = 1_600_000_000_000


class Appends:
    """A seeded series of appends to one stream, of which about half are mistaken."""

    def __init__(self, seed: int, tokens: dict[str, str], producer: dict[str, int]) -> None:
        self._random = Random(seed)
        self._tokens = tokens
        self._producer = producer
        self._previous: dict[str, Any] = {}
        self._is_stamped = False
        self._sequence = 0
        self.end = 0

    def next(self) -> dict[str, Any]:
        """Return the arguments of aiohttp's `post`; sometimes those of the previous one."""
        if self._previous and self._rarely(True):
            return self._previous
        self._is_stamped = False
        kind = self._random.choice([JSON, JSON, MSGPACK, BATCH, NDJSON, "text/plain"])
        body, query = self._body(kind)
        query |= self._rarely({"create": 1}, {"if_offset": self.end}, {"key_field": "k"}) or {}
        token = self._rarely("reader", "stranger", "unknown") or "writer"
        headers = {
            "Content-Type": kind,
            "Accept": self._random.choice(["*/*", MSGPACK]),
            "Authorization": f"Bearer {self._tokens.get(token, token)}",
            "Cute-Request-Id": f"request-{self._random.getrandbits(32)}",
        }
        if self._random.random() < 0.4:
            headers["Idempotency-Key"] = self._rarely("a b") or f"key-{self._random.randrange(40)}"
        body = self._rarely(body[:-2], body + b"}") or body
        if self._rarely(True):
            body, headers["Content-Encoding"] = gzip.compress(body), "gzip"
        self._previous = {"data": body, "params": query, "headers": headers}
        return self._previous

    def acknowledge(self, receipt: dict[str, Any]) -> None:
        if not receipt["duplicate"]:
            self.end += receipt["count"]
            self._sequence += self._is_stamped

    def _rarely(self, *choices: Any) -> Any:
        return self._random.choice(choices) if self._random.random() < 0.1 else None

    def _body(self, kind: str) -> tuple[bytes, dict[str, Any]]:
        random = self._random
        sizes = [self._rarely(0, 3000, 20_000, 30_000) or 5 for _ in range(random.randint(1, 3))]
        values, condition = ["é" * size for size in sizes], self._condition()
        query = {"if": json.dumps(condition)} if condition else {}
        if kind in (NDJSON, "text/plain"):
            lines = (json.dumps({"k": "a", "v": each}, ensure_ascii=False) for each in values)
            return "\n".join(lines).encode(), query
        self._is_stamped = random.random() < 0.3
        stamp = self._producer | {"sequence": self._sequence + (self._rarely(2) or 0)}
        if kind == BATCH:
            fields = tuple(stamp.values()) if self._is_stamped else None
            return door.batch(*map(str.encode, values), stamp=fields), query
        body: dict[str, Any] = {"records": [self._record(each) for each in values]}
        body |= {"if": condition} if condition else {}
        body |= {"producer": stamp} if self._is_stamped else {}
        return (msgspec.json if kind == JSON else msgspec.msgpack).encode(body), {}

    def _record(self, value: str) -> dict[str, Any]:
        usual = [{}, {"key": "a"}, {"headers": {"h": "1"}}, {"timestamp": TIME_MS}]
        odd = self._rarely(
            {"key": "a", "value": None},
            {"header_list": [["h", None], ["h", "2"]]},
            {"headers": {"cute-not-before": "soon"}},
            {"timestamp": 0},
            {"timestamp": TIME_MS // 1000},
            {"value": 7},
            {"vaule": "a"},
        )
        return {"value": value} | (odd or self._random.choice(usual))

    def _condition(self) -> dict[str, Any] | None:
        after = self._random.choice([-1, self.end - 1])
        conditions = [
            {"offset": after + 1},
            {"unchanged": {"key": "a", "since": after}},
            {"offset": self.end, "unchanged": [{"key_b64": "YQ==", "since": after}]},
            {"no_match": {"any": [[]], "after": after}},
            {"no_match": {"index": "missing", "eq": 1.5, "after": after}},
            {"unchanged": {"since": after}},
        ]
        return self._random.choice(conditions) if self._random.random() < 0.3 else None


async def play(url: str, stream: str, appends: Appends) -> tuple[list[Any], list[str]]:
    """Return the responses and then the records, without what differs between any two streams.

    The second list has the node that each response names.
    """
    results, nodes = [], []
    path = f"{url}/v1/streams/{stream}/records"
    async with aiohttp.ClientSession() as session:
        for _ in range(extent(80, 1000)):
            async with session.post(path, **appends.next()) as response:
                raw = (await response.read()).replace(stream.encode(), b"s" * len(stream))
            body = (msgspec.msgpack if response.content_type == MSGPACK else msgspec.json).decode(
                raw
            )
            if response.ok:
                appends.acknowledge(body)
                assert int(response.headers["Cute-Index"]) >= body["index"]
            headers = dict(response.headers)
            nodes.append(headers.pop("Cute-Node"))
            headers.pop("Connection", None)  # depends on how much of a refused body has arrived
            headers = masked(headers, "Date", "Content-Length", "Cute-Index")
            results.append((response.status, headers, masked(body, "id", "index", "timestamp")))
    async with AsyncClient(url, token=ROOT, timeout=DEADLINE_S) as log:
        records = [each async for each in log.read_iter(stream, consistency="linearizable")]
    assert len(records) == appends.end
    results += [(r.key, r.value, r.header_list, min(r.timestamp, TIME_MS + 1)) for r in records]
    return results, nodes


def masked(fields: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: ... if name in names else value for name, value in fields.items()}


async def make_leader(cluster: ProcessCluster, node: str) -> None:
    async def is_leader() -> bool:
        url = f"{cluster.url(node)}/v1/cluster/leader"
        await http("POST", url, json={"node": node}, headers=AS_ROOT)
        return await cluster.leader() == node

    await until(is_leader)


@pytest.mark.parametrize("seed", seeds(extent(1, 3)))
async def test_same_appends_get_the_same_responses_at_every_node(tmp_path: Path, seed: int) -> None:
    (root := tmp_path / "root").touch(0o600)
    root.write_text(ROOT)
    sites = {"n3": Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST]))}
    cluster = ProcessCluster(tmp_path, 3, (*PATIENT, f"--root-token-file={root}"), sites)
    cluster.variables["CUTE_TOKEN"] = ROOT
    cluster.start()
    try:
        await cluster.leader()
        async with AsyncClient(cluster.urls, token=ROOT, timeout=DEADLINE_S) as log:
            tokens = {
                "writer": await log.create_token("writer", "write", streams=["to-*"], groups=["*"]),
                "reader": await log.create_token("reader", "read"),
                "stranger": await log.create_token(
                    "stranger", "write", streams=["other"], groups=["*"]
                ),
            }
            _, got, _ = await http("POST", f"{cluster.urls[0]}/v1/producers", headers=AS_ROOT)
            producer = {"id": got["id"], "epoch": got["epoch"]}

            async def through(node: str, leader: str) -> tuple[list[Any], list[bool]]:
                stream = f"to-{leader}-via-{node}"
                config = {"max.message.bytes": 50_000, "compression.type": "zstd"}
                await log.create_stream(stream, config)
                appends = Appends(seed, tokens, producer)
                results, nodes = await play(cluster.url(node), stream, appends)
                return results, [each == leader for each in nodes]

            await make_leader(cluster, "n1")
            direct, relayed, released = [await through(node, "n1") for node in cluster.http]
            assert relayed[0] == direct[0]
            assert relayed == released
            assert {200, 400, 412} <= {each[0] for each in direct[0]}
            await make_leader(cluster, "n3")
            direct, forwarded = [await through(node, "n3") for node in ("n3", "n1")]
            assert forwarded[0] == direct[0]
    finally:
        cluster.kill()


async def test_simultaneous_tls_appends_succeed_also_after_a_failover(tmp_path: Path) -> None:
    count = extent(200, 1000)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * count), hard))

    async def burst(leader: str, *others: str) -> list[int]:
        follower = next(node for node in cluster.http if node not in (leader, *others))
        url = f"{cluster.url(follower)}/v1/streams/orders/records?timeout_ms=60000"
        connector = aiohttp.TCPConnector(limit=0, ssl=cluster.trust)

        async def append() -> int:
            async with session.post(url, json={"records": [{"value": "x" * 1000}]}) as response:
                assert response.status == 200, await response.text()
                return (await response.json())["first_offset"]

        async with aiohttp.ClientSession(connector=connector, headers=AS_ROOT) as session:
            return await asyncio.gather(*(append() for _ in range(count)))

    async with ProcessCluster.running(tmp_path, *PATIENT, tls=True, root_token=ROOT) as cluster:
        first = await cluster.leader()
        url = f"{cluster.url(first)}/v1/streams/orders"
        await http("PUT", url, headers=AS_ROOT, ssl=cluster.trust)
        offsets = await burst(first)
        cluster.kill(first)
        offsets += await burst(await cluster.leader(), first)
    assert sorted(offsets) == list(range(2 * count))
