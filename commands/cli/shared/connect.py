"""The options that select the cluster, and the client built from them.

The client and asyncio are imported lazily, because `cute --help` and others do not need them.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import click

from ....common.defaults import LOCAL_ADVICE
from ....common.partitions import order_name, topic_of
from .output import escape_controls

if TYPE_CHECKING:
    from ....client.api.base import Calls
    from ....client.async_client import AsyncClient
    from ....common.health.status import ClusterInfo

FIRST_CONTACT_S = 5.0
"""Timeout for reaching the first node. Later calls wait longer, to ride out node restarts."""

COMPLETION_S = 1.0
CONFIRMATION_S = 3.0
"""Time for which a description waits for a leader, before it shows what a node has."""


class Hint(str):
    """A note of an error that `cute` prints in place of its usual hint."""


SKIP_GAPS_HINT = Hint("use --skip-gaps to continue with the remaining records")
STOP_CONSUMERS_HINT = Hint("stop the group's consumers, commit again, and then restart them")
LOCAL_HINT = Hint("use --consistency local to read what a node has, which may be stale")

_UNFIT_STATES = {
    "not_a_member": "is not a member of the cluster",
    "stalled": "has a stalled disk",
    "no_leader": "has no leader",
    "lagging": "lags behind the other nodes",
}


def server_option[**P, T](command: Callable[P, T]) -> Callable[P, T]:
    """Add `--server`, `--token-file` and `--ca` to a command."""
    return click.option(
        "--server",
        metavar="URL[,URL…]",
        help="Nodes to connect to. Default: CUTE_SERVER, or the nodes of `cute up`.",
    )(token_option(ca_option(command)))


def token_option[**P, T](command: Callable[P, T]) -> Callable[P, T]:
    """Add `--token-file`, whose content replaces the variable CUTE_TOKEN."""

    def export_token(_: click.Context, __: click.Parameter, path: str | None) -> None:
        if path is not None:
            from cute_logger.node.secret_files import read_secret

            try:
                os.environ["CUTE_TOKEN"] = read_secret(path)
            except ValueError as error:
                raise click.BadParameter(str(error)) from error

    return click.option(
        "--token-file",
        metavar="FILE",
        expose_value=False,
        callback=export_token,
        help="File containing the access token. Default: the token in CUTE_TOKEN.",
    )(command)


def ca_option[**P, T](command: Callable[P, T]) -> Callable[P, T]:
    """Add `--ca`, which sets the variable CUTE_CA, so worker processes get it too."""

    def export_ca(_: click.Context, __: click.Parameter, path: str | None) -> None:
        if path is not None:
            os.environ["CUTE_CA"] = path
        elif not os.environ.get("CUTE_CA"):  # empty means unset, as for CUTE_SERVER
            os.environ.pop("CUTE_CA", None)

    return click.option(
        "--ca",
        metavar="FILE",
        expose_value=False,
        callback=export_ca,
        help="CA certificate (PEM) for verifying TLS nodes. Default: CUTE_CA.",
    )(command)


def complete_stream_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Return the stream names with this prefix, for shell completion; none without a cluster."""
    from ....client.api.streams import StreamCalls

    return _complete_names(ctx, StreamCalls, StreamCalls.streams, incomplete)


