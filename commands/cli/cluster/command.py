"""`cute cluster`: members, leader and progress; leadership."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from dataclasses import asdict
from typing import Final, NoReturn

import click

from cute_logger.node.setting_values import parse_cluster

from ....client.api.base import Calls
from ....client.api.cluster import ClusterCalls, ProbeCalls
from ....client.errors import ClusterUnreachable, CuteError, NoLeader, OutcomeUnknown, Unavailable
from ....client.models.cluster import ClusterInfo, NodeInfo
from ....common.health import catch_up, held_level
from ....common.health.availability import bootstrap_notes
from ....common.health.status import MEMORY_LIMIT, is_awaiting_voters, member_of
from ...health.diagnosis import other_cluster_findings
from ...health.quorum import Verdict, check_can_stop
from ...health.restarts import find_restart_warning
from ...health.survey import Survey, query_members
from ..health.views import fetch_views, single_cluster_client
from ..shared.changes import print_note
from ..shared.connect import (
    async_command,
    json_option,
    responding_client,
    server_option,
    server_urls,
)
from ..shared.option_types import seconds_type
from ..shared.output import (
    Size,
    Span,
    escape_controls,
    human_readable,
    print_json,
    print_result,
    print_table,
)
from .failback import fail_back

RESPONSE_S: Final = 1.0
"""Longest wait of `status` for a node that the queried node cannot reach."""
FAULT_PERIOD_S = 2.0
"""Interval at which `add` looks for the cause of a missing connection."""
FIRST_REPORT_S: Final = 3.0
"""Longest wait of `add`, at a terminal, for a new learner to report its memory limit."""
LATE_MS: Final = 1_000
"""Replication lag from which `cute cluster status` shows a voter's lag; a learner's is always
shown.
"""
COLUMNS: Final = (
    "ID",
    "STATE",
    "ROLE",
    "HTTP",
    "RAFT",
    "BEHIND",
    "HEARD",
    "CLOCK",
    "DISK FREE",
    "RUNS FOR",
    "VERSION",
)
FINE, ATTENTION, DOWN = 0, 1, 2
"""Exit codes of commands that check a cluster's health."""


@click.group(epilog="Example: cute cluster status")
def cluster() -> None:
    """Show the cluster's status; manage its members and leadership.

    Commands that change members or leadership refuse if the addresses lead to two clusters.
    """


@cluster.command(epilog="Example: cute cluster status --json")
@server_option
@json_option
@async_command
async def status(server: str | None, as_json: bool) -> None:
    """Show all nodes, as seen by the node that is queried.

    If the addresses lead to two clusters, prints a warning and shows the one that replaced the
    other.
    """
    async with responding_client(ClusterCalls, server) as client:
        info = await client.cluster()
    heard = {node.http for node in info.nodes if node.connected}
    rest = [url for url in server_urls(server) if url not in heard]
    survey = Survey(await fetch_views(rest, RESPONSE_S) | {"": info}, {})
    best = survey.best_view()
    if info.cluster_id in best.replaces or (info.fenced_by and not best.fenced_by):
        info = best
    warnings = [finding.reason for finding in other_cluster_findings(survey, info)]
    others = await query_members(_members_of_other_releases(info), info, server_urls(server))
    info = held_level.with_own_settings(info, others)
    if as_json:
        print_json(asdict(info))
        for warning in warnings:
            click.echo(warning, err=True)
    else:
        _print_status(info, warnings)


def _members_of_other_releases(info: ClusterInfo) -> set[str]:
    """Return the connected members whose settings the responding node may not understand."""
    me = member_of(info, info.node)
    return {node.id for node in info.nodes if me and node.connected and node.version != me.version}


@cluster.command(
    epilog="Example: cute cluster bootstrap --without n3 --server http://127.0.0.1:8101"
)
@click.option(
    "--without", metavar="ID", multiple=True, required=True, help="A lost node; repeatable."
)
@server_option
@json_option
@async_command
async def bootstrap(without: tuple[str, ...], server: str | None, as_json: bool) -> None:
    """Bootstrap a new cluster without a listed node that is lost.

    Nodes with empty disks bootstrap automatically, but only when all listed nodes are present,
    because a missing node may hold the data of an existing cluster. Make sure that it has no data,
    or is lost for good. Send this command to one of the waiting nodes. If the lost node returns
    with an empty disk, it joins the cluster. Until it does, or until you remove it, it counts as a
    member that is down.

    `cute cluster found` is an alias.
    """
    async with responding_client(ClusterCalls, server) as client:
        leader = await client.bootstrap_cluster(list(without))
    print_result({"leader": leader}, f"cluster bootstrapped, leader is {leader}", as_json=as_json)
    for node in without:
        print(
            f"{node} counts as a member that is down until it joins, or you run"
            f" `cute cluster remove {node}`",
            file=sys.stderr,
        )


