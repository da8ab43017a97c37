"""Backups, the archive, restores and forced recovery, by the real commands."""

from __future__ import annotations

import asyncio
import copy
import json
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from cute_logger.client import AsyncClient, SessionLost
from cute_logger.replication.levels import AWAITED_VOTERS
from cute_logger.testing.cluster import ProcessCluster
from support.archives import following, until_archived
from support.command import Finished, cute

from ..compare import compare, compare_all
from ..model import Model, expect, require
from ..run import DEADLINE_S, SETTINGS, Run, observer, operation
from .appends import fill_segments
from .streams import trim


def location_of(run: Run) -> str:
    return f"{run.cluster.folder}/backups"


def as_member(cluster: ProcessCluster, node: str) -> tuple[str, ...]:
    members = ",".join(f"{each}=127.0.0.1:{port}" for each, port in cluster.raft.items())
    return "--id", node, "--cluster", members


@operation(weight=0.5)
async def backup(run: Run) -> None:
    """Take a backup, so that the next one is incremental."""
    await run.cute("backup", "create", location_of(run))


@operation(weight=0.1)
async def restore(run: Run) -> None:
    """Replace the cluster by one that is restored from a new backup, and compare all its nodes."""
    location = location_of(run)
    await run.end_observers()
    cursor = await _cursor_at_end(run)
    await backup(run)
    await run.cute("backup", "verify", location)
    await run.leave()
    cluster, node = run.new_cluster(), run.node()
    data = ("--data", cluster.data_of(node))
    await run.cute("backup", "restore", location, *data, *as_member(cluster, node))
    await _check_waits_alone(run, cluster, node)
    await run.enter(cluster)
    await compare_all(run)
    await _check_resumes(run, cursor)


async def _check_waits_alone(run: Run, cluster: ProcessCluster, node: str) -> None:
    """Run the restored or recovered node by itself: it must name the others, and refuse writes."""
    cluster.start(node)
    try:
        async with AsyncClient(cluster.url(node), timeout=DEADLINE_S) as log:
            await log.streams("_none")  # it needs a leader
            status = await log.cluster()
        if (status.feature_level or 0) < AWAITED_VOTERS:
            return
        expect("the awaited voters", set(status.waits_for), cluster.raft.keys() - {node})
        async with run.http.put(f"{cluster.url(node)}/v1/streams/too-early", json={}) as response:
            expect("the refusal", (await response.json()).get("reason"), "awaiting_voters")
    finally:
        cluster.kill(node)


async def _cursor_at_end(run: Run) -> str:
    index = await run.applied_index()
    return (await run.log.read_log_page("*", index, until=index)).cursor


async def _check_resumes(run: Run, cursor: str) -> None:
    """Check that the previous cluster's end cursor is still valid, and returns no records."""
    expect("records after a shared cursor", await run.log.read_log("*", cursor, on_gap="skip"), [])


@observer
@asynccontextmanager
async def archiver(run: Run) -> AsyncIterator[None]:
    """Run `cute backup follow` for as long as the cluster exists, through all faults.

    The `restore` operation later verifies the archive against the backups.
    """
    location, variables = Path(location_of(run)), {"CUTE_SERVER": ",".join(run.cluster.urls)}
    with following(location, run.cluster.folder / "follow.txt", variables, "--every=100ms"):
        await until_archived(location, run.log)
        yield
        await until_archived(location, run.log)


class Moment(NamedTuple):
    location: str
    options: tuple[str, str]
    """The two options that select this moment: by time and by Raft index."""
    model: Model


@operation(weight=3)
async def remember_moment(run: Run) -> None:
    """Save the current time, Raft index and a copy of the model for `restore_to_moment`."""
    index = await run.applied_index()
    until_ms = time.time_ns() // 1_000_000
    await asyncio.sleep(0.002)  # the next change has a later time
    model = copy_of(run.model)
    moment = Moment(location_of(run), (f"--until={until_ms}", f"--until-index={index}"), model)
    run.notes.setdefault("moments", []).append(moment)


@operation()
async def restore_to_moment(run: Run) -> None:
    """Restore a point in time, possibly of an earlier cluster, to a spare node, and compare it."""
    await remember_moment(run)
    await fill_segments(run)
    await trim(run)
    await until_archived(Path(location_of(run)), run.log)
    moments = run.notes["moments"]
    moment = moments.pop(run.random.randrange(len(moments)))
    option, folder = run.random.choice(moment.options), run.folder / f"step-{len(run.steps)}"
    run.note(option)
    spare, done = await restore_to_spare(folder, moment.location, option)
    if "is in a gap" in done.stderr:  # some clusters keep almost no log
        said = (Path(moment.location).parent / "follow.txt").read_text()
        require("gap in the archive" in said, f"the archiver reported no gap: {done.stderr}")
        run.counts["moments in a gap"] += 1
        return
    require(done.code == 0, f"cute backup restore exited with {done.code}: {done.stderr}")
    later = await _cursor_at_end(run)
    require("archive" in json.loads(done.stdout), "the restore did not use the archive")
    async with comparing(run, spare, moment.model) as log:
        with suppress(SessionLost):
            await log.read_log_page("*", later)
            require(False, f"the restored moment accepted the later cursor {later}")
        if moment.location == location_of(run):
            revived = await _lasting_tokens(log) - await _lasting_tokens(run.log)
            expect("revoked tokens that are back", revived, set())
    run.counts["moments restored"] += 1


async def _lasting_tokens(log: AsyncClient) -> set[str]:
    return {each.name for each in await log.tokens() if each.expires_at is None}


async def restore_to_spare(
    folder: Path, location: object, *options: str, **variables: str
) -> tuple[ProcessCluster, Finished]:
    """Restore into a new folder, as a cluster of one node that is not started yet."""
    await asyncio.to_thread(folder.mkdir)
    spare = ProcessCluster(folder, 1, SETTINGS)
    target = ("--data", str(spare.data_of("n1")), *as_member(spare, "n1"), *options, "--json")
    return spare, await cute("backup", "restore", str(location), *target, **variables)


@asynccontextmanager
async def comparing(run: Run, spare: ProcessCluster, model: Model) -> AsyncIterator[AsyncClient]:
    """Start a restored node, compare it with `model`, and keep it running during the block."""
    other = copy.copy(run)
    other.model, other.cluster = model, spare
    spare.start()
    try:
        await other.leader()
        async with AsyncClient(spare.urls, timeout=DEADLINE_S / 2) as other.log:
            await compare(other, "n1")
            yield other.log
    finally:
        spare.kill()


def copy_of(model: Model) -> Model:
    shared = (model.documents, model._writes)
    return copy.deepcopy(model, {id(each): each for each in shared})


@operation(weight=0.1)
async def force_recovery(run: Run) -> None:
    """Replace the cluster by a forced recovery from the folder of an up-to-date node."""
    old, node = run.cluster, run.node()
    await run.end_observers()
    cluster_id = (await run.log.cluster()).cluster_id
    cursor = await _cursor_at_end(run)
    caught_up = {"after": await run.applied_index()}
    async with run.http.get(f"{old.url(node)}/v1/streams", params=caught_up) as response:
        response.raise_for_status()
    await run.leave()
    cluster = run.new_cluster()
    data = shutil.move(old.data_of(node), cluster.data_of(node))
    await run.cute("recover", "force", data, "--confirm", cluster_id, *as_member(cluster, node))
    await _check_waits_alone(run, cluster, node)
    await run.enter(cluster)
    await _check_resumes(run, cursor)
