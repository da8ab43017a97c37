"""Data that tokens have protected is never served by a node without a root token."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, Unauthenticated
from cute_logger.testing.cluster import ProcessCluster
from support.builds import command_of, variables_of
from support.command import cute, cute_here
from support.releases import BY_VERSION, NEWEST
from support.waiting import DEADLINE_S, until

ROOT = "the-root-token"
REQUIRES_TOKENS = "this data requires tokens"
each_source = pytest.mark.parametrize("release", [None, NEWEST, "0.16.0"])
"""This build, the previous release, and the last one whose state does not record the need."""


class Nodes(ProcessCluster):
    """A cluster whose nodes each have their own root tokens and release."""

    def launch(self, name: str, *roots: str, release: str | None = None) -> None:
        build = command_of(BY_VERSION[release]) if release else ("env",)
        prefix = (*build, "CUTE_INSECURE=true")
        if roots:
            file = self.folder / f"{name}.token"
            file.touch(0o600)
            file.write_text("\n".join(roots))
            prefix += (f"CUTE_ROOT_TOKEN_FILE={file}",)
        self.sites[name] = replace(self.sites[name], prefix=prefix)
        self.start(name)

    async def halt(self, name: str) -> None:
        self.processes[name].terminate()
        await self.exit_code(name)

    async def restart(self, name: str, *roots: str, release: str | None = None) -> None:
        await self.halt(name)
        self.launch(name, *roots, release=release)
        await self.leader(DEADLINE_S)

    async def exit_code(self, name: str) -> int:
        return await asyncio.to_thread(self.processes[name].wait, DEADLINE_S)

    async def expect_refusal_to_run(self, name: str) -> None:
        before = self.log_of(name).count(REQUIRES_TOKENS)
        self.launch(name)
        assert await self.exit_code(name) == 2
        assert self.log_of(name).count(REQUIRES_TOKENS) > before

    async def check(self, name: str) -> tuple[bool, bool]:
        """Return whether `cute node --check` fails without a root token, and names the tokens."""
        members = ",".join(f"{node}=127.0.0.1:{port}" for node, port in self.raft.items())
        settings = (
            f"--data={self.data_of(name)}",
            f"--cluster={members}",
            f"--http=127.0.0.1:{self.http[name]}",
        )
        done = await cute("node", "--check", f"--id={name}", *settings)
        return done.code == 2, REQUIRES_TOKENS in done.stdout.decode()

    async def cute(self, *words: object, token: str = ROOT):
        return await cute_here(*map(str, words), CUTE_SERVER=",".join(self.urls), CUTE_TOKEN=token)

    async def values(self, name: str, token: str | None) -> list[bytes]:
        async with AsyncClient(self.url(name), token=token, timeout=DEADLINE_S) as log:
            return [record.value for record in await log.read("salaries")]

    async def back_up(self, release: str | None) -> int:
        """Take a backup with the `cute` of that release, or of this build; return its time."""
        words = "backup", "create", str(self.folder / "backups"), "--json"
        if release is None:
            done = await self.cute(*words)
        else:
            build = variables_of(command_of(BY_VERSION[release]))
            done = await cute(*words, CUTE_SERVER=self.urls[0], CUTE_TOKEN=ROOT, **build)
        assert done.code == 0, done.stderr
        return json.loads(done.stdout)["timestamp"]


@asynccontextmanager
async def running(
    folder: Path, *roots: str, count: int = 3, release: str | None = None
) -> AsyncIterator[Nodes]:
    nodes = Nodes(folder, count)
    nodes.variables["CUTE_TOKEN"] = ROOT
    try:
        for name in nodes.http:
            nodes.launch(name, *roots, release=release)
        await nodes.leader(DEADLINE_S)
        async with AsyncClient(nodes.urls, token=ROOT) as log:
            await log.create_stream("salaries")
            await log.produce("salaries", "secret")
        yield nodes
    finally:
        nodes.stop()


async def test_empty_node_joins_only_with_a_root_token_of_the_cluster(tmp_path: Path) -> None:
    async with running(tmp_path, ROOT) as nodes:
        for roots, reason in ((), "n3 has none"), (("staging",), "different root tokens"):
            nodes.kill("n3")
            shutil.rmtree(nodes.data_of("n3"))
            nodes.launch("n3", *roots)
            await until(lambda: all(reason in nodes.log_of(name) for name in nodes.http))  # noqa: B023
            async with AsyncClient(nodes.url("n3"), token="staging") as log:
                assert (await log.cluster()).cluster_id is None
        await nodes.restart("n3", "next", ROOT)  # as during a rotation
        assert await nodes.values("n3", ROOT) == [b"secret"]


async def test_member_stops_without_its_token_and_joins_with_a_new_one(tmp_path: Path) -> None:
    async with running(tmp_path, ROOT) as nodes:
        nodes.kill("n3")  # it has no checkpoint yet
        await nodes.expect_refusal_to_run("n3")
        nodes.launch("n3", "new", ROOT)
        await nodes.leader(DEADLINE_S)
        await nodes.halt("n3")
        await nodes.expect_refusal_to_run("n3")
        assert "cannot start" in nodes.log_of("n3")

        async with AsyncClient(nodes.urls, token=ROOT) as root:
            nodes.variables["CUTE_TOKEN"] = reader = await root.create_token("reader", "read")
        nodes.launch("n3", "new")
        assert await nodes.values("n3", reader) == [b"secret"]


async def test_tokens_are_added_turned_off_and_added_again(tmp_path: Path) -> None:
    async with running(tmp_path) as nodes:
        refused = await nodes.cute("token", "on")
        assert (refused.code, "no root token on n1, n2, n3" in refused.stderr) == (1, True)
        for _ in range(2):
            for name in nodes.http:
                await nodes.restart(name, ROOT)
            assert (await nodes.cute("stream", "create", "marker", "--update")).code == 0
            await nodes.halt("n1")
            await nodes.expect_refusal_to_run("n1")
            await nodes.restart("n1", ROOT)

            assert (await nodes.cute("token", "off")).code == 0
            assert b"tokens are turned off" in (await nodes.cute("doctor")).stdout
            with pytest.raises(Unauthenticated):
                await nodes.values("n1", None)
            for name in nodes.http:
                assert await nodes.values(name, ROOT) == [b"secret"]
            nodes.kill("n1")  # its checkpoint still requires tokens
            for name in nodes.http:
                await nodes.restart(name)
            assert await nodes.values("n1", None) == [b"secret"]
            assert (await nodes.cute("stream", "rm", "marker", "--yes")).code == 0

        nodes.kill("n2")  # it replays the log, through the times with tokens
        shutil.rmtree(nodes.data_of("n2"))
        await nodes.restart("n2")
        assert await nodes.values("n2", None) == [b"secret"]


async def test_turning_tokens_off_is_audited_and_can_be_undone(tmp_path: Path) -> None:
    async with running(tmp_path, ROOT, count=1) as nodes:
        for word in "off", "on":
            assert (await nodes.cute("token", word)).code == 0
        events = map(json.loads, (await nodes.cute("read", "_audit")).stdout.splitlines())
        bodies = [each["body"] for each in events if each["request"] == "PUT /v1/access"]
        assert bodies == [{"requires_tokens": False}, {"requires_tokens": True}]
        nodes.kill()
        await nodes.expect_refusal_to_run("n1")


async def expect_protected_restore(old: Nodes, *options: str) -> None:
    (folder := old.folder / "restored").mkdir()
    new = Nodes(folder, 1)
    new.variables["CUTE_TOKEN"] = "new"
    target = ("--data", new.data_of("n1"), "--id=n1", f"--cluster=n1=127.0.0.1:{new.raft['n1']}")
    done = await old.cute("backup", "restore", old.folder / "backups", *target, *options)
    assert REQUIRES_TOKENS in done.stdout.decode(), done.stderr
    try:
        new.launch("n1")
        assert await new.exit_code("n1") == 2
        await new.restart("n1", "new")
        assert await new.values("n1", "new") == [b"secret"]
        with pytest.raises(Unauthenticated):
            await new.values("n1", ROOT)
    finally:
        new.stop()


@each_source
async def test_restored_node_needs_a_root_token(tmp_path: Path, release: str | None) -> None:
    async with running(tmp_path, ROOT, count=1, release=release) as nodes:
        await nodes.back_up(release)
        await expect_protected_restore(nodes)


@each_source
async def test_restore_to_a_moment_before_tokens_needs_a_root_token(
    tmp_path: Path, release: str | None
) -> None:
    async with running(tmp_path, count=1, release=release) as nodes:
        moment = await nodes.back_up(release)
        await nodes.restart("n1", ROOT, release=release)
        async with AsyncClient(nodes.urls, token=ROOT) as log:
            # The append follows the entry that requires tokens, or that creates the audit stream.
            await log.create_stream("marker")
            await log.produce("marker", "after the evidence")
        await nodes.back_up(release)
        await expect_protected_restore(nodes, f"--until={moment}")


async def test_upgrade_and_rollback_with_a_root_token_and_no_tls(tmp_path: Path) -> None:
    async with (
        running(tmp_path, ROOT, release=NEWEST) as nodes,
        AsyncClient(nodes.urls, token=ROOT, timeout=DEADLINE_S) as log,
    ):
        steps = ("n1", None), ("n2", None), ("n1", NEWEST), ("n1", None), ("n3", None)
        for offset, (name, release) in enumerate(steps):
            await nodes.halt(name)
            if release is None:
                await nodes.expect_refusal_to_run(name)
            await nodes.restart(name, ROOT, release=release)
            assert (await log.produce("steps", name, create=True)).first_offset == offset
        assert await nodes.values("n2", ROOT) == [b"secret"]


async def test_check_finds_data_that_requires_tokens(tmp_path: Path) -> None:
    async with running(tmp_path, ROOT, count=1) as nodes:
        nodes.kill()  # only its log requires tokens
        assert await nodes.check("n1") == (True, True)
        await nodes.restart("n1", ROOT)
        await nodes.halt("n1")  # now its checkpoint does
        assert await nodes.check("n1") == (True, True)
        await nodes.restart("n1", ROOT)
        assert (await nodes.cute("token", "off")).code == 0
        nodes.kill()
        assert await nodes.check("n1") == (False, False)


async def test_protected_stream_is_restored_into_an_open_cluster_only_on_request(
    tmp_path: Path,
) -> None:
    (other := tmp_path / "other").mkdir()
    restore = ("backup", "restore-stream", tmp_path / "backups", "salaries")
    async with running(tmp_path, ROOT, count=1) as source, running(other, count=1) as target:
        assert (await source.cute("backup", "create", tmp_path / "backups")).code == 0
        refused = await target.cute(*restore, "--as=copy")
        assert (refused.code, "--even-if-open" in refused.stderr) == (1, True), refused.stderr
        assert b"copy" not in (await target.cute("stream", "ls")).stdout
        assert (await target.cute(*restore, "--as=copy", "--even-if-open")).code == 0

        await target.restart("n1", ROOT)
        assert (await target.cute(*restore, "--as=guarded")).code == 0

        assert (await source.cute("token", "off")).code == 0
        await source.restart("n1")
        assert (await source.cute("stream", "rm", "salaries", "--yes")).code == 0
        assert (await source.cute(*restore)).code == 0


@pytest.mark.parametrize("release", [None, "0.16.0"])
async def test_stream_from_before_tokens_is_restored_into_an_open_cluster_only_on_request(
    tmp_path: Path, release: str | None
) -> None:
    (other := tmp_path / "other").mkdir()
    async with (
        running(tmp_path, count=1, release=release) as source,
        running(other, count=1) as target,
    ):
        until_then = f"--until={await source.back_up(release)}"
        restore = ("backup", "restore-stream", tmp_path / "backups", "salaries", until_then)
        assert (await target.cute(*restore, "--as=never-protected")).code == 0

        await source.restart("n1", ROOT, release=release)
        async with AsyncClient(source.urls, token=ROOT) as log:
            await log.create_stream("marker")
            await log.produce("marker", "after the evidence")
        await source.back_up(release)
        refused = await target.cute(*restore, "--as=copy")
        assert (refused.code, "--even-if-open" in refused.stderr) == (1, True), refused.stderr
        assert b"copy" not in (await target.cute("stream", "ls")).stdout
        assert (await target.cute(*restore, "--as=copy", "--even-if-open")).code == 0
