"""The cost of many Python clients with TLS: while they are idle, and in a failover."""

from __future__ import annotations

import asyncio
import json
import secrets
import signal
import socket
import sys
import tempfile
from asyncio.subprocess import PIPE
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from itertools import product
from pathlib import Path
from time import monotonic
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from benchmarks.tools.processes import cpu_s, read_text
from benchmarks.tools.trial import Trial
from cute_logger import AsyncClient
from cute_logger.node.platforms import maximize_file_limit
from cute_logger.testing.cluster import ProcessCluster
from support.certificates import sign

IDLE_KINDS = ("worker", "consumer", "tail")
IDLE_COUNT = 200
HANDSHAKES = 500
KEYS = {
    "ECDSA P-256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "RSA-2048": lambda: rsa.generate_private_key(65537, 2048),
    "RSA-4096": lambda: rsa.generate_private_key(65537, 4096),
}
FAULTS = {"kill": signal.SIGKILL, "hang": signal.SIGSTOP}
APPENDS_PER_S = 10
PROMPT_S = 0.5
SETTLE_S = 5.0
TOKEN = secrets.token_urlsafe(32)


async def fleet(
    trial: Trial,
    only: str = "idle,keys,failover",
    clients: int = 500,
    writers: int = 10,
    limits: str = "0,0.25",
    faults: str = "kill",
    seconds: float = 40.0,
    rounds: int = 3,
) -> None:
    """Measure what Python clients cost three nodes with TLS and tokens.

    *Idle* clients wait on an empty stream, and are given the leader's address first, so that it
    serves their reads too. Their cost is the leader's CPU time over `seconds`, less that without
    them. A *key's* cost is a node's CPU time for a connection that ends after its handshake.

    In a *failover*, `writers` of the `clients` append 10 times a second in all, and the others are
    idle workers, consumers and tails in equal numbers. Each node has one of the CPU `limits`, in
    cores; 0 is none, and any other needs root. The leader suffers one of the `faults`, kill or
    hang, and stays away. Appends are *prompt* once none takes over 0.5 s for the rest of `seconds`.
    """
    maximize_file_limit()
    parts = only.split(",")
    for _ in range(rounds):
        if "idle" in parts:
            await _measure_idle(trial, min(clients, IDLE_COUNT), seconds)
        if "keys" in parts:
            await _measure_keys(trial)
        if "failover" in parts:
            counts = Counter(IDLE_KINDS[number % 3] for number in range(clients - writers))
            counts["writer"] = writers
            for cores, fault in product(map(float, limits.split(",")), faults.split(",")):
                row = f"{fault}, {clients} clients, " + (f"{cores} cores" if cores else "no limit")
                trial.note(row, await _measure_failover(trial, counts, cores, fault, seconds))


@asynccontextmanager
async def _cluster(trial: Trial, count: int = 3) -> AsyncIterator[ProcessCluster]:
    with tempfile.TemporaryDirectory(dir=trial.folder) as folder:
        running = ProcessCluster.running(Path(folder), count=count, tls=True, root_token=TOKEN)
        async with running as cluster:
            async with _client(cluster) as log:
                await log.create_stream("orders")
                await log.create_stream("quiet")
            yield cluster


def _client(cluster: ProcessCluster) -> AsyncClient:
    return AsyncClient(cluster.urls, ca=cluster.variables["CUTE_CA"], token=TOKEN, timeout=120)


@asynccontextmanager
async def _running(
    cluster: ProcessCluster, leader: str, counts: Mapping[str, int]
) -> AsyncIterator[dict[str, Any]]:
    """Run clients. Yield a dictionary that has their results after the block."""
    plan = {
        "urls": sorted(cluster.urls, key=lambda url: url != cluster.url(leader)),
        "ca": cluster.variables["CUTE_CA"],
        "token": TOKEN,
        "period_s": counts.get("writer", 0) / APPENDS_PER_S,
        "counts": counts,
    }
    command = [sys.executable, "-P", Path(__file__).with_name("fleet_clients.py"), json.dumps(plan)]
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    results: dict[str, Any] = {}
    try:
        assert await process.stdout.readline() == b"ready\n", "the clients did not start"
        await asyncio.sleep(SETTLE_S)
        yield results
        output, _ = await process.communicate(b"")
        results |= json.loads(output)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def _cores_used(cluster: ProcessCluster, node: str, seconds: float) -> float:
    pid = cluster.processes[node].pid
    before_s = cpu_s(pid)
    await asyncio.sleep(seconds)
    return (cpu_s(pid) - before_s) / seconds


