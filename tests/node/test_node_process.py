from __future__ import annotations

import asyncio
import json
import os
import resource
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from pathlib import Path

import aiohttp
import pytest

from cute_logger import AsyncClient
from support.command import cute
from support.ports import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

DEADLINE_S = 60.0
COMMAND = "from cute_logger.commands.cli.node.start import node; node()"


@pytest.fixture
def ports() -> list[int]:
    return free_ports(2)


@asynccontextmanager
async def process(
    folder: Path, ports: list[int], command: str = COMMAND, *, waits: bool = False, **options
) -> AsyncIterator:
    """A `cute node` process, which is killed at the end if it is still running."""
    http, raft = ports
    flags = f"--id n1 --data {folder} --http 127.0.0.1:{http} --cluster n1=127.0.0.1:{raft}"
    started = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        command,
        *flags.split(),
        "--log-format=json",
        *([] if waits else ["--bootstrap-wait=0s"]),
        **{"stderr": asyncio.subprocess.PIPE} | options,
    )
    try:
        yield started
    finally:
        if started.returncode is None:
            started.kill()
            await started.wait()


async def ended(started) -> tuple[int, list[dict[str, object]]]:
    """Wait for the process to exit, and return its exit status and log lines."""
    async with asyncio.timeout(DEADLINE_S):
        _, logged = await started.communicate()
    return started.returncode, [json.loads(line) for line in logged.splitlines()]


async def ready(session: aiohttp.ClientSession, base_url: str) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                async with session.get(f"{base_url}/readyz") as response:
                    if response.status == 200:
                        return
            except aiohttp.ClientConnectionError:
                pass
            await asyncio.sleep(0.02)


async def holds_a_read(session: aiohttp.ClientSession, base_url: str) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while True:
            async with session.get(f"{base_url}/metrics") as response:
                if "cute_http_waiting_reads 1.0" in await response.text():
                    return


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_signal_ends_waiting_reads_and_the_process_with_status_0(
    tmp_path, ports, number
) -> None:
    base_url = f"http://127.0.0.1:{ports[0]}"
    async with aiohttp.ClientSession() as session, process(tmp_path / "n1", ports) as started:
        await ready(session, base_url)
        async with session.put(f"{base_url}/v1/streams/orders") as response:
            assert response.status == 201
        url = f"{base_url}/v1/streams/orders/records"
        async with session.post(url, json={"records": [{"value": "kept"}]}) as response:
            assert response.status == 200
        poll = asyncio.ensure_future(session.get(f"{url}?offset=1&wait_ms=60000"))
        await holds_a_read(session, base_url)

        started.send_signal(number)

        async with asyncio.timeout(DEADLINE_S), await poll as response:
            assert (await response.json(content_type=None))["code"] == "shutting_down"
        status, logged = await ended(started)

    assert status == 0
    assert [line["event"] for line in logged][-2:] == ["stopping", "stopped"]

    async with aiohttp.ClientSession() as session, process(tmp_path / "n1", ports):
        await ready(session, base_url)
        async with session.get(url) as response:
            assert [r["value"] for r in (await response.json())["records"]] == ["kept"]


async def test_sighup_reloads_the_settings(tmp_path, ports) -> None:
    base_url = f"http://127.0.0.1:{ports[0]}"
    file = tmp_path / "node.toml"
    file.write_text("polls_max = 5")
    variables = {**os.environ, "CUTE_CONFIG": str(file)}
    async with (
        aiohttp.ClientSession() as session,
        process(tmp_path / "n1", ports, env=variables) as started,
    ):
        await ready(session, base_url)
        flags = ("--id=n1", f"--data={tmp_path}", f"--cluster=n1=127.0.0.1:{ports[1]}")
        reload = ("node", *flags, "--reload", str(started.pid))
        file.write_text("pols_max = 6")
        refused = await cute(*reload, **variables)
        assert (refused.code, "the nearest known one is 'polls_max'" in refused.stderr) == (2, True)
        file.write_text("polls_max = 6")
        done = await cute(*reload, **variables)
        assert (done.code, b"the settings are valid" in done.stdout) == (0, True)
        lines = []
        async with asyncio.timeout(DEADLINE_S):
            while not lines or lines[-1].get("changed") != ["polls_max"]:
                lines.append(json.loads(await started.stderr.readline()))
        await ready(session, base_url)
    assert "reload failed; keeping the old settings" not in {line["event"] for line in lines}


async def test_a_folder_in_use_is_refused_with_status_1(tmp_path, ports) -> None:
    base_url = f"http://127.0.0.1:{ports[0]}"
    async with aiohttp.ClientSession() as session, process(tmp_path / "n1", ports):
        await ready(session, base_url)
        async with process(tmp_path / "n1", free_ports(2)) as second:
            status, logged = await ended(second)
    assert status == 1
    assert "locked" in logged[-1]["error"]


async def test_a_port_in_use_is_refused_with_status_1(tmp_path, ports) -> None:
    server = await asyncio.start_server(lambda *_: None, "127.0.0.1", ports[0])
    async with server, process(tmp_path / "n1", ports) as started:
        status, logged = await ended(started)
    assert status == 1
    assert logged[-1]["event"] == "cannot listen for clients"


async def test_a_disk_that_fails_ends_the_process_with_status_70(tmp_path, ports) -> None:
    base_url = f"http://127.0.0.1:{ports[0]}"
    async with aiohttp.ClientSession() as session, process(tmp_path / "n1", ports) as started:
        await ready(session, base_url)
        async with session.put(f"{base_url}/v1/streams/orders") as response:
            assert response.status == 201
        resource.prlimit(started.pid, resource.RLIMIT_FSIZE, (1, 1))
        with pytest.raises(aiohttp.ClientError):
            await session.post(
                f"{base_url}/v1/streams/orders/records", json={"records": [{"value": "lost"}]}
            )
        status, logged = await ended(started)
    assert status == 70
    assert logged[-1]["event"] == "the replica failed"


