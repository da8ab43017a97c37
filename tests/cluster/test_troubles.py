"""Real faults: `cute doctor` lists each first, its alert fires,
and its runbook's commands work as documented."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site
from support import disks, tracing
from support.alerts import Scrape, check_raised, scrape
from support.certificates import certified
from support.clocks import Clock
from support.data_folders import flip
from support.dead_letters import fail_jobs, states
from support.disks import Disk
from support.runbooks import Runbook
from support.tracing import SYNCS, Injection
from support.waiting import DEADLINE_S, until

from .test_doctor import finds

GIB = 1 << 30
SCRAPE_S = 0.5
"""Pause between scrapes, each of which opens three TLS connections."""


class Ward(ProcessCluster):
    """Three TLS nodes, with n2 and n3 on their own disks. Faults are always injected into n3."""

    def __init__(self, folder: Path, disks: dict[str, Disk]) -> None:
        self.disks = disks
        self.clock = Clock(folder / "clock")
        sites = {name: Site("127.0.0.1", disk.root, ()) for name, disk in disks.items()}
        sites["n3"] = Site("127.0.0.1", disks["n3"].root, self.clock.prefix)
        certified(folder / "certs", "n1", "n2", "n3")
        often = ("--scrub-pause", "1s", "--checkpoint-period", "1s")
        super().__init__(folder, 3, often, sites, folder / "certs")
        self.start()

    def client(self) -> AsyncClient:
        return AsyncClient(self.urls, ca=self.variables["CUTE_CA"])


@pytest.fixture(scope="module")
def _ward(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ward]:
    if reason := disks.why_not() or tracing.why_not():
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("ward")
    with contextlib.ExitStack() as closing:
        own = {name: Disk(folder / name, 8 * GIB) for name in ("n2", "n3")}
        for disk in own.values():
            closing.enter_context(contextlib.closing(disk))
        ward = Ward(folder, own)
        closing.callback(ward.stop)
        yield ward


@pytest.fixture
async def ward(_ward: Ward) -> Ward:
    """A healthy cluster whose leader is n1."""
    for disk in _ward.disks.values():
        disk.make_room()
    for name, process in _ward.processes.items():
        if process.poll() is not None:
            _ward.start(name)
    await _ward.leader()
    async with _ward.client() as client:
        await client.transfer_leadership("n1")
    # Doctor goes by the leader. The other nodes report the previous test's fault a little longer.
    deadline = time.monotonic() + DEADLINE_S
    while faults := reported_faults(await scrape(_ward)):
        assert time.monotonic() < deadline, faults
        await asyncio.sleep(SCRAPE_S)
    return _ward


def reported_faults(metrics: Scrape) -> list[str]:
    """Return the series that report a fault. A slow disk is remembered for a minute."""
    return [
        name
        for name, value in metrics.items()
        if (name.startswith("cute_finding") and not re.search('"(note|slow_disk)"', name))
        or (name.startswith("cute_ready") and not value)
    ]


async def scraped(
    ward: Ward, metric: str, wanted: Callable[[float], bool], node: str = "n3"
) -> Scrape:
    """Wait until a node's `metric` has the wanted value, and return the scrape."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            seen = await scrape(ward)
            own = (seen[name] for name in seen if name.startswith(metric) and f'"{node}"' in name)
            if any(map(wanted, own)):
                return seen
            await asyncio.sleep(SCRAPE_S)


async def check_fine(book: Runbook, blocks: int = 1) -> None:
    """Run runbook blocks that end with `cute doctor`, which may report only a slow machine."""
    output = await book.do(blocks, code=None)
    verdicts = re.findall(r"^(fine|attention|down): ", output, re.MULTILINE)
    assert (book.code, verdicts[-1:]) in ((0, ["fine"]), (1, ["attention"])), output
    if book.code:
        findings = re.findall(r"^- (.+)", output.rpartition("attention: ")[2], re.MULTILINE)
        slow = [each for each in findings if re.match("the (p99 fsync|round trip)", each)]
        notes = [each for each in findings if "proven restorable" in each]
        assert slow, output
        assert findings == slow + notes, output


async def test_expiring_certificate_is_diagnosed(ward: Ward) -> None:
    before = await scrape(ward)
    certified(ward.folder / "certs", "n3", days=9, is_old=True)
    await finds(ward, 1, "certificate")
    after = await scrape(ward)
    book = Runbook("certificates", ward)
    await book.do()
    await finds(ward, 0, None)
    await check_fine(book)
    check_raised(ward.folder, {"CuteCertificateEnds"}, before, after, hours=2)


