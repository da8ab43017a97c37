"""History with trims, expiry and a restore, at a location that loses, damages and hides files.

The rules: a trim removes no record that the location lacks, and `verify` fails if a copied record
is missing. Only records that are older than an expiry are exempt.
"""

from __future__ import annotations

import json
import re
import shutil
import time
from pathlib import Path

from cute_logger.client import AsyncClient
from support.command import Finished, cute_here
from support.data_folders import flip
from support.parquet import rows_in

from ..model import Content, Partition, Row, expect, require
from ..run import DEADLINE_S, Run, operation
from .backups import restore_to_spare
from .streams import delete

DAY_MS = 86_400_000


class Volume:
    """A history location with its own streams."""

    def __init__(self, run: Run) -> None:
        self.run, self.prefix = run, f"moved-{len(run.steps)}-"
        self.folder = run.folder / f"step-{len(run.steps)}"
        self.path, self.urls = self.folder / "history", run.cluster.urls
        self.partitions: list[Partition] = []
        self.expired_before = 0

    async def cute(self, *words: object, may_fail: bool = False) -> Finished:
        done = await cute_here(*map(str, words), CUTE_SERVER=",".join(self.urls))
        is_fine = done.code <= may_fail and "Traceback" not in done.stderr
        require(is_fine, f"cute {words} exited with {done.code}: {done.stderr}")
        return done

    async def add_stream(self, partitions: int = 1) -> None:
        topic = f"{self.prefix}{len(self.partitions)}"
        await self.run.create(topic, {"segment.bytes": 16_384}, partitions)
        self.partitions += self.run.model.topic(topic)

    async def append(self, days: int = 2) -> None:
        """Append to each partition; with many `days`, some records go to the folder of 1970."""
        for each in self.partitions:
            ages = self.run.random.sample(range(8, 100), days)
            times = [int(time.time() * 1000) - age * DAY_MS for age in ages * 2]
            contents = [Content(None, b"%d" % n, (), ms) for n, ms in enumerate(times, each.end)]
            await self.run.append(each, contents)

    async def copy(self, *options: str, may_fail: bool = False) -> None:
        await self.cute(
            "history", "copy", f"{self.prefix}*", self.path, *options, may_fail=may_fail
        )

    async def trim(self, *, may_fail: bool = False) -> dict[Partition, range]:
        """Copy and trim; return the offsets that the cluster has removed."""
        await self.copy("--trim-older-than=7d", may_fail=may_fail)
        removed = {}
        for each in self.partitions:
            page = await self.run.log.read_page(each.name, -1, consistency="linearizable")
            removed[each] = range(each.start, page.log_start_offset)
            each.trim(page.log_start_offset)
            self.run.counts["records trimmed at a hostile location"] += len(removed[each])
        return removed

    def lacking(self, offsets: dict[Partition, range] | None = None) -> list[tuple[str, int]]:
        """Return the records, among these or all, that have neither a copy nor expired."""
        found = []
        for each in self.partitions:
            rows = [Row(*r[2:7]) for r in rows_in(self.path, each.topic) if r[0] == each.number]
            expect(f"duplicates of {each.name}", len(rows), len(set(rows)))
            wanted = {each.entries[n].row for n in (offsets[each] if offsets else range(each.end))}
            absent = wanted.difference(rows)
            found += [(each.name, r.offset) for r in absent if r.timestamp >= self.expired_before]
        return sorted(found)

    async def check_whole(self) -> None:
        await self.trim()
        expect("records that history lacks", self.lacking(), [])
        await self.cute("history", "verify", self.path)

    def snapshot(self) -> Path:
        shutil.rmtree(self.folder / "snapshot", ignore_errors=True)
        return shutil.copytree(self.path, self.folder / "snapshot")

    async def close(self) -> None:
        for topic in {each.topic for each in self.partitions}:
            await delete(self.run, topic)


async def _expire(volume: Volume) -> None:
    await volume.append(days=24)
    await (volume.trim() if volume.run.random.random() < 0.5 else volume.copy())
    days = volume.run.random.randrange(60, 90)
    await volume.cute("history", "expire", volume.path, "*", f"--older-than={days}d")
    volume.expired_before = max(volume.expired_before, int(time.time() * 1000) - days * DAY_MS)


