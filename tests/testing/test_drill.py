"""Drills on real nodes pass only the workloads that survive the faults."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from collections.abc import Iterator
from math import inf
from pathlib import Path
from random import Random

import pytest

from cute_logger import AsyncClient
from cute_logger.testing import CuteCluster
from cute_logger.testing.drill.command import _chosen_faults
from cute_logger.testing.drill.drill import Drill, Report, fault_cycle
from cute_logger.testing.drill.page import render_page
from cute_logger.testing.drill.workload import parse_workload
from support.command import cute, start_cute

pytestmark = pytest.mark.slow

WORKLOADS = """
import json, os, sys
from cute_logger import Client, Record, TxAppend

async def survives(log):
    if "orders" not in [stream.name for stream in await log.streams()]:
        await log.create_stream("for-a-moment")
        await log.produce("for-a-moment", "gone with its stream")
        await log.delete_stream("for-a-moment")
        await log.create_stream("orders")  # last: who is stopped before this begins again
    for number in range(20):
        async with log.producer("orders") as producer:
            await producer.send("the same again", key="c7")
        await log.transact([TxAppend("orders", ["together"]), TxAppend("orders", "with this")])
        await log.produce("orders", "the same again", key="c7")
        await log.produce("orders", ["two", "at once"], idempotency_key=f"{number}")
        await log.read("orders", -5, consistency="linearizable")
        await log.read("orders", -5)

async def uses_a_topic(log):
    await log.create_stream("clicks", partitions=3)
    keys = [f"k{number}" for number in range(9)]
    async with log.producer("clicks") as producer:
        for key in keys:
            await producer.send("sent", key=key)
    await log.transact([TxAppend("clicks", [Record("split", key) for key in keys])])
    for key in keys:
        await log.produce("clicks", "routed", key=key)
    await log.produce("clicks@0", "named")
    await log.read("clicks@0", -5, consistency="linearizable")

async def gives_up(log):
    raise RuntimeError("no orders today")

async def does_nothing(log):
    pass

def is_not_async(log):
    pass

def acknowledge(offset_by):
    with Client(os.environ["CUTE_SERVER"]) as log:
        name = f"orders-{os.getpid()}"
        log.create_stream(name)
        for number in range(20):
            key = "c7" if number % 2 else None
            offset = log.produce(name, str(number), key=key).first_offset + offset_by
            print(json.dumps({"stream": name, "offset": offset, "value": str(number)}), flush=True)

