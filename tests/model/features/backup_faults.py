"""Backups with a faulty location, a wrong clock, and disks that were rolled back.

The rule: if a command exits with 0 and warns of nothing, its result equals the model.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from cute_logger.client import AsyncClient
from cute_logger.commands.backup.archive import Archive
from cute_logger.commands.backup.catalog import BadBackup, load_manifest, prune
from cute_logger.commands.backup.location import Folder
from support.archives import following, pieces_in, until_archived
from support.command import Finished, cute
from support.data_folders import flip

from ..model import expect, require
from ..run import DEADLINE_S, Run, operation
from .appends import fill_segments
from .backups import backup, comparing, copy_of, location_of, restore_to_spare

YEAR_S = 365 * 86_400
_FAULTS = """\
import json, os, sys, time

faults, real_ns = json.loads(os.environ["FAULTS"]), time.time_ns
time.time_ns = lambda: real_ns() + faults["clock_s"] * 10**9
time.time = lambda: time.time_ns() / 1e9


def refuse(event, arguments):
    if event == "open" and str(arguments[0]) in faults["unreadable"]:
        raise OSError(5, "Input/output error", str(arguments[0]))
    if event == "os.remove" and str(arguments[0]).startswith(faults["undeletable"]):
        raise PermissionError(13, "Permission denied", str(arguments[0]))


sys.addaudithook(refuse)
"""


class Hostile:
    """A copy of the cluster's backup location, and commands that run against it with faults."""

    def __init__(self, run: Run) -> None:
        self.run, self.folder = run, run.folder / f"step-{len(run.steps)}"
        self.path = self.folder / "backups"
        self.faults = {"clock_s": 0, "unreadable": [], "undeletable": "/nothing/"}
        self._restores = 0
        with suppress(shutil.Error):  # the archiver renames the piece that it is writing
            shutil.copytree(location_of(run), self.path, ignore=shutil.ignore_patterns("*.partial"))
        (self.folder / "sitecustomize.py").write_text(_FAULTS)

    def _variables(self) -> dict[str, str]:
        servers = ",".join(self.run.cluster.urls)
        faults = json.dumps(self.faults)
        return {"CUTE_SERVER": servers, "PYTHONPATH": str(self.folder), "FAULTS": faults}

    async def cute(self, command: str, *options: str) -> Finished:
        done = await cute("backup", command, str(self.path), *options, **self._variables())
        require("Traceback" not in done.stderr, f"cute backup {command}: {done.stderr}")
        return done

    def harm(self) -> bool:
        """Damage, delete or block one file; return True if no command could detect the loss."""
        random = self.run.random
        kind = random.choice(["backups/*", "*/checkpoints/*", "*/segments/*/*", "archive/**/*.*"])
        files = sorted(each for each in self.path.glob(kind) if each.stat().st_size)
        if not files:
            return False
        path, harm = random.choice(files), random.choice(["flip", "cut", "lose", "lock"])
        self.run.note(f"{harm} {path.relative_to(self.path)}")
        is_last = path in (files[-1], *pieces_in(self.path)[-1:])
        if harm == "flip":
            flip(path, random.randrange(path.stat().st_size))
        elif harm == "cut":
            os.truncate(path, random.randrange(path.stat().st_size))
        elif harm == "lose":
            path.unlink()
        else:
            self.faults["unreadable"].append(str(path))
        return harm == "lose" and is_last and kind.startswith(("backups", "archive"))

    async def check_restore(self, *options: str, may_fail: bool = False) -> None:
        """Restore, and compare with the model. With `may_fail`, an error or warning passes."""
        self._restores += 1
        folder = self.folder / f"restored-{self._restores}"
        spare, done = await restore_to_spare(folder, self.path, *options, **self._variables())
        require("Traceback" not in done.stderr, f"cute backup restore: {done.stderr}")
        if may_fail and (done.code or "warning" in done.stderr):
            self.run.counts["restores that failed or warned at a hostile location"] += 1
            return
        require(done.code == 0, f"cute backup restore exited with {done.code}: {done.stderr}")
        async with comparing(self.run, spare, copy_of(self.run.model)):
            self.run.counts["restores compared at a hostile location"] += 1