@cluster.command(epilog="Example: cute cluster transfer n2")
@click.argument("node", required=False)
@server_option
@json_option
@async_command
async def transfer(node: str | None, server: str | None, as_json: bool) -> None:
    """Transfer leadership to NODE, or to the best follower.

    Warns if that node is so slow that it will hand leadership back.
    """
    async with single_cluster_client(server) as client:
        leader = await client.transfer_leadership(node)
        with suppress(CuteError):  # the transfer has succeeded
            for member in (await client.cluster(timeout=RESPONSE_S)).nodes:
                if member.id == (node or leader) and member.handover_reason:
                    click.echo(
                        f"cute: {member.id} will hand leadership back: {member.handover_reason}."
                        " To let a slow node lead, set `keep_slow_leader` on it",
                        err=True,
                    )
    print_result({"leader": leader}, f"{leader} leads", as_json=as_json)


@cluster.command(epilog="Example: cute cluster add n4 127.0.0.1:9104")
@click.argument("node")
@click.argument("raft", metavar="HOST:PORT")
@click.option(
    "--role",
    type=click.Choice(["voter", "learner"], case_sensitive=False),
    help="A learner replicates all data but never votes. Default: voter for a new member, else its"
    " current role.",
)
@click.option(
    "--timeout",
    metavar="SECONDS",
    type=seconds_type(0.1),
    default=60.0,
    help="How long to wait for the node to catch up.",
)
@server_option
@json_option
@async_command
async def add(
    node: str, raft: str, role: str | None, timeout: float, server: str | None, as_json: bool
) -> None:
    """Add NODE, whose Raft address is HOST:PORT; or move, promote or demote it.

    Start the node first, with --join. A voter counts towards the majority once it has caught up.
    A node stays a learner if it has so little memory that its vote would cause refusals.
    To grow a cluster of one, first restart its node with --join too.
    """
    async with single_cluster_client(server) as client:
        reporting = asyncio.create_task(_print_connection_faults(client, node))
        try:
            member = await client.add_member(node, raft, role, timeout=timeout)
        except NoLeader, OutcomeUnknown:  # the latter if the last attempt was cut short
            click.echo(
                f"cute: if there is no leader because {node} has moved, restart the other nodes"
                f" with {node}={raft} in their `cluster` setting, then repeat this command",
                err=True,
            )
            raise
        finally:
            reporting.cancel()
        with suppress(CuteError):  # the change has succeeded
            await _print_notes_after_add(client, node)
    print_result(asdict(member), f"{member.id} is a {member.role}", as_json=as_json)


async def _print_connection_faults(client: ClusterCalls, node: str) -> NoReturn:
    """Say why the leader has no connection to `node`, whenever the kind of fault changes."""
    printed_kind = None
    while True:
        await asyncio.sleep(FAULT_PERIOD_S)
        with suppress(CuteError):  # the change reports its own failure
            member = member_of(await client.cluster(), node)
            fault = None if member is None or member.connected else member.connection_fault
            if fault is not None and fault.kind != printed_kind:
                printed_kind = fault.kind
                click.echo(f"waiting for {node}: {escape_controls(fault.detail)}", err=True)


async def _print_notes_after_add(client: ClusterCalls, node: str) -> None:
    info = await client.cluster()
    if sys.stdout.isatty():  # scripts do not wait
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_REPORT_S):
                while (member := member_of(info, node)) is None or member.uptime_ms is None:
                    await asyncio.sleep(0.1)
                    info = await client.cluster()
    for note in bootstrap_notes(info):
        click.echo(f"note: {note.reason}", err=True)
    for limit in info.limits:
        if limit.name == MEMORY_LIMIT:
            click.echo(f"warning: {limit.detail}", err=True)


@cluster.command(
    epilog="Example: cute cluster failback n1=10.0.0.1:9101,n2=10.0.0.2:9101,n3=10.0.0.3:9101"
)
@click.argument("nodes", metavar="ID=HOST:PORT,…")
@click.option(
    "--timeout",
    metavar="SECONDS",
    type=seconds_type(0.1),
    default=60.0,
    help="How long to wait for a node that does not respond, and for each change. Catching up may"
    " take longer.",
)
@server_option
@json_option
@async_command
async def failback(nodes: str, timeout: float, server: str | None, as_json: bool) -> None:
    """Make these nodes the only voters, as after a failover to a second site.

    Adds them as learners, waits until all have caught up, promotes them, transfers leadership, and
    turns the other voters into learners. Start the nodes first, after `cute recover rejoin` or with
    --join. If the command is interrupted, run it again.
    """
    try:
        addresses = parse_cluster(nodes)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    async with single_cluster_client(server) as client:
        info = await fail_back(client, addresses, timeout)
    voters = [node.id for node in info.nodes if node.role == "voter"]
    learners = [node.id for node in info.nodes if node.role != "voter"]
    text = f"{info.leader} leads; voters: {', '.join(voters)}"
    text += f"; learners: {', '.join(learners)}" if learners else ""
    result = {"leader": info.leader, "voters": voters, "learners": learners}
    print_result(result, text, as_json=as_json)