@pytest.fixture
def stalled() -> Iterator[int]:
    """The writing end of a pipe that is full, and that nobody reads."""
    unread, descriptor = os.pipe()
    os.set_blocking(descriptor, False)
    with suppress(BlockingIOError):
        while True:
            os.write(descriptor, b"\n" * 512)
    os.set_blocking(descriptor, True)
    yield descriptor
    os.close(unread)
    os.close(descriptor)


@pytest.mark.parametrize("status", [0, 70])
async def test_a_node_serves_and_exits_while_stderr_is_not_read(
    tmp_path, ports, stalled, status
) -> None:
    base_url = f"http://127.0.0.1:{ports[0]}"
    async with (
        aiohttp.ClientSession() as session,
        process(tmp_path / "n1", ports, stderr=stalled) as started,
        asyncio.timeout(DEADLINE_S),
    ):
        await ready(session, base_url)
        async with session.put(f"{base_url}/v1/streams/orders") as response:
            assert response.status == 201
        async with session.get(f"{base_url}/metrics") as response:
            assert "cute_stderr_lines_dropped_total 0" in await response.text()
        if status:
            resource.prlimit(started.pid, resource.RLIMIT_FSIZE, (1, 1))
            with pytest.raises(aiohttp.ClientError):
                await session.put(f"{base_url}/v1/streams/lost")
        else:
            started.terminate()
        assert await started.wait() == status


def open_files(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


async def test_node_that_cannot_accept_connections_logs_it_once(tmp_path, ports) -> None:
    base_url = f"http://127.0.0.1:{ports[0]}"
    async with process(tmp_path / "n1", ports) as founder:
        async with aiohttp.ClientSession() as session:
            await ready(session, base_url)
        founder.send_signal(signal.SIGTERM)
        await ended(founder)
    # A new node still notes its cluster's id when it is ready, and ends if it may open no file.
    async with process(tmp_path / "n1", ports) as started:
        async with aiohttp.ClientSession() as session:
            await ready(session, base_url)
        limit = open_files(started.pid) + 4
        _, hard = resource.prlimit(started.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(started.pid, resource.RLIMIT_NOFILE, (limit, hard))
        opened = [await asyncio.open_connection("127.0.0.1", ports[0]) for _ in range(12)]
        async with asyncio.timeout(DEADLINE_S):
            while open_files(started.pid) < limit:
                await asyncio.sleep(0.01)
        for _, writer in opened:
            writer.close()
        async with aiohttp.ClientSession() as session:
            await ready(session, base_url)
        started.send_signal(signal.SIGTERM)
        status, logged = await ended(started)
    assert status == 0
    errors = [line["event"] for line in logged if line["level"] == "error"]
    assert errors.count("cannot accept connections") == 1
    assert len(errors) < 50, "to close while asyncio wants to accept again costs some lines"


async def test_a_node_may_open_all_files_that_its_limit_allows(tmp_path, ports) -> None:
    def allow_few() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, 512))

    async with process(tmp_path / "n1", ports, preexec_fn=allow_few) as started:
        async with aiohttp.ClientSession() as session:
            await ready(session, f"http://127.0.0.1:{ports[0]}")
        assert resource.prlimit(started.pid, resource.RLIMIT_NOFILE) == (512, 512)
        started.send_signal(signal.SIGTERM)
        _, logged = await ended(started)
    warned = next(line for line in logged if line["event"] == "open file limit is too low")
    assert warned["allowed"] == 512
    assert warned["wanted"] > 512


async def test_a_deep_record_does_not_overflow_the_stack_of_a_thread(tmp_path, ports) -> None:
    # Threads get 2 MiB from glibc under `ulimit -s unlimited`.
    command = f"import threading; threading.stack_size(2 << 20); {COMMAND}"
    url = f"http://127.0.0.1:{ports[0]}"
    async with process(tmp_path / "n1", ports, command), AsyncClient(url) as log:
        async with aiohttp.ClientSession() as session:
            await ready(session, url)
        await log.create_stream("s")
        await log.produce("s", b'{"id": 7, "x": %b}' % (b"[" * 200_000 + b"]" * 200_000))
        await log.create_index("s", "id", "value:/id")
        assert [each.offset async for each in log.search("s", "id", eq=7)] == [0]


async def test_new_lone_node_listens_first_and_holds_early_requests(tmp_path, ports) -> None:
    async with (
        aiohttp.ClientSession() as session,
        process(tmp_path / "n1", ports, waits=True) as started,
    ):
        times = {}
        async with asyncio.timeout(DEADLINE_S):
            while "became leader" not in times:
                line = json.loads(await started.stderr.readline())
                times[line["event"]] = datetime.fromisoformat(line["time"])
                if line["event"] == "node started":
                    async with session.put(f"http://127.0.0.1:{ports[0]}/v1/streams/s") as response:
                        assert response.status == 201
    assert (times["became leader"] - times["recovered"]).total_seconds() > 1.9


async def test_new_lone_node_is_not_reported_as_down_while_it_listens(tmp_path, ports) -> None:
    async with (
        process(tmp_path / "n1", ports, waits=True) as started,
        AsyncClient(f"127.0.0.1:{ports[0]}") as log,
    ):
        async with asyncio.timeout(DEADLINE_S):
            while b"node started" not in await started.stderr.readline():
                pass
        assert (await log.cluster()).leader == "n1"
        started.terminate()
        assert b"not_founded" not in await started.stderr.read()