async def test_clock_skew_is_diagnosed(ward: Ward) -> None:
    before = await scrape(ward)
    ward.clock.jump(60_000)
    await finds(ward, 1, "clock_off")
    after = await scrape(ward)
    assert "\t60 s\t" in await Runbook("clock-off", ward).do()
    ward.clock.jump(0)
    await finds(ward, 0, None)
    check_raised(ward.folder, {"CuteClock"}, before, after)


async def test_filling_disks_are_diagnosed(ward: Ward) -> None:
    async with ward.client() as client:
        await client.create_stream("orders")
        await client.produce("orders", ["a", "b", "c"])
    before = await scrape(ward)
    for disk in ward.disks.values():
        disk.fill(leave_bytes=GIB // 10)
    # A node may have measured its disk while it was being filled.
    async with asyncio.timeout(DEADLINE_S):
        while str((await finds(ward, 2, "appends_refused"))["findings"]).count("102 MiB left") < 2:
            await asyncio.sleep(0.1)
    after = await scrape(ward)
    book = Runbook("disk-short", ward, {"1000000": "2"})
    assert "\t102 MiB\t" in await book.do()
    assert "orders begins at offset 2" in await book.do()
    for disk in ward.disks.values():
        disk.make_room()
    await finds(ward, 0, None)
    check_raised(ward.folder, {"CuteAppendsRefused"}, before, after)


async def test_slow_then_failing_disk_is_diagnosed(ward: Ward) -> None:
    before, fsyncs = await scrape(ward), "cute_wal_fsync_seconds_bucket"
    count_before = max(before[name] for name in before if fsyncs in name and '"n3"' in name)
    slow = Injection(ward.processes["n3"].pid, SYNCS, "delay_exit=150000", ward.folder / "strace")
    async with ward.client() as client, asyncio.TaskGroup() as group:
        await client.create_stream("seconds")

        async def tick() -> None:
            while True:
                await client.produce("seconds", "tick")
                await asyncio.sleep(0.1)

        ticking = group.create_task(tick())
        try:
            await finds(ward, 1, "slow_disk")
            # An earlier fsync may have caused the finding, but the alert needs new ones.
            after = await scraped(ward, fsyncs, lambda count: count >= count_before + 5)
            book = Runbook("slow", ward)
            await book.do(code=1)
            assert await book.do() == "n2 leads\n"
        finally:
            slow.stop()
        ward.disks["n3"].lose_power()
        assert await asyncio.to_thread(ward.processes["n3"].wait, DEADLINE_S) == 70
        ticking.cancel()
    await finds(ward, 1, "node_down")
    down = await scrape(ward)
    ward.disks["n3"].remount()
    lost = {"/var/lib/cute/n1": str(ward.data_of("n3"))}
    assert "damaged" not in await Runbook("exit-code-70", ward, lost).do()
    shutil.rmtree(ward.data_of("n3"))
    ward.start("n3")
    await Runbook("disk-gone", ward).do()
    await finds(ward, 0, None)
    check_raised(ward.folder, {"CuteSlowDisk"}, before, after, goes_on="cute_wal_fsync")
    check_raised(ward.folder, {"CuteNodeDown", "CuteOneStopFromSilence"}, after, down)


async def test_lagging_group_is_diagnosed(ward: Ward) -> None:
    async with ward.client() as client:
        await client.create_stream("clicks")

        async def click() -> Scrape:
            for _ in range(6):
                await client.produce("clicks", ["x"] * 10_000)
            return await scrape(ward)

        await client.commit_offset("billing", "clicks", 0)
        before, after = await click(), await click()
        assert "billing" in await Runbook("group-lag", ward).do()
        await client.delete_stream("clicks")  # or doctor reports the group in a later test
    check_raised(
        ward.folder, {"CuteGroupLag"}, before, after, hours=5, goes_on="cute_group_lag_max"
    )


async def test_group_leaves_a_partition_unread(ward: Ward) -> None:
    async with ward.client() as client:
        await client.create_stream("sales", partitions=2)
        await client.commit_offset("invoices", "sales@0", 0)
        before = await scrape(ward)
        await client.produce("sales@1", "missed")
        after = await scraped(ward, "cute_group_unread_partitions", bool, await ward.leader())
        book = Runbook("group-partitions", ward, {"billing": "invoices", "orders": "sales"})
        assert "does not read 1 partition of sales (sales@1)" in await book.do()
        whole = client.consume("sales", group="invoices", partition="all", until_empty=True)
        async with whole as records:
            assert [record.value async for record in records] == [b"missed"]
        assert not (await client.group("invoices", unread=True)).streams[0].unread_partitions
        await client.delete_stream("sales")
    check_raised(ward.folder, {"CuteGroupUnreadPartitions"}, before, after)


async def test_key_of_a_compacted_topic_is_in_two_partitions(ward: Ward) -> None:
    async with ward.client() as client:
        await client.create_stream("users", partitions=2)
        own = (await client.produce("users", "old", key="c7")).stream
        await client.produce("users@0" if own == "users@1" else "users@1", "new", key="c7")
        config = {"cleanup.policy": "compact", "max.compaction.lag.ms": 500}
        await client.alter_stream("users", config)
        await finds(ward, 1, "split_topic")
        assert "new" in await Runbook("split-topic", ward, {"VALUE": "new"}).do()
        record = await client.get("users", "c7")
        assert (record.stream, record.value) == (own, b"new")

        async def is_repaired() -> bool:
            return not (await client.cluster()).split_topics

        await until(is_repaired)
        await client.delete_stream("users")


async def test_jobs_become_dead_letters(ward: Ward) -> None:
    async with ward.client() as client:
        before = await scrape(ward)
        await fail_jobs(client, "Timeout", "address", stream="post", dead="mails.dead")
        after = await scraped(ward, "cute_dead_letters_open", bool)
        assert "no address" in await Runbook("dead-letters", ward, {"17": "1"}).do(3)
        assert await states(client, "mails.dead") == {0: "resent", 1: "dismissed"}
        for stream in ("post", "mails.dead"):
            await client.delete_stream(stream)
    check_raised(ward.folder, {"CuteDeadLetters"}, before, after)


async def test_a_trim_removes_unfinished_jobs(ward: Ward) -> None:
    async with ward.client() as client:
        await client.create_stream("mails")
        await client.produce("mails", ["x"] * 3)
        async with client.work("mails", group="mailers") as jobs, await anext(jobs):
            pass
        before = await scrape(ward)
        await client.trim("mails", 3)
        after = await scraped(ward, "cute_jobs_removed_total", bool)
        await client.delete_stream("mails")
        assert not (await client.cluster()).removed_jobs
    check_raised(ward.folder, {"CuteJobsRemoved", "CuteGroupLostRecords"}, before, after)


async def test_a_group_on_a_pattern_falls_behind(ward: Ward) -> None:
    async with ward.client() as client:
        await client.create_stream("talk-1")
        read = await client.produce("talk-1", "a")
        await client.commit_offset("indexer", "@talk-*", read.index)
        before = await scrape(ward)
        for _ in range(150):
            await client.produce("talk-1", "b")
        after = await scrape(ward)
        await client.delete_group("indexer")
    metric = "cute_pattern_group_lag_max"
    check_raised(ward.folder, {"CutePatternGroupLag"}, before, after, hours=5, goes_on=metric)


async def test_a_group_on_a_pattern_loses_records(ward: Ward) -> None:
    async with ward.client() as client:
        await client.create_stream("chat-1")
        await client.commit_offset(
            "archiver", "@chat-*", (await client.produce("chat-1", "a")).index
        )
        before = await scrape(ward)
        await client.produce("chat-1", "b")
        await client.delete_stream("chat-1")
        after = await scraped(ward, "cute_pattern_group_gaps", bool)
        await client.delete_group("archiver")
    check_raised(ward.folder, {"CutePatternGroupGap", "CuteGroupLostRecords"}, before, after)


async def test_redated_log_lines_are_found_by_the_runbook(tmp_path: Path) -> None:
    lines = b'{"time": "1970-01-01T00:00:07Z", "msg": "booted"}\n{"msg": "punctual"}\n'
    async with ProcessCluster.running(tmp_path, count=1) as node:
        async with aiohttp.ClientSession(raise_for_status=True) as http:
            (await http.post(f"{node.urls[0]}/v1/logs/lines", data=lines)).close()
        said = await Runbook("log-lines", node).do()
    assert ("booted" in said, "punctual" in said) == (True, False)


async def test_approaching_limit_is_diagnosed(ward: Ward) -> None:
    before = await scrape(ward)
    async with ward.client() as client:
        await client.create_stream("few", {"dedupe.max.entries": 10})
        for number in range(9):
            await client.produce("few", ["x"], idempotency_key=f"k{number}")
        await finds(ward, 1, "limit_idempotency_keys")
        after = await scrape(ward)
        told = await Runbook("limits", ward).do(code=1)
        assert "9 of 10 idempotency keys used in the last ten minutes in stream few" in told
        await client.delete_stream("few")
    await finds(ward, 0, None)
    # Each node keeps these figures for some seconds, and the next test must not see them.
    keys = [name for name in after if name.startswith("cute_limit_used") and "idempotency" in name]
    assert len(keys) == 3
    async with asyncio.timeout(DEADLINE_S):
        while any(map((await scrape(ward)).get, keys)):
            await asyncio.sleep(SCRAPE_S)
    check_raised(ward.folder, {"CuteLimitNear"}, before, after)


async def test_repeated_leader_freezes_are_diagnosed(ward: Ward) -> None:
    before = await scrape(ward)
    frozen = await ward.leader()
    ward.signal(signal.SIGSTOP, frozen)
    other = next(url for name, url in zip(ward.http, ward.urls, strict=True) if name != frozen)
    async with AsyncClient(other, ca=ward.variables["CUTE_CA"]) as client:
        async with asyncio.timeout(DEADLINE_S):
            while (await client.cluster()).leader in (None, frozen):
                await asyncio.sleep(0.05)
    ward.signal(signal.SIGCONT, frozen)
    await ward.leader()
    after = await scrape(ward)
    check_raised(ward.folder, {"CuteElections"}, before, after, goes_on="cute_term")


async def test_missing_or_stopped_backups_are_diagnosed(ward: Ward) -> None:
    async with ward.client() as client:
        await client.create_stream("unsaved")
        await client.produce("unsaved", "a")
    before = await scrape(ward)
    book = Runbook("backups", ward, {"/mnt/backups": f"{ward.folder}/backups"})
    await check_fine(book, 2)
    now = await scrape(ward)
    for piece in (ward.folder / "backups").glob("*/segments/*/*"):
        flip(piece, 40)
    assert "cannot" in await book.do(code=1)
    damaged = await scrape(ward)
    await book.do()
    repaired = await scrape(ward)
    check_raised(ward.folder, {"CuteNoBackup"}, before, before, hours=25)
    check_raised(ward.folder, {"CuteBackupOld"}, now, now, hours=49)
    check_raised(ward.folder, {"CuteBackupDamaged"}, now, damaged)
    late = {"CuteBackupOld", "CuteBackupUnverified"}
    check_raised(ward.folder, late, repaired, repaired, hours=15 * 24 + 1)


async def test_damage_on_every_replica_is_diagnosed(ward: Ward) -> None:
    before = await scrape(ward)
    async with ward.client() as client:
        await client.create_stream("torn")
        await client.produce("torn", "to be damaged")
        for name in ward.http:
            await until(
                partial(damage, ward.data_of(name), b"to be damaged"), "a segment to have it"
            )
        await finds(ward, 1, "damage")
        after = await scraped(ward, "cute_unmended_places", bool)
        book = Runbook("damaged-files", ward, {"/var/lib/cute/n1": str(ward.data_of("n3"))})
        await book.do(code=1)
        # Its last checkpoint has the damaged file, which only that vouches for.
        ward.signal(signal.SIGTERM, "n3")
        await asyncio.to_thread(ward.processes["n3"].wait, DEADLINE_S)
        assert "checksum mismatch" in await book.do(code=1)
        ward.start("n3")
        await client.delete_stream("torn")
    await finds(ward, 0, None)
    check_raised(ward.folder, {"CuteDamage"}, before, after)


def damage(data: Path, text: bytes) -> bool:
    """Flip a bit of `text` in the node's segments; return False if it is not written yet."""
    for segment in data.glob("streams/*/*.log"):
        position = segment.read_bytes().find(text)
        if position >= 0:
            with segment.open("r+b") as file:
                file.seek(position)
                file.write(bytes([text[0] ^ 1]))
            return True
    return False


async def test_permanent_majority_loss_is_diagnosed(ward: Ward) -> None:
    before = await scrape(ward)
    backups = {"/mnt/backups": f"{ward.folder}/backups"}
    await Runbook("backups", ward, backups).do()
    ward.kill("n2", "n3")
    await finds(ward, 2, "no_leader")
    silent = await scrape(ward)
    await Runbook("no-leader", ward).do(code=2)
    ward.kill("n1")
    await finds(ward, 2, "unreachable")
    down = await scrape(ward)

    shutil.rmtree(ward.data_of("n2"))
    shutil.rmtree(ward.data_of("n3"))
    cluster_id = next(name.split('"')[1] for name in before if name.startswith("cute_node_info"))
    book = Runbook("majority-gone", ward, {"CLUSTER_ID": cluster_id} | backups)
    assert "last index" in await book.do()
    assert cluster_id in await book.do()
    assert "damaged" not in await book.do()
    assert "n1 is the new cluster" in await book.do()
    ward.start()
    await ward.leader()
    assert await book.do()
    assert " at index " in await book.do()
    after = await scrape(ward)
    for nobody in (silent, down):
        check_raised(ward.folder, {"CuteNoLeader"}, before, nobody)
    check_raised(ward.folder, {"CuteFoundedAnew"}, before, after)
