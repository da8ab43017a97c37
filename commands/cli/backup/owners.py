"""The option and the prompt that select one cluster's backups."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

import click

from ...backup import owners
from ...backup.location import BackupLocation
from ...backup.owners import InvalidChoice, SeveralOwners, select_owner
from ..shared.output import can_prompt

if TYPE_CHECKING:
    from cute_logger.client import AsyncClient


known_owner = owners.known_owner


def owner_option[**P, T](command: Callable[P, T]) -> Callable[P, T]:
    """Add `--cluster-id` to a command."""
    return click.option(
        "--cluster-id",
        metavar="ID",
        help="Use this cluster's backups: its id, or a prefix of it.",
    )(command)


def chosen_owner(location: BackupLocation, beginning: str | None, own: str | None = None) -> str:
    """Return what `select_owner` does; prompt if there are several, or raise click.UsageError."""
    try:
        return select_owner(location, beginning, own)
    except SeveralOwners as error:
        if not can_prompt():
            raise click.UsageError(f"{error}\nChoose one with --cluster-id ID") from None
        click.echo(error, err=True)
    wanted: str = click.prompt("Id or id prefix of the cluster to restore", err=True)
    return known_owner(location, wanted.strip())


async def check_predecessors(client: AsyncClient, wanted: Collection[str]) -> None:
    """Raise click.UsageError unless the cluster was restored from all of `wanted`."""
    try:
        await owners.check_predecessors(client, wanted)
    except InvalidChoice as error:
        raise click.UsageError(str(error)) from None
