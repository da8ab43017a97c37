"""Count the work that each process does for one small append, instead of timing it.

    python -m benchmarks.loads.counts PROTOCOL URL

runs the client process, for the protocol `frames`, `HTTP` or `Kafka`. It reads a number from each
input line, and appends that many records one by one.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager
from itertools import product
from pathlib import Path
from typing import Any, Final, TypeAlias

import aiohttp
import pytest
from aiokafka import AIOKafkaProducer

from benchmarks.tools.report import scratch
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.tracing import attach, detach

OURS: Final = ("cute_logger/", "pysyncobj/")
SEND: Final = "peers/links.py:Outbound.send"
TOKEN: Final = "a-root-token-for-counting"
NAMED: Final = 6
"""How many of the most frequent system calls the report lists."""
_VALUE: Final = b"x" * 1000

Append: TypeAlias = Callable[[], Awaitable[Any]]
Look: TypeAlias = Callable[
    [Path, Mapping[str, int], Callable[[], None], int], dict[str, dict[str, Any]]
]
"""A function that counts each process's work per append; it returns the counts by process name.

Its arguments are a scratch folder, the pids by name, a function that makes the appends, and the
number of appends that this makes.
"""


async def counts(trial: Trial, appends: int = 400, only: str = "frames,HTTP,Kafka") -> None:
    """Count Python calls, system calls, wake-ups and Raft messages per append of 1 KB.

    Counts vary less between machines and runs than times do, although other load still raises them.
    Messages are those to other nodes, heartbeats included. Needs strace.
    """
    if not shutil.which("strace"):
        raise SystemExit("there is no strace")
    # Python is asked in other processes than the kernel: to count calls takes time, and threads
    # that take longer wait for each other otherwise.
    looks = ((_look_at_python, str(Path(__file__).parent / "counted")), (_look_at_kernel, ""))
    for is_secure, door, (look, path) in product((False, True), only.split(","), looks):
        title = f"{door}, TLS and a token" if is_secure else door
        with scratch(trial.folder, door) as folder:
            async with _cluster(folder, path, is_secure=is_secure) as cluster:
                found = await _at_work(cluster, door, look, appends)
        for name, figures in found.items():
            by_name = Counter(figures.pop("by name", {})).most_common(NAMED)
            trial.note(f"{title}: {name}", figures)
            if told := ", ".join(f"{call} {times:.1f}" for call, times in by_name):
                trial.remark(f"{title}: {name}: {told}.")


@asynccontextmanager
async def _cluster(folder: Path, path: str, *, is_secure: bool) -> AsyncIterator[ProcessCluster]:
    """Run a cluster with `path` as PYTHONPATH, which processes started in the block inherit too."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COUNTED", str(folder))
        patch.setenv("PYTHONPATH", path)
        token = TOKEN if is_secure else None
        async with ProcessCluster.running(folder, tls=is_secure, root_token=token) as cluster:
            for name, value in cluster.variables.items():
                patch.setenv(name, value)
            yield cluster


async def _at_work(
    cluster: ProcessCluster, door: str, look: Look, appends: int
) -> dict[str, dict[str, Any]]:
    leader = await cluster.leader()
    client = _client_of(cluster.url(leader), door)
    first, second = (name for name in cluster.http if name != leader)
    nodes = {"leader": leader, "follower": first, "other follower": second}
    pids = {name: cluster.processes[node].pid for name, node in nodes.items()}
    try:
        await asyncio.to_thread(_append, client, 50)  # connections, caches
        return await asyncio.to_thread(
            look,
            cluster.folder,
            pids | {"client": client.pid},
            lambda: _append(client, appends),
            appends,
        )
    finally:
        client.communicate()


def _client_of(url: str, door: str) -> subprocess.Popen[bytes]:
    paths = (os.environ.get("PYTHONPATH", ""), str(Path(__file__).parents[2]))
    return subprocess.Popen(
        [sys.executable, "-m", "benchmarks.loads.counts", door, url],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))},
    )


def _append(client: subprocess.Popen[bytes], appends: int) -> None:
    assert client.stdin is not None
    assert client.stdout is not None
    client.stdin.write(b"%d\n" % appends)
    client.stdin.flush()
    assert client.stdout.readline() == b"done\n"