def _connections(cluster: ProcessCluster, node: str) -> int:
    """Return the number of established connections to the node's port for clients."""
    rows = [line.split() for line in read_text("/proc/net/tcp").splitlines()]
    return sum(row[1].endswith(f":{cluster.http[node]:04X}") and row[3] == "01" for row in rows)


async def _measure_idle(trial: Trial, count: int, seconds: float) -> None:
    async with _cluster(trial) as cluster:
        leader = await cluster.leader()
        await asyncio.sleep(SETTLE_S)
        idle_cores = await _cores_used(cluster, leader, seconds / 4)
        trial.note("the leader without clients, millicores", 1000 * idle_cores)
        for kind in IDLE_KINDS:
            async with _running(cluster, leader, {kind: count}) as results:
                cores = await _cores_used(cluster, leader, seconds)
                connections = _connections(cluster, leader)
            trial.expect(not results["failures"], f"an idle {kind} failed")
            trial.expect(await cluster.leader() == leader, "the leader changed")
            figures = {
                "millicores": 1000 * (cores - idle_cores) / count,
                "connections": connections / count,
            }
            trial.note(f"an idle {kind}", figures)


async def _measure_keys(trial: Trial) -> None:
    async with _cluster(trial, count=1) as cluster:
        names = [x509.UniformResourceIdentifier("cute:node:n1"), x509.DNSName("n1")]
        certificates = Path(cluster.variables["CUTE_CA"]).parent
        original = x509.load_pem_x509_certificate((certificates / "n1.pem").read_bytes())
        names += original.extensions.get_extension_for_class(x509.SubjectAlternativeName).value

        def shake_hands() -> None:
            for _ in range(HANDSHAKES):
                connection = socket.create_connection(("127.0.0.1", cluster.http["n1"]))
                cluster.trust.wrap_socket(connection, server_hostname="n1").close()

        for name, new_key in KEYS.items():
            cluster.stop()
            sign(certificates, "n1", "n1", dict.fromkeys(names), new_key())
            cluster.start()
            await cluster.leader()
            await asyncio.sleep(SETTLE_S / 2)
            before_s = cpu_s(cluster.processes["n1"].pid)
            await asyncio.to_thread(shake_hands)
            used_s = cpu_s(cluster.processes["n1"].pid) - before_s
            trial.note(name, {"a connection, CPU ms": 1000 * used_s / HANDSHAKES})


def _limit_nodes(cluster: ProcessCluster, cores: float, stack: ExitStack) -> None:
    from support.cpu_groups import cpu_group  # an earlier build lacks what that imports

    for process in cluster.processes.values():
        group = stack.enter_context(cpu_group())
        (group.folder / "cgroup.procs").write_text(str(process.pid))
        group.limit(cores)


async def _measure_failover(
    trial: Trial, counts: Mapping[str, int], cores: float, fault: str, seconds: float
) -> dict[str, float]:
    with ExitStack() as groups:
        async with _cluster(trial) as cluster, _client(cluster) as log:
            leader = await cluster.leader()
            async with _running(cluster, leader, counts) as results:
                if cores:
                    _limit_nodes(cluster, cores, groups)
                used_cores = await _cores_used(cluster, leader, SETTLE_S)
                leader = await cluster.leader()
                for _ in range(3):  # finds the leader, and opens a framed connection
                    await log.produce("orders", b"before")
                cluster.signal(FAULTS[fault], leader)
                began = monotonic()
                await log.produce("orders", b"after")
                pause_s = monotonic() - began
                await asyncio.sleep(seconds - pause_s)
                ended = monotonic()
    appends = [(start, end or ended) for start, end in results["appends"]]
    slow_ends = [end for start, end in appends if end - start > PROMPT_S]
    prompt_s = max([began + pause_s, *slow_ends]) - began
    failures = Counter(results["failures"])
    if failures:
        trial.remark(f"Failures with a limit of {cores}: {dict(failures)}.")
    failed_appends = sum(count for name, count in failures.items() if name.startswith("writer"))
    trial.expect(not failed_appends, "appends failed")
    return {
        "the leader before, millicores": 1000 * used_cores,
        "first append after, s": pause_s,
        "prompt after, s": prompt_s,
        "failed calls": failures.total(),
    }