async def _flip_head(volume: Volume) -> None:
    """Flip a bit in each `head.json`, mostly one that makes its end larger."""
    random = volume.run.random
    await volume.append()
    await volume.copy()
    for path in sorted(volume.path.rglob("head.json")):
        data = path.read_bytes()
        at = re.search(rb'"end":\d+', data).end() - 1
        flip(path, at if random.random() < 0.8 else random.randrange(len(data)), 0)
    await volume.append()


async def _unmount(volume: Volume) -> None:
    """Run with a new stream while the location is an empty folder, and then an older copy."""
    older, mounted = volume.snapshot(), volume.folder / "mounted"
    await volume.append()
    await volume.copy()
    await volume.add_stream()
    await volume.append()
    volume.path.rename(mounted)
    for replace in (Path.mkdir, older.rename):
        replace(volume.path)
        await volume.trim(may_fail=True)
        shutil.rmtree(volume.path)
    mounted.rename(volume.path)


async def _harm_files(volume: Volume) -> None:
    """Lose or damage files, run, and put them back."""
    random, earlier = volume.run.random, {*volume.path.rglob("*")}
    await volume.append()
    await volume.copy()
    saved, partition = volume.snapshot(), random.choice(volume.partitions)
    data = sorted(volume.path.glob(f"stream={partition.topic}/*/{partition.number}-*"))
    commits = volume.path / f"_history/commits/{partition.topic}/{partition.number}"
    files = data + sorted(commits.rglob("*.json"))
    new = [each for each in files if each not in earlier]
    harms = {
        "flip": [random.choice(new)],
        "lose one": [random.choice(files)],
        "lose the oldest": [each for each in files if each in earlier],
        "lose the newest": [*new, commits / "head.json"],
        "lose all": files,
    }
    volume.run.note(harm := random.choice([*harms]))
    for path in harms[harm]:
        if harm == "flip":
            flip(path, random.randrange(path.stat().st_size), random.randrange(8))
        else:
            path.unlink()
    verified = await volume.cute("history", "verify", volume.path, may_fail=True)
    removed = await volume.trim(may_fail=True)
    for path in harms[harm]:
        path.unlink(missing_ok=True)  # a damaged file is no copy
    expect("records trimmed without a copy", volume.lacking(removed), [])
    require(verified.code or not volume.lacking(), f"verify passed without {volume.lacking()}")
    shutil.copytree(saved, volume.path, dirs_exist_ok=True)


async def _restore(volume: Volume) -> None:
    """Continue on a node that was restored without the last records, and import those."""
    run, backups, first = volume.run, volume.folder / "backups", volume.partitions[0]
    await volume.cute("backup", "create", backups)
    ends = {each: each.end for each in run.model.topic(first.topic)}
    await volume.append()
    await volume.trim()
    spare, done = await restore_to_spare(volume.folder / "restored", backups)
    require(done.code == 0, f"cute backup restore exited with {done.code}: {done.stderr}")
    spare.start()
    try:
        await spare.leader()
        volume.urls = spare.urls
        await volume.copy("--new-generation", "--trim-older-than=7d")
        await volume.cute("history", "verify", volume.path)
        expect("records that history lacks", volume.lacking(), [])
        folder = volume.path / f"stream={first.topic}"
        done = await volume.cute("import", first.topic, folder, "--lost", "--json")
        expect("repeated records", json.loads(done.stdout)["repeated"], 0)
        async with AsyncClient(spare.urls, timeout=DEADLINE_S / 2) as log:
            for each, end in ends.items():
                got = [record.value for record in await log.read(each.name, end)]
                expect(
                    f"lost records of {each.name}", got, [e.row.value for e in each.entries[end:]]
                )
    finally:
        spare.kill()


@operation(weight=0.5)
async def harm_history(run: Run) -> None:
    """Apply every fault in a random order; afterwards copies and trims must work again."""
    volume = Volume(run)
    await volume.add_stream(partitions=2)
    await volume.append()
    await volume.check_whole()
    for fault in run.random.sample([_expire, _flip_head, _unmount, _harm_files, _harm_files], 5):
        run.note(fault.__name__)
        await fault(volume)
        await volume.check_whole()
    await _restore(volume)
    await volume.close()
