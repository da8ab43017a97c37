"""The membership changes of `cute cluster failback`. Each is skipped if it is already done."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from time import monotonic
from typing import Final

import click

from cute_logger.node.addresses import Address

from ....client.api.cluster import ClusterCalls
from ....client.errors import OutcomeUnknown
from ....client.models.cluster import ClusterInfo

POLL_S: Final = 0.2
NARROW_LINK_HINT: Final = (
    "If the link between the sites is narrow, fail back to one node first: see"
    " docs/runbooks/site-lost.md#failback-over-a-narrow-link"
)


async def fail_back(
    client: ClusterCalls, nodes: Mapping[str, Address], timeout_s: float
) -> ClusterInfo:
    """Make `nodes` the only voters, and return the resulting cluster status.

    No node is promoted before all have caught up: from the first promotion to the last demotion,
    appends wait for both sites.
    """
    info = await _fetch_leader_status(client, timeout_s)
    members = {node.id: node for node in info.nodes}
    if not info.replaces and {each.id for each in info.nodes if each.role == "voter"} == {*nodes}:
        raise click.ClickException(
            f"these nodes already are the voters of cluster {info.cluster_id}, which has replaced "
            "no other. If they were reinstalled, they have bootstrapped an empty cluster: see "
            "docs/runbooks/two-clusters.md"
        )
    successor = next((n for n in nodes if n not in members or not members[n].drained), None)
    if successor is None:
        raise click.ClickException("all these nodes are drained: undrain one first")
    for node, (host, port) in nodes.items():
        if node not in members or members[node].raft != f"{host}:{port}":
            role = None if node in members else "learner"
            await client.add_member(node, _address_text(host, port), role, timeout=timeout_s)
    click.echo(f"waiting for {', '.join(nodes)} to catch up", err=True)
    await _wait_caught_up(client, nodes, timeout_s)
    for node, (host, port) in nodes.items():
        try:
            await client.add_member(node, _address_text(host, port), "voter", timeout=timeout_s)
        except OutcomeUnknown as timeout:
            detail = f"{timeout.detail}. {NARROW_LINK_HINT}"
            raise OutcomeUnknown(detail, facts=timeout.facts) from timeout
    info = await _fetch_leader_status(client, timeout_s)
    if info.leader not in nodes:
        await client.transfer_leadership(successor, timeout=timeout_s)
    for other in info.nodes:
        if other.role == "voter" and other.id not in nodes and other.raft is not None:
            host, _, number = other.raft.rpartition(":")
            await client.add_member(
                other.id, _address_text(host, number), "learner", timeout=timeout_s
            )
    return await _fetch_leader_status(client, timeout_s)


def _address_text(host: str, port: int | str) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def _fetch_leader_status(client: ClusterCalls, timeout_s: float) -> ClusterInfo:
    """Wait until a leader is known, and return the cluster status, from the leader itself if the
    client can reach it.
    """
    until = monotonic() + timeout_s
    while True:
        info = await client.cluster()
        if info.leader not in (None, info.node):
            info = await client.cluster()
        if info.leader is not None:
            return info
        if monotonic() > until:
            raise click.ClickException(f"{info.node} has no leader; see `cute doctor`")
        await asyncio.sleep(POLL_S)


async def _wait_caught_up(client: ClusterCalls, nodes: Collection[str], timeout_s: float) -> None:
    """Wait until all `nodes` have replicated the log up to the current commit index.

    `timeout_s` limits how long a node may be disconnected, not how long it takes to catch up.
    """
    info = await _fetch_leader_status(client, timeout_s)
    wanted, heard_at = info.commit_index, dict.fromkeys(nodes, monotonic())
    while True:
        waiting = set(nodes)
        for node in info.nodes:
            if node.id in nodes and node.connected:
                heard_at[node.id] = monotonic()
                # Only the leader knows the progress. Without it, each promotion waits by itself.
                if node.match_index is None or node.match_index >= wanted:
                    waiting.remove(node.id)
        if not waiting:
            return
        if silent := sorted(node for node in waiting if monotonic() > heard_at[node] + timeout_s):
            raise click.ClickException(
                f"timed out: no connection to {', '.join(silent)}, so no node was promoted. Start "
                "each after `cute recover rejoin`, or with an empty folder and `join = true`; then "
                "run this command again"
            )
        await asyncio.sleep(POLL_S)
        info = await _fetch_leader_status(client, timeout_s)
