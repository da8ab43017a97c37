"""`cute token`: access tokens."""

from __future__ import annotations

import os
import sys
import time
from dataclasses import asdict

import click

from ...client.api.tokens import TokenCalls
from ...client.errors import CuteError
from ...common.moments import moment_text
from ...common.units import parse_period_ms, parse_size
from .connect import (
    FIRST_CONTACT_S,
    async_command,
    create_client,
    json_option,
    responding_client,
    server_option,
)
from .output import print_json, print_result, print_table


def _split_names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]


@click.group(epilog="Example: cute token create billing --role write --streams 'orders*'")
def token() -> None:
    """Create, list and revoke the tokens that clients authenticate with.

    Nodes require tokens once root_token_file is set.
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
    default="*",
    show_default=True,
    help="Comma-separated patterns of groups and named producers.",
)
@click.option("--expires", metavar="TIME", help="Lifetime of the token, such as 90d or 12h.")
@click.option("--bytes-per-s", metavar="SIZE", help="Limit on bytes sent and received, per node.")
@click.option("--requests-per-s", type=click.IntRange(min=1), help="Request rate limit, per node.")
@server_option
@json_option
@async_command
async def create(
    name: str,
    role: str,
    streams: str,
    groups: str,
    expires: str | None,
    bytes_per_s: str | None,
    requests_per_s: int | None,
    server: str | None,
    as_json: bool,
) -> None:
    """Create the token NAME and print it. It is shown only once."""
    try:
        expires_in_ms = parse_period_ms(expires) if expires else None
        bytes_max = parse_size(bytes_per_s) if bytes_per_s else None
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    async with responding_client(TokenCalls, server) as client:
        secret = await client.create_token(
            name,
            role,
            streams=_split_names(streams),
            groups=_split_names(groups),
            expires_in_ms=expires_in_ms,
            bytes_per_s=bytes_max,
            requests_per_s=requests_per_s,
        )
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
    async with responding_client(TokenCalls, server) as client:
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
    """Revoke the token NAME. Takes effect on all nodes within a second."""
    async with responding_client(TokenCalls, server) as client:
        await client.revoke_token(name)
    print_result({"name": name, "revoked": True}, f"{name} revoked", as_json=as_json)
