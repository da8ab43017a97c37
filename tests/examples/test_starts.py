"""The first program of each guide can start again after each routine operation."""

from __future__ import annotations

import ast
import asyncio
import os
import re
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger import AsyncClient
from cute_logger.common.partitions import topic_of
from cute_logger.replication import levels
from support.command import cute_here

from ..node.conftest import Node, leading, node_config
from .test_guides import ROOT, programs

OF_TESTS = {"drill.md", "failover-tests.md", "simulation.md"}
"""Guides whose programs get a new cluster at each start."""


class Started(BaseException):
    """The program has created its streams."""


def first_programs() -> dict[str, str]:
    """Return the first program of each guide that creates a stream, by the guide's path."""
    guides = [page for page in sorted(ROOT.glob("docs/*.md")) if page.name not in OF_TESTS]
    pages = ["README.md", *(f"docs/{page.name}" for page in guides)]
    creating = {
        page: [each for each in programs(page) if ".create_stream(" in each] for page in pages
    }
    return {page: found[0] for page, found in creating.items() if found}


def start_of(program: str) -> ast.Module:
    """Return the program, which now raises Started after the last creation in its `with` block.

    If that block creates nothing itself, the program first runs to its end.
    """
    tree = ast.parse(program)
    blocks = (node for node in ast.walk(tree) if isinstance(node, ast.With | ast.AsyncWith))
    block = next((each for each in blocks if ".create_stream(" in ast.unparse(each)), tree)
    creations = [at for at, each in enumerate(block.body) if ".create_" in ast.unparse(each)]
    block.body.insert(
        len(tree.body) if block is tree else creations[-1] + 1,
        ast.Raise(ast.Name("Started", ast.Load())),
    )
    return ast.fix_missing_locations(tree)


@contextmanager
def closing_databases() -> Iterator[None]:
    """Close the databases that the block opens, as the end of a program's process would."""
    connect = sqlite3.connect
    with ExitStack() as opened, pytest.MonkeyPatch.context() as patches:

        def connect_until_the_end(*arguments, **options) -> sqlite3.Connection:
            return opened.enter_context(closing(connect(*arguments, **options)))

        patches.setattr(sqlite3, "connect", connect_until_the_end)
        yield


def start_all(node: Node) -> None:
    address = node.config.http_url.removeprefix("http://")
    for page, program in first_programs().items():
        local = re.sub(r"(localhost|127\.0\.0\.1):810\d", address, program)
        with closing_databases(), suppress(Started):
            exec(
                compile(start_of(local), page, "exec"), {"__name__": "__main__", "Started": Started}
            )
            pytest.fail(f"the program of {page} ended without creating its streams")


async def test_first_programs_start_after_each_routine_operation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "_exit", sys.exit)
    assert {"README.md", "docs/python.md", "docs/kafka.md"} <= first_programs().keys()
    config = node_config(tmp_path)
    monkeypatch.setenv("CUTE_SERVER", config.http_url)

    async def cute(*words: str) -> None:
        done = await cute_here(*words, CUTE_SERVER=config.http_url)
        assert done.code == 0, done.stderr

    async with leading(config) as node, AsyncClient() as log:
        await node.until(lambda: node.replica._engine.machine.feature_level == levels.NEWEST_LEVEL)
        await asyncio.to_thread(start_all, node)
        topics = [await log.stream(topic_of(each.name)) for each in await log.streams("*@0")]
        mutable = [each.name for each in topics if not each.config["immutable"]]

        for each in topics:
            await log.produce(each.name, ["a", "b"])
            await log.alter_stream(each.name, {"segment.bytes": "1MiB"})
        for name in mutable:
            await log.alter_stream(name, {"retention.ms": "7d"})
        await asyncio.to_thread(start_all, node)

        for each in topics:
            count = len(each.partitions or [each.name]) + 2
            await node.replica.writes.add_partitions(each.name, count, timeout_s=60)
        await asyncio.to_thread(start_all, node)

        for name in mutable:
            await log.trim(f"{name}@0", 1)
        await asyncio.to_thread(start_all, node)

        await cute("backup", "create", "backups")
        for name in mutable:
            await log.delete_stream(name)
        await cute("backup", "restore-stream", "backups", ",".join(mutable))
        for name in mutable:
            assert b"b" in [each.value for each in await log.read(name)]
        await asyncio.to_thread(start_all, node)
        await cute("backup", "create", "backups")

    member = f"n1=127.0.0.1:{config.raft[1]}"
    await cute("backup", "restore", "backups", "--data=restored", "--id=n1", f"--cluster={member}")
    async with (
        leading(replace(config, data=str(tmp_path / "restored"))) as node,
        AsyncClient() as log,
    ):
        assert {*mutable} <= {topic_of(each.name) for each in await log.streams()}
        await asyncio.to_thread(start_all, node)
