"""`cute backup verify`: prove that the backups can be restored, and tell the cluster."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from cute_logger.common.units import count_text

from ...backup.location import BackupLocation, parse_location
from ..shared.connect import (
    FIRST_CONTACT_S,
    create_client,
    json_option,
    named_servers,
    server_option,
)
from ..shared.output import ByteBar, byte_progress, print_result
from ..shared.storage_errors import report_errors
from .options import url_argument
from .owners import known_owner, owner_option

if TYPE_CHECKING:
    from ...backup.verify import Damage, Failure, Verification

LOCAL_CONTACT_S = 0.5
"""Time limit for reaching the nodes of `cute up`, which usually do not run."""


@click.command(epilog="Example: cute backup verify /mnt/backups")
@url_argument
@owner_option
@server_option
@json_option
def verify(url: str, cluster_id: str | None, server: str | None, as_json: bool) -> None:
    """Read all backups at URL, and check that each can be restored.

    Replays the archive from each backup to the next, and compares the result with that backup.
    No cluster is needed. If the backups' cluster responds, it records the result for `cute doctor`
    and the metrics, and URL must end with a state of that cluster, and have its last backup.

    Exit status 1 if anything is damaged, if there is no backup, or if files are "not checked":
    they have the right checksums, but need a newer version of this command.
    """
    from ...backup import verify as library

    with report_errors():
        location = parse_location(url)
        owners = [known_owner(location, cluster_id)] if cluster_id else []
        with byte_progress("verifying") as bar:
            show = partial(_print_failure, None if as_json else bar)
            found = library.verify(location, owners, bar, show)
        for damage in asyncio.run(_report_to_cluster(server, location, owners, found)):
            show(damage)
    damages = [each._asdict() for each in found.damages]
    facts: dict[str, Any] = {"sound": found.sound, "damages": damages}
    text = f"{count_text(found.sound, 'backup')} can be restored, {found.failed} cannot"
    if found.newer:
        text += f", {found.newer} not checked"
    for archive in found.archives:
        facts["replayed"] = facts.get("replayed", 0) + archive.entries
        state = "is sound" if archive.is_checked else "is not checked"
        state = state if archive.is_sound else "is damaged"
        text += f"\nthe archive of {archive.cluster_id} {state}: {archive.entries} entries replayed"
    if found.not_checked:
        facts["not_checked"] = [each._asdict() for each in found.not_checked]
        text += "\ndelete nothing that is not checked: upgrade cute and verify again"
    print_result(facts, text, as_json=as_json)
    if damages or found.not_checked or not found.sound:
        raise click.exceptions.Exit(1)


def _print_failure(bar: ByteBar | None, failure: Failure) -> None:
    from ...backup.verify import Damage

    if bar is not None:
        kind = "damage" if isinstance(failure, Damage) else "not checked"
        bar.print(f"{kind}\t{failure.backup}\t{failure.reason}")


async def _report_to_cluster(
    server: str | None, location: BackupLocation, owners: list[str], found: Verification
) -> list[Damage]:
    """Record the result, and return what was added to its damages.

    A failure is only a warning, and not even that if nobody named a cluster.
    """
    from cute_logger.client import CuteError
    from cute_logger.client.api.backups import BackupCalls
    from cute_logger.client.api.base import Calls

    from ...backup.verify import report_verification

    is_named, known = named_servers(server) is not None, len(found.damages)
    try:
        async with create_client(Calls, server) as client:
            info = await client.cluster(timeout=FIRST_CONTACT_S if is_named else LOCAL_CONTACT_S)
            if owners and info.cluster_id not in owners:
                return []
            warning = await report_verification(
                BackupCalls(client), info.cluster_id, location, found
            )
    except (CuteError, OSError, click.UsageError) as error:
        warning = f"the result is not recorded in the cluster: {error}"
    if warning is not None and is_named:
        click.echo(f"warning: {warning}", err=True)
    return found.damages[known:]
