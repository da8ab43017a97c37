"""`cute token`: access tokens."""

from __future__ import annotations

import os
import sys
import time
from dataclasses import asdict

import click

from ...client.api.clients import ClientReportCalls
from ...client.api.tokens import TokenCalls
from ...client.errors import CuteError
from ...client.internal import set_tokens_required
from ...common.moments import moment_text
from ...common.token_scopes import matches_all, why_groups_are_needed
from ...common.units import parse_period_ms, parse_size
from ..admin.tokens import TokenRequest, declare_token, token_differences
from .shared.connect import (
    FIRST_CONTACT_S,
    async_command,
    create_client,
    describing_client,
    json_option,
    responding_client,
    server_option,
)
from .shared.output import print_json, print_result, print_table


def _split_names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]


@click.group(
    epilog="Example: cute token create billing --role write --streams 'orders*' --groups billing"
)
def token() -> None:
    """Create, list and revoke the tokens that clients authenticate with.

    Nodes require tokens once root_token_file is set. When all have it, none starts without it
    until `cute token off`.
    """


@token.command(
    epilog="Example: cute token create billing --role write --streams 'orders*' --groups billing"
    " --expires 90d"
)
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(["read", "write", "admin"], case_sensitive=False),
    required=True,
    help="read; write: also appends, commits, leases, new streams that match; admin: everything.",
)
@click.option(
    "--streams",
    default="*",
    show_default=True,
    help="Comma-separated stream patterns. A read token may also name _audit.",
)
@click.option(
    "--groups",
    help="Comma-separated patterns of groups and named producers; '' for none. Required if"
    " --streams limits the token. Default otherwise: all.",
)
@click.option("--expires", metavar="TIME", help="Lifetime of the token, such as 90d or 12h.")
@click.option("--bytes-per-s", metavar="SIZE", help="Limit on bytes sent and received, per node.")
@click.option("--requests-per-s", type=click.IntRange(min=1), help="Request rate limit, per node.")
@click.option(
    "--if-missing",
    is_flag=True,
    help="Succeed without a secret if the token exists with these rights; fail if they differ.",
)
@click.option(
    "is_dry",
    "--dry-run",
    is_flag=True,
    help="Only compare; exit status 1 if the token is missing, has expired, or differs.",
)
@server_option
@json_option
@async_command
async def create(
    name: str,
    role: str,
    streams: str,
    groups: str | None,
    expires: str | None,
    bytes_per_s: str | None,
    requests_per_s: int | None,
    if_missing: bool,
    is_dry: bool,
    server: str | None,
    as_json: bool,
) -> int:
    """Create the token NAME and print it. It is shown only once.

    To rotate a token or change its rights, create another and deploy it. Revoke the first once
    `cute clients --token NAME` shows no more use.
    """
    try:
        expires_in_ms = parse_period_ms(expires) if expires else None
        bytes_max = parse_size(bytes_per_s) if bytes_per_s else None
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    request = TokenRequest(
        name,
        role,
        streams=_split_names(streams),
        groups=["*"] if groups is None else _split_names(groups),
        expires_in_ms=expires_in_ms,
        bytes_per_s=bytes_max,
        requests_per_s=requests_per_s,
    )
    lacks_groups = groups is None and role != "admin" and not matches_all(request.streams)
    refusal = click.UsageError("missing --groups: " + why_groups_are_needed("''", "'*'"))
    if lacks_groups and not (if_missing or is_dry):
        raise refusal
    async with responding_client(ClientReportCalls, server) as client:
        if lacks_groups and await token_differences(client, request) is None:
            raise refusal  # only a token that exists already may be declared without them
        if is_dry:
            differences = await token_differences(client, request)
            if differences is None:
                await client.check_token_name(name, timeout=FIRST_CONTACT_S)
            return _print_differences(name, differences, as_json=as_json)
        if if_missing:
            secret = await declare_token(client, request)
        else:
            secret = await client.create_token(**asdict(request))
    if secret is None:
        print(f"{name} exists with these rights; its secret cannot be shown again", file=sys.stderr)
        if as_json:
            print_json({"name": name, "token": None})
        return 0
    if expires_in_ms is not None:
        ends_at = time.time_ns() // 1_000_000 + expires_in_ms
        print(f"{name} expires at {moment_text(ends_at)}", file=sys.stderr)
    if as_json:
        print_json({"name": name, "token": secret})
    else:
        print(secret)
    if await _allows_anonymous(server):
        print(
            "warning: this cluster does not check tokens, so anyone has full access. Nodes check"
            " them"
            " once they have a root_token_file; to try it: CUTE_ROOT_TOKEN_FILE=FILE cute up",
            file=sys.stderr,
        )
    return 0


def _print_differences(name: str, differences: list[str] | None, *, as_json: bool) -> int:
    """Print the result of `token_differences`, and return the exit code."""
    exists = differences is not None
    text = "would be created" if differences is None else "; ".join(differences) or "no change"
    result = {"name": name, "exists": exists, "differences": differences or []}
    print_result(result, f"{name}: {text}", as_json=as_json)
    return 0 if exists and not differences else 1


async def _allows_anonymous(server: str | None) -> bool:
    """Return whether a node accepts requests without a token. Unsets CUTE_TOKEN."""
    if not os.environ.pop("CUTE_TOKEN", None):
        return True  # the token was just created without one
    try:
        async with create_client(TokenCalls, server) as client:
            await client.cluster(timeout=FIRST_CONTACT_S)
    except CuteError:
        return False
    return True


@token.command(epilog="Example: cute token ls --json")
@server_option
@json_option
@async_command
async def ls(server: str | None, as_json: bool) -> None:
    """List all tokens, without their secrets."""
    async with describing_client(TokenCalls, server) as client:
        found = await client.tokens()
    if as_json:
        print_json({"tokens": [asdict(each) for each in found]})
        return
    rows = [
        (
            each.name,
            each.role,
            ",".join(each.streams),
            ",".join(each.groups),
            "never" if each.expires_at is None else moment_text(each.expires_at),
        )
        for each in found
    ]
    print_table(("NAME", "ROLE", "STREAMS", "GROUPS", "EXPIRES"), rows)


@token.command(epilog="Example: cute token revoke billing")
@click.argument("name")
@server_option
@json_option
@async_command
async def revoke(name: str, server: str | None, as_json: bool) -> None:
    """Revoke the token NAME. All nodes refuse its clients within a second.

    If NAME is a token's secret, the command fails and prints that token's name.
    """
    async with responding_client(TokenCalls, server) as client:
        await client.revoke_token(name)
    print_result({"name": name, "revoked": True}, f"{name} revoked", as_json=as_json)


@token.command(epilog="Example: cute token off")
@server_option
@json_option
@async_command
async def off(server: str | None, as_json: bool) -> None:
    """Allow nodes to run without a root token, and so to serve all data to everybody.

    Each node checks tokens until you remove its root_token_file and restart it.
    """
    async with responding_client(TokenCalls, server) as client:
        await set_tokens_required(client, is_required=False)
    text = "tokens are off: now remove root_token_file from each node, and restart it"
    print_result({"requires_tokens": False}, text, as_json=as_json)


@token.command(epilog="Example: cute token on")
@server_option
@json_option
@async_command
async def on(server: str | None, as_json: bool) -> None:
    """Undo `cute token off`, while all nodes still have a root token.

    A cluster without tokens needs no command: give each node a root_token_file.
    """
    async with responding_client(TokenCalls, server) as client:
        await set_tokens_required(client, is_required=True)
    text = "tokens are on: no node starts without a root token"
    print_result({"requires_tokens": True}, text, as_json=as_json)
