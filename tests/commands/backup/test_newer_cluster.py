"""Backup commands that are older than the cluster: those of the releases, and this build's."""

from __future__ import annotations

import json
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cute_logger.client import AsyncClient
from cute_logger.commands.backup.archive import Archive
from cute_logger.commands.backup.catalog import (
    NewerBackup,
    load_known_state,
    load_state,
    parse_state,
    read_checked,
)
from cute_logger.commands.backup.location import Folder
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.state.envelope import unwrap
from cute_logger.replication.state.sections import Snapshot, level_in
from cute_logger.storage.errors import StorageError
from cute_logger.storage.folder import checkpoint
from cute_logger.testing.cluster import ProcessCluster, Site
from support.applied import Applied
from support.archives import following, pieces_in, until_archived
from support.backups import newest_backup
from support.builds import (
    RELEASE_0_7,
    command_of,
    held_at_level,
    next_release,
    variables_of,
)
from support.command import Finished, cute, cute_here
from support.data_folders import flip
from support.dead_letters import fail_jobs, states
from support.processes import http
from support.releases import NEWEST, Release, release_cases
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

FAILURE = {"name": "b", "url": "/b", "index": 1, "is_sound": False}


class Deployment:
    """A node in a process, and a location for its backups. A build is a command prefix."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.path = folder, folder / "backups"
        self.node = ProcessCluster(folder, 1)
        self.client = AsyncClient(self.node.urls, timeout=DEADLINE_S)
        self.restore_output = ""
        self._restored: list[ProcessCluster] = []

    async def run_node(self, build: tuple[str, ...], level: int) -> None:
        async def has_level() -> bool:
            return (await self.client.cluster()).feature_level == level

        self.node.stop()
        self.node.sites = {"n1": Site("127.0.0.1", self.folder, build)}
        self.node.start()
        await self.node.leader()
        await until(has_level)

    async def backup(self, build: tuple[str, ...], command: str, *words: str) -> Finished:
        run, variables = (cute if build else cute_here), variables_of(build)
        words = "backup", command, str(self.path), *words
        return await run(*words, CUTE_SERVER=self.node.urls[0], **variables)

    async def create(self, build: tuple[str, ...]) -> None:
        done = await self.backup(build, "create", "--keep=30d")
        assert (done.code, done.stderr) == (0, "")

    @contextmanager
    def following(self, build: tuple[str, ...]) -> Iterator[None]:
        variables = {"CUTE_SERVER": self.node.urls[0], **variables_of(build)}
        with following(self.path, self.folder / "follow.log", variables, "--every=100ms"):
            yield

    async def restore(self, build: tuple[str, ...], *, voters: int = 1) -> ProcessCluster:
        """Restore with a build, and start a majority of the new cluster with the same build."""
        folder = self.folder / f"restored-{len(self._restored)}"
        folder.mkdir()
        names = [f"n{number + 1}" for number in range(voters)]
        sites = {name: Site("127.0.0.1", folder, build) for name in names}
        self._restored.append(new := ProcessCluster(folder, voters, sites=sites))
        members = ",".join(f"{name}=127.0.0.1:{new.raft[name]}" for name in names)
        target = f"--data={new.data_of('n1')}", "--id=n1", f"--cluster={members}"
        done = await self.backup(build, "restore", *target)
        assert done.code == 0, done.stderr
        self.restore_output = done.stderr
        new.start(*names[: voters // 2 + 1])
        await new.leader()
        return new

    async def restored_values(self, build: tuple[str, ...]) -> list[bytes]:
        async with AsyncClient((await self.restore(build)).urls) as client:
            return [each.value for each in await client.read("orders")]

    async def findings(self) -> list[str]:
        return [each.code for each in (await self.client.cluster()).findings]

    async def close(self) -> None:
        await self.client.close()
        for each in (self.node, *self._restored):
            each.stop()


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Deployment]:
    deployment = Deployment(tmp_path)
    yield deployment
    await deployment.close()


@pytest.fixture(scope="module")
def newer(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ...]:
    return next_release(tmp_path_factory.mktemp("next") / "build")


def lines_of(done: Finished, kind: str) -> list[list[str]]:
    rows = [line.split("\t") for line in done.stdout.decode().splitlines()]
    return [row[1:] for row in rows if row[0] == kind]


@pytest.mark.parametrize("release", release_cases(since="0.4.0", sample=["0.7.0", NEWEST]))
async def test_backup_by_a_release_has_the_whole_state_of_a_later_level(
    site: Deployment, newer: tuple[str, ...], release: Release
) -> None:
    await site.run_node(newer, NEWEST_LEVEL + 1)
    await site.client.produce("orders", ["a", "b"], create=True)
    await site.create(command_of(release))
    location = Folder(str(site.path))
    backup = newest_backup(location, (await site.client.cluster()).cluster_id)
    assert load_known_state(location, backup).machine.feature_level == NEWEST_LEVEL + 1
    assert await site.restored_values(newer) == [b"a", b"b"]
    assert "read the newer section" in site.restore_output


async def test_this_build_restores_the_exact_checkpoint_that_a_release_copied(
    site: Deployment,
) -> None:
    await site.run_node((), NEWEST_LEVEL)
    await fail_jobs(site.client, "a", "b")
    await site.client.dismiss("dead", 0)
    assert (await http("POST", f"{site.node.urls[0]}/v1/producers", json={"name": "a"}))[0] < 300
    await site.create(command_of(RELEASE_0_7))
    site.node.kill()
    location = Folder(str(site.path))
    (cluster_id,) = (each.name for each in site.path.iterdir() if each.name != "backups")
    state = load_state(location, newest_backup(location, cluster_id))
    stored = checkpoint.parse((site.node.data_of("n1") / "checkpoint").read_bytes(), "stored")
    assert list(state.read_sections()) == stored


async def test_restore_by_an_older_release_keeps_the_marks_of_dead_letters(
    site: Deployment,
) -> None:
    """One member of the new cluster is absent, so the level cannot rise there."""
    await site.run_node((), NEWEST_LEVEL)
    await fail_jobs(site.client, "a", "b", "c")
    await site.client.dismiss("dead", 0)
    await site.client.resend("dead", 1)
    await site.create(command_of(RELEASE_0_7))
    restored = await site.restore(command_of(RELEASE_0_7), voters=3)
    async with AsyncClient(restored.urls[:2], timeout=DEADLINE_S) as client:
        assert await states(client) == {0: "dismissed", 1: "resent", 2: "open"}


async def test_this_build_copies_a_newer_cluster_and_calls_its_files_not_checked(
    site: Deployment, newer: tuple[str, ...], tmp_path: Path
) -> None:
    await site.run_node((), NEWEST_LEVEL)
    await site.client.produce("orders", "before", create=True)
    await site.create(())
    with site.following(()):
        await until_archived(site.path, site.client)
        await site.run_node(newer, NEWEST_LEVEL + 1)
        await site.client.produce("orders", "after")
        await site.create(())
        await site.client.produce("orders", "only in the archive")
        await until_archived(site.path, site.client)
    location, cluster_id = Folder(str(site.path)), (await site.client.cluster()).cluster_id
    backup = newest_backup(location, cluster_id)
    stored = checkpoint.parse(read_checked(location, backup.checkpoint), "stored")
    assert level_in(stored) == NEWEST_LEVEL + 1, "a restore by this build has to refuse it"
    assert await site.restored_values(newer) == [b"before", b"after", b"only in the archive"]
    target = f"--data={tmp_path / 'refused'}", "--id=n1", "--cluster=n1=127.0.0.1:1"
    for options in ((), ("--no-archive",)):
        done = await site.backup((), "restore", *target, *options)
        assert (done.code, "requires a newer version of cute" in done.stderr) == (1, True)

    first, second = (each.name for each in Archive(location, cluster_id).backups)
    done = await site.backup((), "verify")
    assert (done.code, lines_of(done, "damage")) == (1, [])
    assert [row[0] for row in lines_of(done, "not checked")] == [second, first, second]
    assert b"1 backup can be restored, 0 cannot, 1 not checked" in done.stdout
    assert b"is not checked" in done.stdout
    assert b"damage" not in done.stdout
    facts = json.loads((await site.backup((), "verify", "--json")).stdout)
    assert (facts["sound"], facts["damages"], len(facts["not_checked"])) == (1, [], 3)
    assert await site.findings() == ["verification_unconfirmed"]
    assert (await site.backup(newer, "verify")).code == 0
    assert await site.findings() == []

    for path in (site.path / backup.pieces[-1], pieces_in(site.path)[-1]):
        kept = shutil.copy(path, tmp_path / "kept")
        flip(path, path.stat().st_size // 2)
        done = await site.backup((), "verify")
        assert done.code == 1
        assert any(path.name in reason for _, reason in lines_of(done, "damage"))
        assert await site.findings() == ["backup_damaged"]
        shutil.copy(kept, path)


@pytest.mark.parametrize(
    ("level", "headers", "finding"),
    [
        (8, {}, "backup_damaged"),
        (NEWEST_LEVEL, {}, "verification_unconfirmed"),
        (NEWEST_LEVEL, {"Cute-Level": "9"}, "backup_damaged"),
    ],
)
async def test_failure_without_a_level_is_unconfirmed_above_level_8(
    tmp_path: Path, level: int, headers: dict[str, str], finding: str
) -> None:
    """The report goes through a follower."""
    build = held_at_level(level, tmp_path / "held")
    nodes = ProcessCluster(tmp_path, 2, sites={"n1": Site("127.0.0.1", tmp_path, build)})
    nodes.start()
    try:
        leader = await nodes.leader()
        url = nodes.url("n2" if leader == "n1" else "n1") + "/v1/backup/verification"
        async with AsyncClient(nodes.url(leader)) as client:

            async def has_level() -> bool:
                return (await client.cluster()).feature_level == level

            async def reported() -> dict[str, str]:
                found = (await client.cluster()).findings
                return {each.code: each.reason for each in found if each.runbook == "backups"}

            await until(has_level)
            assert (await http("POST", url, json=FAILURE, headers=headers))[0] == 200
            ((code, reason),) = (await reported()).items()
            assert (code, "delete nothing" in reason) == (finding, finding != "backup_damaged")
            assert (await http("POST", url, json=FAILURE | {"is_sound": True}))[0] == 200
            assert await reported() == {}
    finally:
        nodes.stop()


@pytest.mark.parametrize("text", ["", "nine", "-1", "9.0", "9" * 5000])
async def test_invalid_level_is_refused(node: Any, text: str) -> None:
    headers = {"Cute-Level": text}
    problem = await node.refused("GET", "/v1/backup/checkpoint", "invalid_request", headers=headers)
    assert "expected a feature level" in problem["detail"]


async def test_damaged_checkpoint_is_replaced_instead_of_wrapped(node: Any) -> None:
    await node.until(lambda: node.replica.status.cluster().feature_level == NEWEST_LEVEL)

    async def fetch() -> bytes | None:
        async with node.http.get(node.url("/v1/backup/checkpoint")) as response:
            return await response.read() if response.status == 200 else None

    await fetch()
    flip(Path(node.config.data, "checkpoint"), 30)
    sections = checkpoint.parse(await until(fetch), "fetched")
    assert (level_in(sections), level_in(map(unwrap, sections))) == (7, NEWEST_LEVEL)


@pytest.mark.parametrize("row", [[8, 2, [["s", "i", 1, "btree", "key", "more"]]], [2, "changed"]])
def test_undecodable_row_is_damage_only_up_to_this_builds_level(row: list) -> None:
    meta = Snapshot(Applied().machine).meta
    for level, is_newer in ((NEWEST_LEVEL, False), (NEWEST_LEVEL + 1, True)):
        data = b"".join(checkpoint.encode(map(msgspec.msgpack.encode, (meta, [9, level], row))))
        with pytest.raises(StorageError) as raised:
            parse_state(data, "a checkpoint", is_whole=True)
        assert isinstance(raised.value, NewerBackup) == is_newer
    if row[0] == 8:  # a copy does not need the indexes
        assert parse_state(data, "a checkpoint").machine.applied_index == meta.applied_index
