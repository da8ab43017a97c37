"""A scenario that loses the first site under load, and fails over and back by the runbook."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import time
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import datetime
from itertools import count, pairwise
from typing import NamedTuple

import aiohttp

from cute_logger.client import AsyncClient, CuteError

from .processes import http
from .runbooks import Runbook
from .two_sites import FAR, FIRST, TwoSites
from .waiting import until

STREAM = "orders"
LOST = "/var/lib/cute-lost"
APPEND_EVERY_S = 0.05


class Ack(NamedTuple):
    at: float
    offset: int
    value: bytes


@dataclass
class Story:
    """One run of the scenario. It asserts correctness, and records timings in `figures`."""

    sites: TwoSites
    book: Runbook
    acks: list[Ack] = field(default_factory=list)
    figures: dict[str, float] = field(default_factory=dict)
    newest_record_at: int = 0
    """Unix time of the learner's newest record, as `cute recover inspect` printed it."""

    async def play(self, *, mib: int, steady_s: float, cut_s: float, has_disks: bool) -> None:
        sites, cluster = self.sites, self.sites.cluster
        async with AsyncClient(cluster.urls, timeout=120) as log, asyncio.TaskGroup() as group:
            await log.create_stream(STREAM)
            await log.create_stream("bulk", {"segment.bytes": "4MiB"})
            for _ in range(4 * mib):
                await log.produce("bulk", os.urandom(1 << 18))
            await sites.add_learner()
            writing = group.create_task(self._write(log))
            await self._appends(steady_s)
            if sites.network is not None:
                await self._read_nearby()
            await self._cut(cut_s)
            said_s, fire_at = await self._burn()
            await self._take_over()
            self.figures["gap at the take-over, s"] = self._gap_s(fire_at)
            await self._return()
            await self._come_back(has_disks=has_disks)
            exported = await self._import_lost()
            writing.cancel()
        await self._judge(said_s, fire_at, exported)

    async def _write(self, log: AsyncClient) -> None:
        for number in count():
            with suppress(CuteError):
                receipt = await log.produce(STREAM, value := b"order %d" % number)
                self.acks.append(Ack(time.monotonic(), receipt.first_offset, value))
            await asyncio.sleep(APPEND_EVERY_S)

    async def _appends(self, seconds: float = 0.0) -> None:
        """Wait for `seconds`, and then for a few more appends."""
        await asyncio.sleep(seconds)
        wanted = len(self.acks) + 3

        async def are_there() -> bool:
            return len(self.acks) >= wanted

        await until(are_there, "appends")

    def _gap_s(self, since: float) -> float:
        return max(b.at - a.at for a, b in pairwise(self.acks) if b.at > since)

    async def _behind_s(self) -> float:
        async def told() -> list[float]:
            metric = "cute_follower_behind_seconds"
            found = [await self.sites.metric(name, metric, peer=FAR) for name in FIRST]
            return [seconds for seconds in found if seconds is not None]

        return float(max(await until(told, "a leader that knows how far the learner is")))

    async def _read_nearby(self) -> None:
        """Check that a client whose first address is the remote node switches to a nearby one."""
        far, near = (self.sites.cluster.url(name) for name in (FAR, "n1"))
        async with AsyncClient([far, near]) as log, aclosing(log.tail(STREAM)) as records:

            async def has_moved() -> bool:
                await anext(records)
                return log._caller._endpoints.preferred not in (None, far)

            await until(has_moved, "a subscription at a near node")
            began = time.monotonic()
            await log.read(STREAM, limit=1, consistency="local")
            self.figures["a read with both sites' addresses, s"] = time.monotonic() - began

    async def _cut(self, cut_s: float) -> None:
        sites, url = self.sites, self.sites.cluster.url(FAR)
        sites.cut()
        await self._appends(cut_s)
        behind_s = self.figures["behind at the end of the cut, s"] = await self._behind_s()
        if sites.network is not None:
            assert (await http("GET", f"{url}/readyz"))[0] == 200
            _, page, _ = await http("GET", f"{url}/v1/streams/{STREAM}/records?consistency=local")
            assert page["records"]
        sites.heal()
        healed_at, newest = time.monotonic(), self.acks[-1].offset

        async def has_caught_up() -> bool:
            _, info, _ = await http("GET", f"{url}/v1/streams/{STREAM}?consistency=local")
            return info["high_watermark"] > newest

        await until(has_caught_up, f"the learner to make up for {behind_s} s")
        self.figures["catch-up after the cut, s"] = time.monotonic() - healed_at

    async def _burn(self) -> tuple[float, float]:
        """Cut the link, then kill the first site; return the learner's lag and the kill's time."""
        self.sites.cut()
        await self._appends(1.0)
        said_s = await self._behind_s()
        self.sites.cluster.kill(*FIRST)
        return said_s, time.monotonic()

    async def _take_over(self) -> None:
        cluster = self.sites.cluster
        cluster.kill(FAR)
        rows = dict(line.split("\t") for line in (await self.book.do()).splitlines())
        self.book.here["CLUSTER_ID"] = rows["cluster"]
        newest = datetime.strptime(rows["newest record"][:19] + "Z", "%Y-%m-%d %H:%M:%S%z")
        self.newest_record_at = int(newest.timestamp())
        assert "damaged" not in await self.book.do()
        assert "are fenced once they reach" in await self.book.do()
        cluster.start(FAR)
        await self._appends()

    async def _return(self) -> None:
        """Start the first site with its disks, and wait until it is fenced."""
        sites, cluster = self.sites, self.sites.cluster
        sites.heal()
        cluster.start(*FIRST)

        strays = 0

        async def are_fenced() -> bool:
            """Return whether the old nodes are fenced; also count it if n1 accepts an append."""
            nonlocal strays
            url, body = (
                f"{cluster.url('n1')}/v1/streams/bulk/records",
                {"records": [{"value": "x"}]},
            )
            with suppress(OSError, aiohttp.ClientError):
                strays += (await http("POST", url, json=body))[0] == 200
            return all([(await sites.status(name)).get("fenced_by") for name in FIRST])

        await until(are_fenced, "the first site to be fenced")
        self.figures["acknowledged by the old site on its return"] = strays
        await self._appends()

    async def _come_back(self, *, has_disks: bool) -> None:
        sites, cluster, network = self.sites, self.sites.cluster, self.sites.network
        typed = self.book.command_count
        folders = {
            name: {"/var/lib/cute/n1": str(cluster.data_of(name)), LOST: f"{name}-lost"}
            for name in FIRST
        }
        await self.book.do_on_each(folders)
        if not has_disks:
            cluster.kill(*FIRST)
            for name in FIRST:
                shutil.rmtree(cluster.data_of(name))
            cluster.joining = {*FIRST}
            cluster.start(*FIRST)
        began, crossed = time.monotonic(), network.bytes_from_afar() if network else 0
        await self.book.do()
        self.figures["commands on the way back"] = self.book.command_count - typed
        assert self.figures["commands on the way back"] <= 10
        if network is not None:
            self.figures["MiB over the line"] = (network.bytes_from_afar() - crossed) / (1 << 20)
        await self._appends()
        self.figures["gap on the way back, s"] = self._gap_s(began)
        roles = {node["id"]: node["role"] for node in (await sites.status("n1"))["nodes"]}
        assert roles == dict.fromkeys(FIRST, "voter") | {FAR: "learner"}

    async def _import_lost(self) -> list[bytes]:
        """Import the largest export of lost records by the runbook, and return its values."""
        files = self.sites.cluster.folder.glob(f"*-lost/{STREAM}.jsonl")
        longest = max(files, key=lambda file: file.stat().st_size)
        self.book.here[LOST] = str(longest.parent)
        await self.book.do()
        return [json.loads(line)["value"].encode() for line in longest.read_text().splitlines()]

    async def _judge(self, said_s: float, fire_at: float, exported: list[bytes]) -> None:
        cluster = self.sites.cluster
        async with AsyncClient(cluster.url("n1")) as log:
            records = await log.read(STREAM, limit=10**6, consistency="linearizable")
            saved = await log.read(f"{STREAM}.lost", limit=10**6, consistency="linearizable")
        values = [record.value for record in records]
        assert len(set(values)) == len(values), "a record is at two places"
        for name in cluster.http:
            url = f"{cluster.url(name)}/v1/streams/{STREAM}/records"
            asked = {"offset": len(values) - 1, "consistency": "linearizable"}
            last = (await http("GET", url, params=asked))[1]["records"][0]
            assert last["value"].encode() == values[-1]
        lost = [ack for ack in self.acks if values[ack.offset : ack.offset + 1] != [ack.value]]
        assert lost, "the cut before the fire has lost nothing"
        assert not {ack.value for ack in lost} & set(values), "a record has moved"
        first = self.acks.index(lost[0])
        assert lost == self.acks[first : first + len(lost)], "the old site has acknowledged again"
        assert {ack.value for ack in lost} <= set(exported)
        assert not {ack.value for ack in self.acks[:first]} & set(exported)
        assert [record.value for record in saved] == exported
        kept_until, lost_from = records[lost[0].offset - 1].timestamp, saved[0].timestamp
        assert kept_until // 1000 <= self.newest_record_at <= lost_from // 1000
        self.figures |= {"lost, s": fire_at - lost[0].at, "the metric had said, s": said_s}