@cluster.command(epilog="Example: cute cluster remove n2")
@click.argument("node")
@server_option
@json_option
@async_command
async def remove(node: str, server: str | None, as_json: bool) -> None:
    """Remove NODE from the cluster; it can then be stopped.

    If NODE is a voter that `cute recover force` has left out, the cluster stops dialing it.
    """
    async with single_cluster_client(server) as client:
        await client.remove_member(node)
    print_result({"id": node}, f"{node} is removed", as_json=as_json)


@cluster.command(epilog="Example: cute cluster can-stop n2 && systemctl restart cute")
@click.argument("node")
@server_option
@json_option
@async_command
async def can_stop(node: str, server: str | None, as_json: bool) -> int:
    """Check whether NODE can be stopped now without interrupting appends.

    Enough other voters must have disk space, and store a test write within 3 seconds. Whichever
    of them would lead must reach a majority. With --json, `is_member` is false if the cluster has
    no such node, and null without a leader.

    A warning on stderr says if NODE could not start again with its certificate files. It changes
    neither the answer nor the exit status.

    Exit status: 0 if it can, 1 if not, 2 if there is no leader (appends have already stopped).
    """
    try:
        async with responding_client(ProbeCalls, server) as client:
            answer = await check_can_stop(client, node, server_urls(server))
            if answer.can_stop:
                await _warn_of_restart(client, node, server)
    except (Unavailable, ClusterUnreachable) as error:
        answer, code = Verdict(False, str(error), is_member=None), DOWN
    else:
        code = FINE if answer.can_stop else ATTENTION
    text = f"{'yes' if answer.can_stop else 'no'}: {answer.reason}"
    print_result({"node": node, **asdict(answer)}, text, as_json=as_json)
    return code


async def _warn_of_restart(client: Calls, node: str, server: str | None) -> None:
    if warning := await find_restart_warning(client, node, server_urls(server)):
        print_note(f"warning: {warning}")


@cluster.command(epilog="Example: cute cluster drain n2")
@click.argument("node")
@server_option
@json_option
@async_command
async def drain(node: str, server: str | None, as_json: bool) -> None:
    """Keep leadership away from NODE, even across restarts, until `undrain`.

    Waits until another node leads, and exits with 1 if none can take over within 30 s.
    """
    async with single_cluster_client(server) as client:
        leader = await client.drain(node)
        await _warn_of_restart(client, node, server)
    _print_drained(node, leader, as_json, is_drained=True)


@cluster.command(epilog="Example: cute cluster undrain n2")
@click.argument("node")
@server_option
@json_option
@async_command
async def undrain(node: str, server: str | None, as_json: bool) -> None:
    """Allow NODE to become leader again."""
    async with single_cluster_client(server) as client:
        leader = await client.undrain(node)
    _print_drained(node, leader, as_json, is_drained=False)


def _print_drained(node: str, leader: str, as_json: bool, *, is_drained: bool) -> None:
    text = f"{node} is {'drained' if is_drained else 'not drained any more'}, {leader} leads"
    print_result({"id": node, "drained": is_drained, "leader": leader}, text, as_json=as_json)


def _print_status(info: ClusterInfo, warnings: list[str]) -> None:
    print(
        f"leader {info.leader or 'none'}, term {info.term}, commit index {info.commit_index}, "
        f"feature level {info.feature_level}, cluster {info.cluster_id or 'none'}"
    )
    if info.leader is None:
        print(f"the data may be old: {info.node} has no leader")
    if is_awaiting_voters(info):
        print("programs are refused until a majority of the voters has joined; see `cute doctor`")
    for warning in warnings:
        print(warning)
    for node, reason in info.waits_for.items():
        print(f"{info.node} waits for {node}: it {reason}")
    rows = [[human_readable(cell) for cell in _status_row(node, info)] for node in info.nodes]
    # This table is for people, so it keeps its heading in a pipe; programs use --json.
    if not sys.stdout.isatty():
        rows.insert(0, list(COLUMNS))
    print_table(COLUMNS, rows)
    for each in info.nodes:
        if each.behind_ms is not None and (each.role != "voter" or each.behind_ms >= LATE_MS):
            age, size = (
                human_readable(Span(each.behind_ms)),
                human_readable(Size(each.behind_bytes or 0)),
            )
            print(f"{each.id} is {age} and {size} behind")
    for note in (*catch_up.notes(info), *held_level.notes(info)):
        click.echo(note.reason, err=not sys.stdout.isatty())


def _status_row(node: NodeInfo, info: ClusterInfo) -> tuple[object, ...]:
    has = node.match_index if node.connected else node.match_index or None  # 0: not reported
    behind = None if has is None else max(0, info.commit_index - has)
    seen, offset, free, uptime = (
        node.last_seen_ms,
        node.clock_offset_ms,
        node.disk_free_bytes,
        node.uptime_ms,
    )
    return (
        node.id,
        f"{node.state}, drained" if node.drained else node.state,
        node.role,
        node.http,
        node.raft,
        behind,
        "yes"
        if node.connected
        else "no"
        if seen is None
        else f"not for {human_readable(Span(seen))}",
        None if offset is None else Span(offset),
        None if free is None else Size(free),
        None if uptime is None else Span(uptime),
        node.version,
    )
