"""Under lasting faults, the verdict agrees with what appends and reads do, wherever it is shown.

`TEST_ALL=1` tries each fault on the leader and on a follower, and seeded pairs.
"""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pytest

from cute_logger.testing.cluster import CuteCluster
from support.browser import ONE_LOOP
from support.command import cute_here
from support.data_folders import flip
from support.extent import extent
from support.seeds import SEED
from support.waiting import DEADLINE_S

pytestmark = ONE_LOOP

OLD = b"an old record"


def reserve(times: int, cluster: CuteCluster, name: str) -> None:
    """Restart the node with a reserve of `times` the free space."""
    node = cluster._nodes[name]
    size = times * shutil.disk_usage(node.place.data).free
    if size > 1 << 40:
        pytest.skip("the disk has more free space than a reserve can exceed")
    node._command = [*node._command, "--disk-reserve", str(size)]
    cluster.restart(name)


def damage(cluster: CuteCluster, *names: str) -> None:
    for node in map(cluster._nodes.get, names):
        node.stop()
        files = Path(node.place.data).glob("streams/*/*.log")
        (segment,) = (each for each in files if OLD in each.read_bytes())
        flip(segment, segment.read_bytes().index(OLD))
    cluster.heal()


def cut_link(cluster: CuteCluster, name: str) -> None:
    between, other = (each for each in cluster.nodes if each != name)
    cluster.partition([name, between], [between, other])


RESTARTING: dict[str, Callable[[CuteCluster, str], None]] = {
    "damage_all": lambda cluster, _: damage(cluster, *cluster.nodes),
    "damage": damage,
    "low_disk": partial(reserve, 2),
    "full_disk": partial(reserve, 9),
}
FAULTS: dict[str, Callable[[CuteCluster, str], None]] = {  # in the order of their injection
    **RESTARTING,
    "clock": lambda cluster, name: cluster.shift_clock(name, 60),
    "slow_disk": lambda cluster, name: cluster.slow_disk(name, 0.25),
    "slow_network": lambda cluster, name: cluster.slow_network(name, 0.1),
    "hang_disk": CuteCluster.hang_disk,
    "cut_link": cut_link,
    "partition": CuteCluster.partition,
    "pause": CuteCluster.pause,
    "kill": CuteCluster.kill,
}
LINKS = {"slow_network", "cut_link", "partition"}
SILENCING = {"cut_link", "partition", "pause", "kill"}

# A case gives the faults of the leader and of the two followers.
SAMPLE = ["-/hang_disk/kill", "damage_all/low_disk/-"]
ALONE = [case for fault in FAULTS for case in (f"{fault}/-/-", f"-/{fault}/-")]
TWICE = [f"-/{fault}/{fault}" for fault in ("low_disk", "hang_disk", "kill")]


def pair(seed: int) -> str:
    rng = Random(seed)
    while {*(faults := rng.sample([*FAULTS], 2))} in EXCLUSIVE:
        pass
    return "/".join(rng.sample([*faults, "-"], 3))


EXCLUSIVE = ({"cut_link", "partition"}, {"damage", "damage_all"})
"""Pairs whose second fault undoes the first."""
PAIRS = [
    "-/full_disk/kill",
    "-/low_disk/kill",
    *TWICE,
    *(pair(24 * SEED + n) for n in range(24)),
]


@pytest.fixture
def untimed_doctor() -> None:
    """Overrides the fixture that hides slow disks and links."""


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[CuteCluster]:
    with CuteCluster(tmp_path) as cluster:
        yield cluster


async def call(url: str, body: object = None) -> tuple[int, str]:
    """Return the status and the text of a GET, or of a POST of `body`; 0 without a response."""
    method, timeout = "POST" if body else "GET", aiohttp.ClientTimeout(total=2.5)
    try:
        async with aiohttp.request(method, url, json=body, timeout=timeout) as response:
            return response.status, await response.text()
    except aiohttp.ClientError, TimeoutError:
        return 0, ""