def complete_group_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Return the group names with this prefix, for shell completion; none without a cluster."""
    from ....client.api.groups import GroupCalls

    return _complete_names(ctx, GroupCalls, GroupCalls.groups, incomplete)


def _complete_names(
    ctx: click.Context,
    kind: Callable[..., Calls],
    listing: Callable[..., Coroutine[Any, Any, list[Any]]],
    incomplete: str,
) -> list[str]:
    import asyncio

    from ....client.errors import CuteError
    from ....client.internal import set_default_consistency

    async def fetch_names() -> list[str]:
        pattern = f"{incomplete}*" if incomplete else None
        async with create_client(kind, ctx.params.get("server")) as client:
            set_default_consistency(client, "local")
            listed = await asyncio.wait_for(listing(client, pattern), COMPLETION_S)
        names = (name for info in listed for name in (topic_of(info.name), info.name))
        return [*dict.fromkeys(names)]

    try:
        with ctx.scope():
            names = asyncio.run(fetch_names())
    except CuteError, click.UsageError, TimeoutError, ValueError:
        return []
    return [name for name in names if name.startswith(incomplete)]


stream_argument = click.argument("stream", shell_complete=complete_stream_names)
group_argument = click.argument("name", shell_complete=complete_group_names)


def json_option[**P, T](command: Callable[P, T]) -> Callable[P, T]:
    """Add `--json` to a command."""
    return click.option("as_json", "--json", is_flag=True, help="Print JSON.")(command)


history_option = click.option(
    "--history",
    metavar="LOCATION",
    help="Also read the trimmed records, from this location of `cute history copy`.",
)
strict_option = click.option(
    "--strict",
    is_flag=True,
    expose_value=False,
    callback=lambda context, _, value: context.meta.update(strict=value),
    help="Fail if the result may lack records that a trim or retention has removed.",
)
consistency_option = click.option(
    "--consistency",
    type=click.Choice(["local", "linearizable"], case_sensitive=False),
    default="linearizable",
    show_default=True,
    expose_value=False,
    callback=lambda context, _, value: context.meta.update(consistency=value),
    help="linearizable includes every record acknowledged before the command began, and needs a"
    " majority. local shows what one node has.",
)


def async_command[**P, T](command: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
    """Run an async command on an event loop of its own."""
    import asyncio

    @wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        return asyncio.run(command(*args, **kwargs))

    return run


def server_urls(server: str | None) -> list[str]:
    """Return the URLs from `--server`, CUTE_SERVER or the default, in that order.

    An address is bare only if it means plain HTTP. Raises click.UsageError for an invalid URL.
    """
    from ....client.transport.links.schemes import default_urls
    from ....client.transport.links.urls import split_urls
    from ...addresses import has_token, with_schemes

    text = named_servers(server)
    try:
        return with_schemes(split_urls(text) if text else default_urls(has_token=has_token()))
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def named_servers(server: str | None) -> str | None:
    """Return the text of `--server` or CUTE_SERVER; None if the user has named no nodes."""
    group_server: str | None = click.get_current_context().find_root().obj
    return server or group_server or os.environ.get("CUTE_SERVER") or None


def command_name() -> str:
    """Return the running command without its arguments, such as `cute backup follow`."""
    context = click.get_current_context()
    words = []
    while context.parent is not None:
        words.append(context.info_name or "")
        context = context.parent
    return " ".join(["cute", *reversed(words)])


def create_client[C: "Calls"](kind: Callable[..., C], server: str | None) -> C:
    """Return a client for the command's nodes. Raises click.UsageError for an invalid URL.

    A `kind` with only the calls that the command needs is faster to import.
    """
    from ....client.internal import caller_of, partial_results

    try:
        strict = click.get_current_context().meta.get("strict", False)
        client = kind(
            server_urls(server),
            ca=os.environ.get("CUTE_CA"),
            strict=strict,
            application_name=command_name(),
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    caller_of(client).finish_slow_transfers()
    partial_results(client).skips_gaps = bool(click.get_current_context().params.get("skip_gaps"))
    return client


def _warn_of_unfit_node(warned: set[str], node: str, reason: str) -> None:
    """Say that a result comes from an unfit node, unless that node is in `warned`."""
    if node not in warned:
        warned.add(node)
        state = _UNFIT_STATES.get(reason, f"is not ready ({escape_controls(reason)})")
        click.echo(
            f"warning: the data may be old: {node} {state}, and no better node has responded",
            err=True,
        )


@asynccontextmanager
async def responding_client[C: "Calls"](
    kind: Callable[..., C], server: str | None
) -> AsyncIterator[C]:
    """Yield a client of class `kind` once a node has responded to it.

    Raises ClusterUnreachable if none responds within 5 s, click.UsageError for an invalid URL.
    """
    from ....client.errors import OffsetTrimmed, Unavailable
    from ....client.internal import caller_of

    context = click.get_current_context()
    if context.meta.get("strict") and context.params.get("skip_gaps"):
        raise click.UsageError("--strict and --skip-gaps exclude each other")
    async with create_client(kind, server) as client:
        caller_of(client).on_unfit_read = partial(_warn_of_unfit_node, set())
        status = None
        with suppress(Unavailable):  # a node responded; it may become available during retries
            status = await client.cluster(timeout=FIRST_CONTACT_S)
        if (consistency := context.meta.get("consistency")) is not None:
            await _apply_consistency(client, consistency, status)
        try:
            yield client
        except (TypeError, ValueError) as error:
            raise click.UsageError(_pattern_hint(error) or str(error)) from error
        except OffsetTrimmed as error:
            if "skip_gaps" in context.params and not context.meta.get("strict"):
                error.add_note(SKIP_GAPS_HINT)
            raise


async def _apply_consistency(client: Calls, consistency: str, status: ClusterInfo | None) -> None:
    """Make all reads of the command follow `--consistency`, with one confirmation at most.

    A cluster that awaits its voters would give that confirmation, so there each read asks.
    """
    from ....client.errors import Unavailable
    from ....client.internal import (
        check_local_reads,
        require_latest_state,
        set_default_consistency,
    )
    from ....common.health.status import is_awaiting_voters

    if consistency == "local" and (status is None or status.leader is None):
        await check_local_reads(client, CONFIRMATION_S)
    if consistency == "local" or (status is not None and is_awaiting_voters(status)):
        set_default_consistency(client, consistency)
        return
    try:
        await require_latest_state(client)
    except Unavailable as error:
        if LOCAL_ADVICE in error.detail:
            error.add_note(LOCAL_HINT)
        raise


@asynccontextmanager
async def describing_client[C: "Calls"](
    kind: Callable[..., C], server: str | None
) -> AsyncIterator[C]:
    """Like `responding_client`, for descriptions that an operator also needs in an outage."""
    async with responding_client(kind, server) as client:
        await confirm_or_warn(client)
        yield client


async def confirm_or_warn(client: Calls) -> None:
    """Make later reads include every acknowledged write, or warn that no leader confirms that."""
    from ....client.errors import ClusterUnreachable, Unavailable
    from ....client.internal import caller_of, require_latest_state

    try:
        await require_latest_state(client, CONFIRMATION_S)
    except Unavailable, ClusterUnreachable:
        click.echo("warning: the data may be old: no leader has confirmed it", err=True)
        caller_of(client).on_unfit_read = None


def _pattern_hint(error: Exception) -> str | None:
    """Return a hint if `error` rejects a pattern given where a stream name is expected."""
    context = click.get_current_context()
    given = context.params.get("stream") or context.params.get("name") or ""
    if not (is_pattern(given) and str(error).startswith(f"stream: {given!r}")):
        return None
    pattern, key = shlex.quote(given), shlex.quote(context.params.get("key") or "KEY")
    wanted = f"--key {key}"
    texts = [("contains", context.params.get("contains"))]
    texts += [("excludes", text) for text in context.params.get("excludes") or ()]
    if options := [f"--{name} {shlex.quote(text)}" for name, text in texts if text]:
        wanted = " ".join(options) + " -i" * context.params["ignore_case"]
    read = (
        f"`cute read {pattern} {escape_controls(wanted)}` searches them all;"
        " add `-n 1` for the newest"
    )
    position = shlex.quote(order_name(given))
    instead = {
        "get": read,
        "search": f"{read}. It also takes the terms of a query, and scans for them",
        "commit": f"a group's position in the global order is named {position}",
    }.get(context.command.name or "", f"`cute stream ls {pattern}` lists those that match")
    return f"{pattern} is a pattern, and this command takes one stream: {instead}"


def is_pattern(name: str) -> bool:
    return "*" in name or "," in name


@asynccontextmanager
async def connected_client(
    server: str | None, history: str | None = None
) -> AsyncIterator[AsyncClient]:
    """Yield a full `AsyncClient` once a node has responded to it; see `responding_client`."""
    from ....client.async_client import AsyncClient

    kind: Callable[..., AsyncClient] = AsyncClient
    if history is not None:
        if find_spec("pyarrow") is None:
            raise click.ClickException("--history needs pyarrow: pip install pyarrow")
        from ...history.replay.client import AsyncHistoryClient

        kind = partial(AsyncHistoryClient, history)
    async with responding_client(kind, server) as client:
        yield client