@operation(weight=0.5)
async def harm_location(run: Run) -> None:
    """Damage backup files: a restore must be correct, fail or warn, and a new backup must work."""
    await fill_segments(run)
    await backup(run)
    await fill_segments(run)
    index = await until_archived(Path(location_of(run)), run.log)
    hostile = Hostile(run)
    is_traceless = any([hostile.harm() for _ in range(run.random.randint(1, 4))])  # noqa: C419
    if run.random.random() < 0.3:
        run.note("deletions are refused")
        hostile.faults["undeletable"] = str(hostile.path)
        for path in hostile.path.rglob("*"):
            os.utime(path, (1, 1))
    exact = [f"--until-index={index}"] if is_traceless or run.random.random() < 0.3 else []
    await hostile.check_restore(*exact, may_fail=True)
    await hostile.cute("verify")
    done = await hostile.cute("create", "--keep=1d")
    require(not done.code or "the backup succeeded" in done.stderr, f"create: {done.stderr}")
    await hostile.check_restore("--no-archive")  # or an earlier backup would stand in for it


@operation(weight=0.3)
async def expire_before_a_damaged_backup(run: Run) -> None:
    """Damage the newest backup; `--keep` must leave the one before it, and the archive from there.

    The commands keep a day by the cluster's clock, so this calls the functions behind them.
    """
    await fill_segments(run)
    await backup(run)
    await until_archived(Path(location_of(run)), run.log)
    hostile, owner = Hostile(run), (await run.log.cluster()).cluster_id
    archive = Archive(location := Folder(str(hostile.path)), owner)
    earlier, newest = archive.backups[-2:]
    old, new = (load_manifest(location, each.name) for each in (earlier, newest))
    path = hostile.path / run.random.choice(sorted({*new.pieces} - {*old.pieces}) or [newest.name])
    flip(path, run.random.randrange(path.stat().st_size))
    archive.expire(newest.timestamp + 1)
    with suppress(BadBackup):  # the manifest is damaged
        prune(location, [owner], 0, newest.timestamp + 1)
    left = Archive(location, owner)
    expect("backups after --keep", left.backups, [earlier, newest])
    expect(
        "moments after --keep", left.restorable_range(earlier), archive.restorable_range(earlier)
    )


@operation(weight=0.3)
async def back_up_with_a_wrong_clock(run: Run) -> None:
    """Check that a backup made with a wrong clock neither removes another nor hides a later one."""
    await until_archived(Path(location_of(run)), run.log)
    hostile = Hostile(run)
    before = {*hostile.path.glob("backups/*")}
    hostile.faults["clock_s"] = run.random.choice([YEAR_S, YEAR_S, -YEAR_S])
    run.note(f"{hostile.faults['clock_s']} s")
    expect("create's exit code", (await hostile.cute("create", "--keep=1d")).code, 0)
    expect("removed backups", before - {*hostile.path.glob("backups/*")}, set())
    await fill_segments(run)
    hostile.faults["clock_s"] = run.random.choice([0, 0, -YEAR_S])
    expect("create's exit code", (await hostile.cute("create")).code, 0)
    await hostile.check_restore()


@operation(weight=0.3)
async def roll_back_disks(run: Run) -> None:
    """Roll all nodes' disks back past a backup, and check that a new backup restores correctly."""
    cluster, location, saved = run.cluster, location_of(run), run.folder / f"step-{len(run.steps)}"
    await run.leave()
    for node in cluster.http:
        shutil.copytree(cluster.data_of(node), saved / node)
    model, run.model = run.model, copy_of(run.model)
    variables = {"CUTE_SERVER": ",".join(cluster.urls)}
    cluster.start()
    await run.leader()
    async with AsyncClient(cluster.urls, timeout=DEADLINE_S / 2) as run.log:
        with following(location, cluster.folder / "follow.txt", variables, "--every=100ms"):
            await fill_segments(run)
            if run.random.random() < 0.7:
                await backup(run)
            await fill_segments(run)
            await until_archived(Path(location), run.log)
    run.kill(*cluster.http)
    for node in cluster.http:
        shutil.rmtree(cluster.data_of(node))
        shutil.move(saved / node, cluster.data_of(node))
    run.model = model
    cluster.start()
    await run.leader()
    async with AsyncClient(cluster.urls, timeout=DEADLINE_S / 2) as run.log:
        for _ in range(run.random.choice([0, 1, 5])):
            await fill_segments(run)
        await backup(run)
        spare, done = await restore_to_spare(saved / "restored", location)
        require(done.code == 0, f"cute backup restore exited with {done.code}: {done.stderr}")
        async with comparing(run, spare, copy_of(run.model)):
            pass
    run.kill(*cluster.http)
    # A Raft index now names a moment of the new history.
    run.notes["moments"] = [
        each._replace(options=each.options[:1]) if each.location == location else each
        for each in run.notes.get("moments", [])
    ]
    await run.enter(cluster)
