"""A legitimate client's latency during floods from hostile clients."""

from __future__ import annotations

import asyncio
import time
from itertools import cycle

from benchmarks.tools.calls import latencies
from benchmarks.tools.processes import MIB
from benchmarks.tools.trial import Trial
from cute_logger.testing.cluster import ProcessCluster
from support.floods import FLOODS, RAFT_FLOODS, RAFT_TLS_FLOODS, flooded, prepare
from support.processes import http

KINDS = [*FLOODS, *RAFT_FLOODS, *RAFT_TLS_FLOODS]


async def floods(trial: Trial, seconds: float = 10.0, only: str = "") -> None:
    """Measure a legitimate client's appends while the leader is flooded, one flood at a time.

    Floods target the client port and the Raft port. Each append uses a new connection, alternately
    to the leader and to a follower. Memory is the leader's growth during the flood. Targets: p99
    below 200 ms, and at most 64 MiB of growth.
    """
    kinds = only.split(",") if only else KINDS
    if unknown := {*kinds} - {*KINDS}:
        raise SystemExit(f"{', '.join(unknown)}: the floods are {', '.join(KINDS)}")
    for speaks_tls in (False, True):
        if chosen := [kind for kind in kinds if (kind in RAFT_TLS_FLOODS) == speaks_tls]:
            folder = trial.folder / ("tls" if speaks_tls else "plain")
            async with ProcessCluster.running(folder, "--insecure", tls=speaks_tls) as cluster:
                await prepare(cluster.url(await cluster.leader()), cluster.trust)
                for kind in chosen:
                    await _measure(trial, cluster, kind, seconds)
                    await asyncio.sleep(1)


async def _measure(trial: Trial, cluster: ProcessCluster, kind: str, seconds: float) -> None:
    leader = await cluster.leader()
    held, waited, failed = [cluster.rss_bytes(leader)], [], []
    targets = cycle([leader, next(name for name in cluster.http if name != leader)])
    with flooded(kind, "127.0.0.1", (cluster.http if kind in FLOODS else cluster.raft)[leader]):
        end = time.monotonic() + seconds
        while (began := time.monotonic()) < end:
            url = f"{cluster.url(next(targets))}/v1/streams/honest/records"
            try:
                records = {"records": [{"value": "v"}]}
                status, answer, _ = await http("POST", url, json=records, ssl=cluster.trust)
            except OSError as error:
                status, answer = 0, {"code": repr(error)}
            if status == 200:
                waited.append(time.monotonic() - began)
            else:
                failed.append(answer["code"])
            held.append(cluster.rss_bytes(leader))
            await asyncio.sleep(0.01)
    more_mib = (max(held) - held[0]) / MIB
    trial.note(kind, latencies(waited) | {"failed": len(failed), "MiB more": more_mib})
    trial.expect(not failed, f"{kind}: appends got {', '.join({*failed})}")
    trial.expect(await cluster.leader() == leader, f"{kind}: another node leads")
