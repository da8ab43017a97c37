from __future__ import annotations

import asyncio
import os
import signal
import subprocess

import pytest

from support.command import CUTE, cute, start_cute
from support.scripted_node import Plays, ScriptedNode

pytestmark = [pytest.mark.real, pytest.mark.slow]


@pytest.mark.parametrize(
    "arguments",
    [
        ("frobnicate",),
        ("produce",),
        ("read", "s", "--from", "soon"),
        ("stream", "create", "s", "--config", "no-equals-sign"),
        ("cluster", "status", "--server", "nowhere"),
        ("up", "--nodes", "0"),
    ],
)
async def test_usage_error_exits_2(arguments: tuple[str, ...]) -> None:
    done = await cute(*arguments)
    assert done.code == 2
    assert "Traceback" not in done.stderr


async def test_refusal_exits_1(node: ScriptedNode) -> None:
    node.plays = [Plays.refuse(404, "unknown_stream")]
    done = await cute("produce", "s", "--server", node.url, stdin=b"a\n")
    assert done.code == 1
    assert "it is unknown_stream" in done.stderr


async def test_unauthenticated_error_explains_how_to_pass_a_token(node: ScriptedNode) -> None:
    node.plays = [Plays.refuse(401, "unauthenticated")]
    done = await cute("produce", "s", "--server", node.url, stdin=b"a\n")
    assert done.code == 1
    assert "--token-file FILE or CUTE_TOKEN" in done.stderr


async def test_unknown_outcome_exits_3(node: ScriptedNode) -> None:
    node.plays = [Plays.hang_up(carry_out=False), Plays.refuse(409, "producer_expired")]
    done = await cute("produce", "s", "--server", node.url, stdin=b"a\n")
    assert done.code == 3
    assert "0 records acknowledged; 0 refused, 1 with unknown outcome" in done.stderr


async def test_doctor_without_a_leader_exits_2_and_points_to_the_docs(node: ScriptedNode) -> None:
    done = await cute("doctor", "--server", node.url)
    assert done.code == 2
    assert f"see {node.url}/docs/runbooks/".encode() in done.stdout


async def test_unreachable_cluster_exits_4() -> None:
    done = await cute("cluster", "status", "--server", "http://127.0.0.1:9")
    assert done.code == 4
    assert done.stderr.startswith("cute: no node responded")


async def test_environment_variable_selects_the_cluster(node: ScriptedNode) -> None:
    done = await cute("cluster", "status", CUTE_SERVER=node.url)
    assert (done.code, done.stderr) == (0, "")


async def test_empty_environment_variable_is_ignored(node: ScriptedNode) -> None:
    done = await cute("cluster", "status", "--server", node.url, CUTE_CA="", CUTE_TOKEN="")
    assert (done.code, done.stderr) == (0, "")


async def test_top_level_server_option_selects_the_cluster(node: ScriptedNode) -> None:
    done = await cute("--server", node.url, "cluster", "status")
    assert (done.code, done.stderr) == (0, "")


async def test_interrupted_command_exits_130_without_a_traceback(node: ScriptedNode) -> None:
    process = await start_cute("produce", "s", "--server", node.url)
    assert process.stdin is not None
    process.stdin.write(b"a\n")
    await node.wait_for_appends(1)
    process.send_signal(signal.SIGINT)
    async with asyncio.timeout(60):
        _, stderr = await process.communicate()
    (note,) = stderr.splitlines()
    assert (process.returncode, b" --resume 1-" in note) == (130, True)
    assert node.values == [b"a"]


async def test_interrupted_tail_exits_0(node: ScriptedNode) -> None:
    node.values = [b"a"]
    process = await start_cute("tail", "s", "--server", node.url)
    assert process.stdout is not None
    async with asyncio.timeout(60):
        assert await process.stdout.readline() == b"a\n"
        process.send_signal(signal.SIGINT)
        _, stderr = await process.communicate()
    assert (process.returncode, stderr) == (0, b"")


@pytest.mark.parametrize("command", ["ls", "read s", "read s --json", "status"])
async def test_closed_output_pipe_is_not_a_failure(command: str, node: ScriptedNode) -> None:
    node.values = [b"x" * 1000] * 2000
    unread, stdout = os.pipe()
    os.close(unread)
    process = await asyncio.create_subprocess_exec(
        *CUTE, *command.split(), "--server", node.url, stdout=stdout, stderr=subprocess.PIPE
    )
    os.close(stdout)
    async with asyncio.timeout(60):
        _, stderr = await process.communicate()
    assert (process.returncode, stderr) == (0, b"")


async def test_reader_that_exits_early_is_not_a_failure(node: ScriptedNode) -> None:
    node.values = [b"x" * 1000] * 2000
    process = await start_cute("read", "s", "--server", node.url)
    assert process.stdout is not None
    async with asyncio.timeout(60):
        await process.stdout.readline()
        process.stdout._transport.close()  # type: ignore[attr-defined]
        stderr = await process.stderr.read() if process.stderr else b""
        await process.wait()
    assert (process.returncode, stderr) == (0, b"")