async def compare(urls: dict[str, str], faults: dict[str, str]) -> dict[str, Any]:
    """Append and read at each node, compare that with doctor's report, and return the report."""
    record = {"records": [{"value": "x"}]}
    done, *responses = await asyncio.gather(
        cute_here("doctor", "--json", "--server", ",".join(urls.values())),
        *(call(f"{url}/v1/streams/new/records", record) for url in urls.values()),
        *(call(f"{url}/v1/streams/old/records?consistency=linearizable") for url in urls.values()),
    )
    report, statuses = json.loads(done.stdout), [status for status, _ in responses]
    appends, seen = statuses[:3], (faults, statuses, report)
    findings = [
        each
        for each in report["findings"]
        # These two are also true of some test machines.
        if each["code"] not in ("slow_disk", "few_files") or each["node"] in faults
    ]
    assert findings or set(statuses) == {200}, seen
    assert (report["verdict"] == "down") == (done.code == 2) == (200 not in appends), seen
    assert any("appends are refused" in each["reason"] for each in findings) == (507 in appends), (
        seen
    )

    kinds = {*faults.values()}
    faulty = {*urls} if "damage_all" in kinds else {*faults}
    named = {each["node"] for each in findings}
    for each in findings:
        is_link = each["code"] in ("slow_network", "link_down", "node_down", "no_leader")
        ends = {*re.findall(r"\bn\d\b", each["reason"])} if is_link else set()
        bad_ends = {name for name in ends if faults.get(name) in LINKS}
        named |= bad_ends
        assert each["node"] in (None, *faulty) or bad_ends, seen
    # One damaged copy is repaired, and of two clocks neither is the majority's.
    unseen = {"damage", "clock"} if kinds & SILENCING else {"damage"}
    assert named >= {name for name, fault in faults.items() if fault not in unseen}, seen
    return report


async def compare_displays(url: str, tab: Any, report: dict[str, Any]) -> None:
    """Compare the status, the gauge and the page of one node with doctor's report."""
    status, metrics = json.loads((await call(f"{url}/v1/cluster"))[1]), await call(f"{url}/metrics")
    assert status["verdict"] == report["verdict"]
    found = {(each["code"], each["node"] or "") for each in status["findings"]}
    if report["leader"] is not None:  # otherwise each node misses other nodes
        unheard = {node["id"] for node in status["nodes"] if not node["connected"]}
        doctors = {(each["code"], each["node"] or "") for each in report["findings"]}
        assert found <= doctors
        assert {node for _, node in doctors - found} <= unheard
    gauge = r'cute_finding{code="(\w+)",node="(\w*)",severity="(?:down|attention)"}'
    assert {*re.findall(gauge, metrics[1])} == found
    shown = await tab.locator("[data-finding] strong").all_inner_texts()
    assert [*map(words, shown)] == [words(each["reason"]) for each in status["findings"]]
    assert ("healthy" in await tab.inner_text(".verdict h1")) == (not found)


def logs_of(nodes: CuteCluster) -> str:
    return "".join(Path(node.place.log_path).read_text() for node in nodes._nodes.values())


def words(text: str) -> list[str]:
    """Return the words of a reason, without the figures, which change."""
    return re.findall(r"\b[a-z]\w+", text.lower())


@pytest.mark.parametrize("case", extent(SAMPLE, [*dict.fromkeys([*ALONE, *SAMPLE, *PAIRS])]))
async def test_verdict_agrees_with_appends_and_reads(nodes: CuteCluster, visit, case: str) -> None:
    urls, log = dict(zip(nodes.nodes, nodes.urls, strict=True)), nodes.client()
    for stream, value in (("old", OLD), ("new", b"x")):
        await asyncio.to_thread(log.create_stream, stream)
        await asyncio.to_thread(log.produce, stream, value)
    nodes.close_clients()
    await eventually(partial(compare, urls, {}))
    names = sorted(urls, key=nodes.leader.__ne__)
    faults = {name: each for name, each in zip(names, case.split("/"), strict=True) if each != "-"}
    for name in sorted(faults, key=lambda name: [*FAULTS].index(faults[name])):
        FAULTS[faults[name]](nodes, name)
    # A later fault may keep a restarted node from connecting to any of the others.
    starting = nodes.urls if RESTARTING.keys() & faults.values() else []
    tabs = {}

    async def check() -> None:
        report = await compare(urls, faults)
        url = urls[report["leader"] or next(name for name in names if name not in faults)]
        if url not in tabs:
            tabs[url] = await visit(url, starting)
            report = await compare(urls, faults)  # the agreement lasts
        await compare_displays(url, tabs[url], report)
        logs = logs_of(nodes)
        assert all(each["code"] in logs for each in report["findings"]), report

    await eventually(check)


async def eventually(check: Callable[[], Any]) -> None:
    """Repeat `check` until it passes: nodes take seconds to notice a fault."""
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            await check()
        except AssertionError, json.JSONDecodeError:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.5)
        else:
            return
