"""`cute up`: a local cluster of real node processes."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shlex
import signal
import socket
from collections.abc import Callable, Sequence
from math import inf
from time import monotonic

import click

from ...local_cluster import (
    HOST,
    POLL_S,
    NodeLayout,
    NodeProcess,
    PortError,
    Readiness,
    check_ports,
    last_line,
    node_arguments,
    readiness_of,
    start_node,
)
from ...platforms.machine import claim_port
from ..shared.connect import async_command
from ..shared.option_types import LocalPath
from ..shared.output import print_json

NODES_MAX = 15
PORT_MAX = 65_535
HTTP_PORT, RAFT_PORT = 8100, 9100
BLOCK = 20
"""Distance between the port ranges that are tried if the default ports are in use."""
BLOCKS_MAX = 40
STUCK_S = 5.0
"""Time after which stuck nodes are reported while the others are serving, or after which `cute up`
gives up on a cluster that cannot start.
"""
LEADERLESS_S = 20.0
"""Time without a leader after which `cute up` reports what the nodes wait for."""


@click.command(epilog="Example: cute up --nodes 3 --data ./cute-data")
@click.option(
    "--nodes",
    "node_count",
    type=click.IntRange(1, NODES_MAX),
    default=3,
    show_default=True,
    help="Number of nodes.",
)
@click.option(
    "--data",
    type=LocalPath(file_okay=False),
    default="./cute-data",
    show_default=True,
    help="Parent folder for each node's data and log.",
)
@click.option(
    "--http-port",
    type=click.IntRange(1, PORT_MAX - NODES_MAX),
    help=f"Node i, from 1, serves HTTP on this port + i.  [default: {HTTP_PORT}, or a free one]",
)
@click.option(
    "--raft-port",
    type=click.IntRange(1, PORT_MAX - NODES_MAX),
    help=f"Node i, from 1, serves Raft on this port + i.  [default: {RAFT_PORT}, or a free one]",
)
@click.option("as_json", "--json", is_flag=True, help="Print the JSON line only.")
@async_command
async def up(
    node_count: int, data: str, http_port: int | None, raft_port: int | None, as_json: bool
) -> int:
    """Run a local cluster until interrupted. Running it again on the same data resumes the cluster.

    Prints the URLs and, once all nodes are ready, one JSON line with "ready": true, then the
    bootstrap servers for Kafka clients. If some nodes cannot become ready while the others are
    serving, prints the reasons in a line with "ready": false. If nodes exit so that the cluster
    cannot start, prints such a line too, and exits with 1. If no leader is elected, names the
    reasons on stderr, and keeps waiting.
    """
    if os.environ.get("CUTE_TLS_CERT"):
        raise click.UsageError("CUTE_TLS_CERT is set, but `cute up` does not support TLS")
    places, claim = _find_layouts(node_count, data, http_port, raft_port)
    stopping = asyncio.Event()
    nodes: list[NodeProcess] = []
    _install_signal_handlers(stopping, nodes)
    try:
        for place in places:
            node = await start_node(place, places)
            nodes.append(node)
        if not as_json:
            for place in places:
                print(f"{place.id} {place.http}", flush=True)
        return await _supervise(nodes, stopping, as_json=as_json)
    finally:
        for node in nodes:
            node.signal(signal.SIGTERM)
        await asyncio.gather(*(node.process.wait() for node in nodes))
        claim.close()


def _find_layouts(
    node_count: int, data: str, http_port: int | None, raft_port: int | None
) -> tuple[list[NodeLayout], socket.socket]:
    """Return the nodes' ports and folders; by default, the first free block of ports.

    The socket reserves the ports against another `cute up` until it is closed. Raises
    click.ClickException that names a port in use.
    """
    if http_port is not None or raft_port is not None:
        places = _layouts(node_count, data, http_port or HTTP_PORT, raft_port or RAFT_PORT)
        return places, _reserve_ports(places)
    for shift in range(0, BLOCK * BLOCKS_MAX, BLOCK):
        places = _layouts(node_count, data, HTTP_PORT + shift, RAFT_PORT + shift)
        with contextlib.suppress(click.ClickException):
            return places, _reserve_ports(places)
    raise click.ClickException("no free ports; choose some with --http-port and --raft-port")


def _reserve_ports(places: Sequence[NodeLayout]) -> socket.socket:
    """Check that the ports are free, and reserve them against another `cute up`."""
    port = places[0].http_port
    try:
        claim = claim_port(HOST, port)
    except OSError as error:
        is_claimed = error.errno == errno.EADDRINUSE
        reason = (
            "is claimed by another cute up" if is_claimed else f"cannot be used: {error.strerror}"
        )
        raise click.ClickException(
            f"port {port} {reason}; choose another with --http-port, or omit it to use free ports"
        ) from error
    try:
        check_ports(places)
    except PortError as error:
        claim.close()
        raise click.ClickException(str(error)) from error
    return claim


def _layouts(node_count: int, data: str, http_port: int, raft_port: int) -> list[NodeLayout]:
    folder = os.path.abspath(data)
    return [
        NodeLayout(f"n{i}", http_port + i, raft_port + i, os.path.join(folder, f"n{i}"))
        for i in range(1, node_count + 1)
    ]


def _install_signal_handlers(stopping: asyncio.Event, nodes: Sequence[NodeProcess]) -> None:
    """Stop the nodes gracefully on the first signal, and kill them on the second.

    Closing the terminal sends SIGHUP; under `nohup` the nodes keep running.
    """

    def stop() -> None:
        number = signal.SIGKILL if stopping.is_set() else signal.SIGTERM
        stopping.set()
        for node in nodes:
            node.signal(number)

    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # by nohup
            loop.add_signal_handler(number, stop)


async def _supervise(
    nodes: Sequence[NodeProcess], stopping: asyncio.Event, *, as_json: bool
) -> int:
    """Report readiness and node exits; return the exit code once all nodes have exited.

    The code is 0 if all nodes exited cleanly after a stop request.
    """
    places = [node.place for node in nodes]

    def stop() -> None:
        stopping.set()
        for node in nodes:
            node.signal(signal.SIGTERM)

    ready = asyncio.create_task(_print_ready(nodes, stop, as_json=as_json))
    try:
        ends = [asyncio.create_task(_report_exit(node, places, stopping)) for node in nodes]
        are_well = await asyncio.gather(*ends)
    finally:
        ready.cancel()
        await asyncio.gather(ready, return_exceptions=True)
    return 0 if stopping.is_set() and all(are_well) else 1


async def _report_exit(
    node: NodeProcess, places: Sequence[NodeLayout], stopping: asyncio.Event
) -> bool:
    """Wait for the node to exit; return whether it stopped cleanly, and report it if not."""
    told = await node.wait_for_exit()
    if stopping.is_set() and node.process.returncode == 0:
        return True
    click.echo(f"cute: {told}; see {node.place.log_path}", err=True)
    if node.process.returncode in (1, 2):  # it could not start
        reason = last_line(node.place)
        click.echo(f"  last log line: {reason}", err=True)
        if "is locked" in reason:
            click.echo("  a cluster is running on this data: use it, or change --data", err=True)
    elif not stopping.is_set():
        command = shlex.join(["cute", *node_arguments(node.place, places)])
        click.echo(f"  to restart it: {command}", err=True)
    return False


async def _print_ready(
    nodes: Sequence[NodeProcess], stop: Callable[[], None], *, as_json: bool
) -> None:
    """Print the JSON line once all nodes are ready; earlier, with reasons, if some are stuck.

    Stops the remaining nodes if they cannot elect a leader without those that have exited.
    """
    served_since: float | None = None
    hopeful_at = monotonic()
    advice = _advice_on_absent_nodes(nodes)
    explain_at = monotonic() + (STUCK_S if advice else LEADERLESS_S)
    while True:
        found = await readiness_of(nodes)
        if found.leader is not None and not found.waiting:
            _print_state(nodes, found)
            if not as_json:
                addresses = ",".join(node.place.http.removeprefix("http://") for node in nodes)
                print(f"Kafka's clients: bootstrap.servers={addresses}", flush=True)
            return
        now = monotonic()
        if found.leader is None and now >= explain_at:
            _explain_wait(found, advice)
            explain_at = inf
        alive = sum(node.is_alive for node in nodes)
        is_blocked = alive < len(nodes) and (found.is_stuck or 2 * alive <= len(nodes))
        if found.leader is not None or not is_blocked:
            hopeful_at = now
        elif now - hopeful_at > STUCK_S:
            _print_state(nodes, found)
            click.echo("cute: the cluster cannot start without the nodes that exited", err=True)
            stop()
            return
        if found.leader is None or not found.is_stuck:
            served_since = None
        elif served_since is None:
            served_since = now
        elif now - served_since > STUCK_S:
            _print_state(nodes, found)
            served_since = inf
        await asyncio.sleep(POLL_S)


def _advice_on_absent_nodes(nodes: Sequence[NodeProcess]) -> str | None:
    """Return advice if the data folder has more nodes than were started."""
    data = os.path.dirname(nodes[0].place.folder)
    numbers = range(len(nodes) + 1, NODES_MAX + 1)
    absent = [number for number in numbers if os.path.isdir(os.path.join(data, f"n{number}"))]
    if not absent:
        return None
    return (
        f"{data} has nodes up to n{absent[-1]}, and a majority must run:"
        f" use --nodes {absent[-1]}, or another --data for a new cluster"
    )


def _explain_wait(found: Readiness, advice: str | None) -> None:
    """Report why there is no leader. Scripts take a JSON line on stdout for the outcome."""
    click.echo("cute: the cluster has no leader yet; still waiting", err=True)
    for node_id, reason in found.waiting.items():
        click.echo(f"  {node_id}: {reason}", err=True)
    if advice:
        click.echo(f"  {advice}", err=True)


def _print_state(nodes: Sequence[NodeProcess], found: Readiness) -> None:
    waiting = {"waiting": found.waiting} if found.waiting else {}
    print_json(
        {
            "ready": not found.waiting,
            "leader": found.leader,
            **waiting,
            "nodes": [
                {
                    "id": node.place.id,
                    "http": node.place.http,
                    "raft": node.place.raft,
                    "pid": node.process.pid,
                    "data": node.place.data,
                }
                for node in nodes
            ],
        }
    )
