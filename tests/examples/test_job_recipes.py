"""The dead-letter recipe as in production: TLS, the least token, two starts and a trim."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import pytest_asyncio

from cute_logger.client import AsyncClient, Record, UnknownStream
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute
from support.dead_letters import states
from support.extent import extent
from support.processes import PATIENT
from support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

DOCS = Path(__file__).parents[2] / "docs"
ROOT = "a-root-token-of-this-test"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ProcessCluster]:
    folder, count = tmp_path_factory.mktemp("nodes"), extent(1, 3)
    async with ProcessCluster.running(
        folder, *PATIENT, count=count, tls=True, root_token=ROOT
    ) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def log(nodes: ProcessCluster) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(nodes.urls, token=ROOT, ca=nodes.variables["CUTE_CA"]) as client:
        yield client


async def environment(
    nodes: ProcessCluster, log: AsyncClient, group: str, *streams: str
) -> dict[str, str]:
    """Return the variables for a `write` token, and for a follower if there is one."""
    leader = await nodes.leader()
    node = next((name for name in nodes.http if name != leader), leader)
    token = await log.create_token(group, "write", streams=streams, groups=[group])
    return nodes.variables | {"CUTE_SERVER": nodes.url(node), "CUTE_TOKEN": token}


@contextmanager
def started(
    page: str, group: str, variables: dict[str, str], output: Path
) -> Iterator[subprocess.Popen[bytes]]:
    """Run the page's program for `group` during the block, appending what it prints to `output`."""
    programs = re.findall(
        r"^```python\n(.*?)^```$", (DOCS / page).read_text(), re.MULTILINE | re.DOTALL
    )
    (program,) = (each for each in programs if re.search(rf'work\(.*group="{group}"', each))
    command = [sys.executable, "-P", "-u", "-c", program.replace('"localhost:8101"', "")]
    with (
        output.open("a") as file,
        subprocess.Popen(command, stdout=file, env=os.environ | variables) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


async def until_done(log: AsyncClient, group: str, stream: str, offset: int) -> None:
    async def is_done() -> bool:
        try:
            return (await log.committed_offset(group, stream) or 0) >= offset
        except UnknownStream:
            return False

    await until(is_done, f"offset {offset} of {group}")


async def test_each_start_leaves_one_open_letter_to_resend(nodes, log, tmp_path: Path) -> None:
    variables, output = (
        await environment(nodes, log, "senders", "mails", "mails.dead"),
        tmp_path / "output",
    )
    for start in range(2):
        end = 3 * start + 2
        with started("workers.md", "senders", variables, output):
            await until_done(log, "senders", "mails", end)
        assert await states(log, "mails.dead") == {start: "open"}
        done = await cute("group", "resend", "mails.dead", **variables)
        assert done.stdout.decode() == f"mails.dead {start} is at offset {end} of mails\n"
        await log.commit_offset("senders", "mails", end + 1)  # or its removal would be a gap
        await log.trim("mails", end + 1)
        await log.trim("mails.dead", start + 1)
    assert output.read_text() == "a mail to ann@example.org\n" * 2


async def test_rerun_dismisses_only_the_groups_open_letters_that_succeed(
    nodes, log, tmp_path: Path
) -> None:
    jobs = {b"dismissed": "senders", b"other": "payments", b"\xff": "senders", b"bob": "senders"}
    letters = [
        Record(value, headers={"cute-stream": "mails", "cute-group": group})
        for value, group in jobs.items()
    ]
    receipt = await log.produce("mails.dead", letters, create=True)
    await log.dismiss("mails.dead", receipt.first_offset)
    variables = await environment(nodes, log, "senders-rerun", "mails.dead")
    output = tmp_path / "output"
    for _ in range(2):
        with started("workers.md", "senders-rerun", variables, output) as process:
            assert await asyncio.to_thread(process.wait) == 0
    assert output.read_text() == "a mail to the local user bob\n"
    left = await log.dead_letters("mails.dead")
    assert [letter.record.value for letter in left] == [b"other", b"\xff"]
    await log.delete_stream("mails.dead")