if __name__ == "__main__":
    acknowledge(int(sys.argv[1]))
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CuteCluster]:
    with CuteCluster(tmp_path_factory.mktemp("cute")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def module(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """An importable file that contains `WORKLOADS`."""
    path = tmp_path_factory.mktemp("shop") / "shop_workloads.py"
    path.write_text(WORKLOADS)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(path.parent)
        yield path


async def drilled(cluster: CuteCluster, workload: str, *faults: str) -> Report:
    """Run a drill that injects each fault once."""
    drill = Drill(cluster.urls, cluster, parse_workload(workload), Random(1), lambda event: None)
    return await drill.run(iter(faults), 60)


async def test_workload_is_checked_against_what_its_client_saw(
    cluster: CuteCluster, module: Path
) -> None:
    faults = ("kill-leader", "restart-clients", "cut-off-leader")
    report = await drilled(cluster, "shop_workloads:survives", *faults)
    assert (report.verdict, report.violations) == ("PASS", [])
    assert [event.fault for event in report.events] == [*faults]
    assert {*report.seen.appends} == {"orders", report.stream}
    assert len(report.seen.leaders) >= 3


async def test_each_partition_of_a_topic_is_checked(cluster: CuteCluster, module: Path) -> None:
    report = await drilled(cluster, "shop_workloads:uses_a_topic", "restart-clients")
    assert (report.verdict, report.violations) == ("PASS", [])
    for name in "clicks", "clicks@1", "clicks@2":
        assert any(len(each.marks) > 1 and each.ended < inf for each in report.seen.appends[name])


@pytest.mark.parametrize(
    ("workload", "verdict", "why"),
    [
        ("shop_workloads:gives_up", "FAIL", "no orders today"),
        ("shop_workloads:does_nothing", "VACUOUS", "no append of the workload"),
        (f"{sys.executable} FILE 0", "PASS", ""),
        (f"{sys.executable} FILE 1", "FAIL", "moved"),
    ],
)
async def test_a_verdict_has_its_reason(
    cluster: CuteCluster, module: Path, workload: str, verdict: str, why: str
) -> None:
    report = await drilled(cluster, workload.replace("FILE", str(module)), "restart-clients")
    assert report.verdict == verdict
    assert why in f"{report.missing} {report.violations}"


async def test_hung_disk_lasts_until_the_rate_is_back(
    cluster: CuteCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cute_logger.testing.drill.drill.DEGRADED_S", 3)
    monkeypatch.setattr("cute_logger.testing.drill.rate.RECOVERED_SHARE", 0.1)  # a busy machine
    drill = Drill(cluster.urls, cluster, None, Random(1), lambda event: None)
    report = await drill.run(iter(["hang-disk-leader"]), 60)
    assert (report.verdict, report.violations) == ("PASS", [])
    (event,) = report.events
    assert 0 < event.recovered_s < event.ended_s - event.began_s
    assert report.to_dict()["faults"][0]["recovered_s"] == round(event.recovered_s, 3)
    assert event.ended_s - event.began_s >= event.recovered_s + 3
    assert event.line().endswith(f"rate back after {event.recovered_s:.2f} s")
    assert f">{event.recovered_s:.2f} s</td></tr>" in render_page(report, "cute drill")


async def test_drill_fails_if_the_rate_does_not_come_back(
    cluster: CuteCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("DEGRADED_S", "RECOVERY_S"):
        monkeypatch.setattr(f"cute_logger.testing.drill.drill.{name}", 0.5)
    drill = Drill(cluster.urls, cluster, None, Random(1), lambda event: None)
    report = await drill.run(iter(["slow-disk-leader"]), 60)
    ((kind, text),) = report.violations
    assert kind == "slow"
    assert re.fullmatch(r"the rate was not back 0.5 s after slow-disk-leader: \d+ .* before", text)
    assert report.events[0].line().endswith("rate not back")


def test_slow_faults_run_only_if_named() -> None:
    assert len(_chosen_faults("all", is_gentle=False)) == 13
    assert _chosen_faults("slow-network-follower", is_gentle=False) == ["slow-network-follower"]


async def test_without_a_fault_nothing_is_proven(cluster: CuteCluster) -> None:
    drill = Drill(cluster.urls, cluster, None, Random(1), lambda event: None)
    report = await drill.run(iter(()), 60)
    assert report.verdict == "VACUOUS"
    assert "VACUOUS: no fault was injected" in render_page(report, "cute drill")


@pytest.mark.parametrize("text", ["shop_workloads:is_not_async", "shop_workloads:no", "no:thing"])
def test_uncallable_workload_is_refused(module: Path, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        parse_workload(text)


def test_the_same_seed_is_the_same_order() -> None:
    one, other = (fault_cycle("abcdef", True, Random(7)) for _ in range(2))
    assert [next(one) for _ in range(20)] == [next(other) for _ in range(20)]


async def test_drill_on_a_shared_cluster_is_non_destructive(
    cluster: CuteCluster, tmp_path: Path
) -> None:
    server = ("drill", "--server", ",".join(cluster.urls))
    refused = await cute(*server, "--faults", "kill-leader")
    assert refused.code == 2
    assert (
        "expected one of transfer, drain, restart-clients, restart-by-hand, got 'kill-leader'"
        in refused.stderr
    )
    async with AsyncClient(cluster.urls) as log:
        before = await log.streams()
        page = tmp_path / "drill.html"
        server = (*server[:-1], server[-1].replace("//", "//ann:s3cret@"))
        done = await cute(*server, "--for", "3s", "--html", str(page), "--json")
        report = json.loads(done.stdout)
        assert (done.code, report["verdict"], report["violations"]) == (0, "PASS", [])
        assert report["acknowledged"] > 100
        assert "PASS: nothing lost" in page.read_text()
        assert ("ann:PASSWORD@" in page.read_text(), "s3cret" in page.read_text()) == (True, False)
        assert not re.findall(r"(?:src|href)=|url\((?!data:)", page.read_text())
        assert [stream.name for stream in await log.streams()] == [each.name for each in before]
        assert not any(node.drained for node in (await log.cluster()).nodes)


async def test_manual_restart_fault_prompts_for_each_node(cluster: CuteCluster) -> None:
    by_hand = ("--faults", "restart-by-hand", "--for", "1s")
    process = await start_cute("drill", "--server", cluster.urls[0], *by_hand)
    assert process.stderr is not None
    async for line in process.stderr:
        asked = re.match(rb"restart (n\d) now", line)
        assert asked is not None, line
        await asyncio.to_thread(cluster.restart, asked[1].decode())
    stdout, _ = await process.communicate()
    assert stdout.decode().splitlines()[-1] == "PASS"


async def test_the_workload_on_the_page_survives_on_a_cluster_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = Path(__file__).parents[2] / "docs" / "drill.md"
    example = re.search(r"^```python\n# shop.py\n(.*?)^```$", page.read_text(), re.M | re.S)
    assert example is not None
    (tmp_path / "shop.py").write_text(example[1])
    monkeypatch.chdir(tmp_path)
    work = ("--workload", "shop:sell", "--faults", "kill-leader,transfer")
    done = await cute("drill", "--for", "1s", *work)
    assert "not injected within 1s: transfer." in done.stderr
    assert done.code == 0, done.stdout.decode() + done.stderr
    event, summary, verdict = done.stdout.decode().splitlines()
    assert "kill-leader n" in event
    assert "nothing lost" in summary
    assert verdict == "PASS"


def test_node_files_are_kept_when_a_drill_fails(tmp_path: Path) -> None:
    work = ("--workload", f"{sys.executable} -c 'exit(3)'")
    done = asyncio.run(cute("drill", *work, TMPDIR=str(tmp_path)))
    assert done.code == 1
    assert "ended with exit code 3" in done.stdout.decode()
    (folder,) = tmp_path.iterdir()
    assert f"data are in {folder}" in done.stderr
    assert (folder / "n1" / "node.log").exists()
