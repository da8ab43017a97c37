"""`cute clients`: who reads and writes which stream."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence

import click
import msgspec

from ....client.api.clients import ClientReportCalls
from ....common.client_report import ClientReport, ClientUse
from ....common.moments import moment_text
from ....common.units import approx_duration, approx_size
from ..shared.connect import (
    async_command,
    complete_stream_names,
    json_option,
    responding_client,
    server_option,
)
from ..shared.output import print_json, print_table

_COLUMNS = ("STREAM", "ACCESS", "TOKEN", "CLIENT", "ADDRESS", "VIA", "REQUESTS", "LAST", "ERRORS")


@click.command(epilog="Example: cute clients orders")
@click.argument("stream", required=False, shell_complete=complete_stream_names)
@click.option("--token", metavar="NAME", help="Only the clients that use the token of this name.")
@server_option
@json_option
@async_command
async def clients(stream: str | None, token: str | None, server: str | None, as_json: bool) -> None:
    """Show who has read or written STREAM, with which token, from where and when.

    STREAM may be a pattern; without it, all clients are shown. Needs the role admin.

    On a terminal, UNSENT is the memory that nodes hold for a client that reads slowly, if any does.

    Nodes count in memory, so an empty list proves disuse only since the times that are printed.
    Exits with 1 if --token finds no client, and the token is unknown or a node is missed.

    The nodes' logs have single requests, as `slow request` and `refused an append`.
    """
    async with responding_client(ClientReportCalls, server) as client:
        report = await client.clients(stream, token)
        if token is not None and not report.clients:
            await _check_token_exists(client, token)
    if as_json:
        print_json(msgspec.to_builtins(report))
    elif report.clients:
        _print_clients(report.clients)
    else:
        print("no clients found", file=sys.stderr)
    _print_coverage(report)
    if token is not None and report.missed and not report.clients:
        raise click.ClickException("the token may be in use at a node that was missed")


async def _check_token_exists(client: ClientReportCalls, name: str) -> None:
    if name in ("root", "anonymous"):
        return
    if all(token.name != name for token in await client.tokens(consistency="local")):
        # The argument is not repeated: it may be a secret, given by mistake.
        raise click.ClickException("no token has this name; see `cute token ls`")


def _print_clients(uses: Sequence[ClientUse]) -> None:
    """Print the table; on a terminal, with a column for unsent bytes if any client has some."""
    if not (sys.stdout.isatty() and any(use.unsent_bytes for use in uses)):
        print_table(_COLUMNS, map(_row_of, uses))
        return
    rows = [
        (*_row_of(use), approx_size(use.unsent_bytes) if use.unsent_bytes else None) for use in uses
    ]
    print_table((*_COLUMNS, "UNSENT"), rows)


def _row_of(use: ClientUse) -> tuple[object, ...]:
    return (
        use.stream or None,
        use.access,
        use.token,
        use.client or None,
        use.address,
        use.protocol,
        use.requests,
        _last_use(use.last_at),
        f"{use.errors}, last {use.last_error}" if use.errors else None,
    )


def _last_use(at_ms: int) -> int | str:
    """Return the time for a pipe, and for a terminal the age, which needs a narrower column."""
    if not sys.stdout.isatty():
        return at_ms
    age_ms = max(0, time.time_ns() // 1_000_000 - at_ms)
    return f"{approx_duration(age_ms)} ago"


def _print_coverage(report: ClientReport) -> None:
    sys.stdout.flush()
    for node in report.nodes:
        dropped = f"; it has dropped {node.dropped:,} older rows" if node.dropped else ""
        print(f"{node.node} has counted since {moment_text(node.since)}{dropped}", file=sys.stderr)
    for missed in report.missed:
        print(f"warning: missed the clients of {missed.node}: {missed.reason}", file=sys.stderr)
    if report.omitted:
        advice = "name a stream or a token"
        print(f"warning: {report.omitted:,} older rows are omitted; {advice}", file=sys.stderr)
