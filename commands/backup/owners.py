"""Selecting one cluster's backups when several clusters share a location."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from contextlib import closing, suppress
from typing import TYPE_CHECKING

import msgspec

from cute_logger.common.partitions import topic_of
from cute_logger.replication.engine.recovery.forced_recovery import EVENTS
from cute_logger.replication.raft.members import Config
from cute_logger.storage.errors import StorageError

from .catalog import BadBackup, load_known_state, load_manifest, manifest_names, owner_of, time_text
from .location import BackupLocation

if TYPE_CHECKING:
    from cute_logger.client import AsyncClient

_STREAMS_TOLD = 5


class InvalidChoice(StorageError):
    """The caller has to choose, or has chosen wrongly; the message lists the choices."""


class SeveralOwners(InvalidChoice):
    """Several clusters have backups at the location, and none was selected."""


def known_owner(location: BackupLocation, beginning: str) -> str:
    """Return the one cluster id at the location that has this prefix. Raises BadBackup."""
    owners = {owner for name in manifest_names(location) if (owner := owner_of(name)) is not None}
    found = sorted(owner for owner in owners if owner.startswith(beginning))
    if beginning in found or len(found) == 1:
        return beginning if beginning in found else found[0]
    reason = f"several cluster ids begin with {beginning}: {', '.join(found)}"
    if not found:
        there = f"; found backups of {', '.join(sorted(owners))}" if owners else ""
        reason = f"there is no backup of cluster {beginning}{there}"
    raise BadBackup(f"{location.url}: {reason}")


def select_owner(location: BackupLocation, beginning: str | None, own: str | None = None) -> str:
    """Return the cluster whose id has this prefix; else `own` if it has backups, or the only one.

    Raises BadBackup if there is none, and SeveralOwners.
    """
    if beginning:
        return known_owner(location, beginning)
    names = defaultdict[str, list[str]](list)
    for name in manifest_names(location):
        if (owner := owner_of(name)) is not None:
            names[owner].append(name)
    if not names:
        raise BadBackup(f"there is no backup at {location.url}")
    if own is not None and own in names:
        return own
    if len(names) == 1:
        return next(iter(names))
    choices = "\n".join(
        f"  {owner}  {_describe_cluster(location, found)}" for owner, found in names.items()
    )
    raise SeveralOwners(f"{location.url} has backups of {len(names)} clusters:\n{choices}")


def owners_with(location: BackupLocation, stream: str, *, besides: str) -> list[str]:
    """Return the ids of the other clusters that have `stream` in a backup, the latest first."""
    found = list[str]()
    for name in reversed(manifest_names(location)):
        owner = owner_of(name)
        if owner is not None and owner not in (besides, *found):
            with suppress(BadBackup):
                if stream in load_manifest(location, name).streams:
                    found.append(owner)
    return found


def _describe_cluster(location: BackupLocation, names: list[str]) -> str:
    """Describe a cluster by its newest readable backup: time, nodes, streams."""
    for name in reversed(names):
        with suppress(BadBackup):
            newest = load_manifest(location, name)
            with closing(load_known_state(location, newest)) as state:
                members = state.machine.members or Config(())
            nodes = ", ".join(f"{each.id} {each.host}:{each.port}" for each in members.members)
            streams = sorted({topic_of(each) for each in newest.streams if each[0] != "_"})
            told = ", ".join(streams[:_STREAMS_TOLD])
            more = f" and {len(streams) - _STREAMS_TOLD} more" if streams[_STREAMS_TOLD:] else ""
            return f"until {time_text(newest.timestamp)}, nodes {nodes}, streams {told}{more}"
    return "all damaged"


async def check_predecessors(client: AsyncClient, wanted: Collection[str]) -> None:
    """Raise InvalidChoice unless the cluster was restored from all of `wanted`."""
    if not wanted:
        return
    from cute_logger.client import UnknownStream

    known = list[str]()
    with suppress(UnknownStream):
        async for record in client.read_iter(EVENTS, consistency="linearizable"):
            known.append(msgspec.json.decode(record.value or b"{}")["old_cluster_id"])
    for cluster_id in wanted:
        if cluster_id not in known:
            told = f"it was restored from {', '.join(known)}" if known else "it was never restored"
            reason = f"--predecessor: this cluster was not restored from {cluster_id}; {told}"
            raise InvalidChoice(reason)
