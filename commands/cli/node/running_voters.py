"""The check that `cute recover force` does not replace a cluster that still works."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Collection, Mapping

import click

from cute_logger.node.addresses import Address

from ....replication.streams.inspection.survey import Survey
from ....replication.transport.probe import ProbeResult, probe
from ..health.views import fetch_views
from ..shared.connect import server_urls


async def refuse_if_running(old: Survey, new: Mapping[str, Address], server: str | None) -> None:
    """Raise click.ClickException if a majority of the old voters has a leader, or may have one.

    If the `new` cluster shares no address with the old one, it cannot fence the old nodes, so only
    a warning is printed.
    """
    cluster_id, voters = old.cluster_id or "", {node: old.members[node] for node in old.voters}
    probes = (probe(node, address, cluster_id) for node, address in voters.items())
    states = dict(zip(voters, await asyncio.gather(*probes), strict=True))
    if ProbeResult.UNKNOWN in states.values():
        states |= await _query_over_http(cluster_id, voters, server)
    led = [node for node, state in states.items() if state is ProbeResult.HAS_LEADER]
    unknown = [node for node, state in states.items() if state is ProbeResult.UNKNOWN]
    if 2 * len(led + unknown) > len(voters):
        reason = f"cluster {cluster_id} is running: its voters {', '.join(led)} have a leader"
        if 2 * len(led) <= len(voters):
            reason = (
                f"cluster {cluster_id} may be running: its voters {', '.join(led + unknown)} "
                "accept connections, and --server does not show that they have no leader"
            )
        if _addresses_overlap(old.members.values(), new.values()):
            raise click.ClickException(
                f"{reason}. A forced recovery would stop it, and lose its newest records. Nothing "
                "was changed. To practice, pass --rehearsal and use a copy of the folder. To "
                "replace the cluster, stop its voters or pass --even-if-running"
            )
        click.echo(
            f"warning: {reason}. Both clusters will accept appends, and the old one is fenced if "
            "the new one ever runs at a member's address",
            err=True,
        )
    elif running := [node for node, state in states.items() if state is not ProbeResult.ABSENT]:
        click.echo(f"warning: old voters are still running: {', '.join(running)}", err=True)


def _addresses_overlap(old: Collection[Address], new: Collection[Address]) -> bool:
    """Return whether `old` and `new` share an address after resolving host names. Blocks on DNS."""

    def names_of(host: str) -> set[object]:
        try:
            return {host, *(found[4][0] for found in socket.getaddrinfo(host, None))}
        except OSError, ValueError:
            return {host}

    return any(
        port == new_port and (host == new_host or names_of(host) & names_of(new_host))
        for host, port in old
        for new_host, new_port in new
    )


async def _query_over_http(
    cluster_id: str, voters: Mapping[str, Address], server: str | None
) -> dict[str, ProbeResult]:
    """Query the `--server` URLs over HTTP, and return the state of each old voter that responds."""
    addresses = {(node, f"{host}:{port}") for node, (host, port) in voters.items()}
    states = {}
    for view in (await fetch_views(server_urls(server))).values():
        # The id alone proves nothing: unrelated clusters also have a node n1.
        if any(each.id == view.node and (each.id, each.raft) in addresses for each in view.nodes):
            if view.cluster_id not in (None, cluster_id) or view.fenced_by is not None:
                states[view.node] = ProbeResult.ABSENT
            else:
                states[view.node] = (
                    ProbeResult.HAS_LEADER if view.leader else ProbeResult.LEADERLESS
                )
    return states