def _look_at_kernel(
    folder: Path, pids: Mapping[str, int], work: Callable[[], None], appends: int
) -> dict[str, dict[str, Any]]:
    slept = {name: _sleeps(pid) for name, pid in pids.items()}
    work()
    wake_ups = {name: (_sleeps(pid) - slept[name]) / appends for name, pid in pids.items()}
    logs = {name: folder / f"{pid}.strace" for name, pid in pids.items()}
    with ExitStack() as stack:
        for name, pid in pids.items():
            stack.callback(detach, attach(pid, logs[name], "--summary-only"))
        work()
    made = {name: _summary(logs[name], appends) for name in pids}
    return {
        name: {"system calls": sum(each.values()), "wake-ups": wake_ups[name], "by name": each}
        for name, each in made.items()
    }


def _look_at_python(
    folder: Path, pids: Mapping[str, int], work: Callable[[], None], appends: int
) -> dict[str, dict[str, Any]]:
    for pid in pids.values():
        _calls(folder, pid)
    work()
    called = {name: _calls(folder, pid) for name, pid in pids.items()}

    def total(calls: Mapping[str, int], *parts: str) -> float:
        return sum(n for name, n in calls.items() if any(part in name for part in parts)) / appends

    return {
        name: {"Python calls": total(calls, *OURS), "messages": total(calls, SEND)}
        for name, calls in called.items()
    }


def _calls(folder: Path, pid: int) -> dict[str, int]:
    """Return a process's Python call counts by function, and reset them."""
    path = folder / f"{pid}.json"
    os.kill(pid, signal.SIGUSR2)
    deadline = time.monotonic() + 30
    while not path.exists():
        assert time.monotonic() < deadline
        time.sleep(0.005)
    called: dict[str, int] = json.loads(path.read_text())
    path.unlink()
    return called


def _sleeps(pid: int) -> int:
    threads = Path(f"/proc/{pid}/task").glob("*/status")
    lines = (line for thread in threads for line in thread.read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("voluntary_ctxt"))


def _summary(log: Path, appends: int) -> dict[str, float]:
    """Return the system calls per append, by name, from the output of `strace --summary-only`."""
    rows = [line.split() for line in log.read_text().splitlines()[2:-2]]
    return {row[-1]: int(row[3]) / appends for row in rows}


async def _client(door: str, url: str) -> None:
    lines = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    ca, token = os.environ.get("CUTE_CA"), os.environ.get("CUTE_TOKEN")
    trust = ssl.create_default_context(cafile=ca) if ca else None
    async with AsyncClient([url], ca=ca) as log:
        await log.create_stream(door)
        async with _DOORS[door](log, url, trust, token) as append:
            while line := await lines.readline():
                for _ in range(int(line)):
                    await append()
                sys.stdout.write("done\n")
                sys.stdout.flush()


@asynccontextmanager
async def _by_frames(log: AsyncClient, *_: Any) -> AsyncIterator[Append]:
    yield lambda: log.produce("frames", _VALUE)


@asynccontextmanager
async def _by_http(
    _: AsyncClient, url: str, trust: ssl.SSLContext | None, token: str | None
) -> AsyncIterator[Append]:
    headers = {"Content-Type": "application/json"}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    body = json.dumps({"records": [{"value": _VALUE.decode()}]})
    async with aiohttp.ClientSession(headers=headers) as session:

        async def append() -> None:
            path = f"{url}/v1/streams/HTTP/records"
            async with session.post(path, data=body, ssl=trust or False) as answer:
                assert answer.status in (200, 201), await answer.text()
                await answer.read()

        yield append


@asynccontextmanager
async def _by_kafka(
    _: AsyncClient, url: str, trust: ssl.SSLContext | None, token: str | None
) -> AsyncIterator[Append]:
    secured = {
        "security_protocol": "SASL_SSL",
        "ssl_context": trust,
        "sasl_mechanism": "PLAIN",
        "sasl_plain_username": "anybody",
        "sasl_plain_password": token,
    }
    address = url.partition("//")[2]
    async with AIOKafkaProducer(
        bootstrap_servers=address, acks="all", **(secured if token else {})
    ) as producer:
        yield lambda: producer.send_and_wait("Kafka", _VALUE)


_DOORS = {"frames": _by_frames, "HTTP": _by_http, "Kafka": _by_kafka}


if __name__ == "__main__":
    asyncio.run(_client(*sys.argv[1:]))
