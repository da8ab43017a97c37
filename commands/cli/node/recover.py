"""`cute recover`: offline recovery after the permanent loss of a majority."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Container, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path

import click

from cute_logger.common.partitions import public_name
from cute_logger.node.addresses import Address
from cute_logger.node.setting_values import parse_cluster

from ....common.partitions import stored_partition
from ....common.units import approx_duration, approx_size, count_text
from ....replication.engine.recovery.fenced_folder import overrule, read_fence, rejoin
from ....replication.engine.recovery.forced_recovery import EVENTS, Recovery, force
from ....replication.streams.inspection.comparison import Comparison, Divergence, compare
from ....replication.streams.inspection.survey import StreamExtent, Survey, survey
from ....storage.errors import FolderLocked, StorageError
from ....storage.inspection.stopped_folder import StoppedFolder
from ..shared.connect import json_option, server_option
from ..shared.option_types import LocalPath
from ..shared.output import print_json, print_result, print_table

_STREAMS_NAMED_MAX = 10

cluster_option = click.option(
    "--cluster",
    metavar="n1=HOST:PORT,…",
    required=True,
    help="Raft addresses of the new cluster's nodes, this one included.",
)


@click.group(epilog="Example: cute recover inspect cute-data/n1/data cute-data/n3/data")
def recover() -> None:
    """Rebuild a cluster from the surviving data after a majority of nodes is permanently lost.

    If a lost disk may still come back, wait for it: then no data is lost.
    """


@recover.command(epilog="Example: cute recover inspect cute-data/n1/data cute-data/n3/data")
@click.argument("paths", metavar="DIR…", nargs=-1, required=True, type=LocalPath(exists=True))
@json_option
def inspect(paths: tuple[str, ...], as_json: bool) -> None:
    """Compare the data of stopped nodes and show which is furthest ahead.

    Reads each log to its end and changes nothing. A recovery from a folder loses the appends after
    its newest record. Exit status 1 if the folders have diverged: the furthest lacks committed
    entries of another, as after a rollback of disks. No folder is ahead then.
    """
    found = _compare(paths)
    if as_json:
        print_json(asdict(found))
    else:
        _print_surveys(found.folders, found.ahead)
    if found.diverged:
        lines = "".join(f"  {_divergence_text(each)}\n" for each in found.diverged)
        raise click.ClickException(
            f"the folders have diverged, so a recovery can lose acknowledged records:\n{lines}"
            "Keep all folders, and first save the records of both sides with"
            " `cute log export DIR --stream NAME`;"
            " see docs/runbooks/majority-gone.md#if-the-folders-have-diverged"
        )


@recover.command(
    "force",
    epilog="Example: cute recover force cute-data/n1/data --id n1 "
    "--cluster n1=127.0.0.1:9101,n2=127.0.0.1:9102,n3=127.0.0.1:9103 --confirm CLUSTER_ID",
)
@click.argument("path", metavar="DIR", type=LocalPath(exists=True, file_okay=False))
@click.option("--id", "node", metavar="ID", required=True, help="The node that owns the data.")
@cluster_option
@click.option("--confirm", metavar="CLUSTER_ID", help="The id of the lost cluster.")
@click.option("--rehearsal", is_flag=True, help="The old cluster is still in use: never fence it.")
@click.option(
    "--even-if-running",
    is_flag=True,
    help="Do not contact the old voters; replace their cluster even if it has a leader.",
)
@server_option
@json_option
def force_(
    path: str,
    node: str,
    cluster: str,
    confirm: str | None,
    rehearsal: bool,
    even_if_running: bool,
    server: str | None,
    as_json: bool,
) -> None:
    """Create a new cluster from the stopped node's data in DIR.

    Use the node that `cute recover inspect` shows as ahead. Acknowledged records that are not in
    its log are lost. The old cluster's log and checkpoint are kept in a folder inside DIR.

    Nodes of the old cluster that reach the new one at a member's address are fenced: they stop.
    So the command first contacts the old voters, and refuses if a majority of them has a leader
    (it only warns if --cluster has no old member's address). Voters that use TLS are asked through
    --server; if that fails, it is enough that they accept connections.
    """
    addresses = parse_cluster_option(cluster, node)
    if confirm is None:
        found = _survey(path)
        if found.cluster_id is None:
            damage = "" if found.damage is None else f" ({found.damage})"
            raise click.UsageError(f"{path} has no readable cluster id{damage}: try another folder")
        newest = f"the newest record in {path}: {_newest_text(found) or 'none'}"
        raise click.UsageError(f"{newest}\nconfirm the lost cluster: --confirm {found.cluster_id}")

    omitted: list[str] = []

    def check(found: Survey) -> None:
        omitted.extend(sorted(found.members.keys() - addresses.keys()))
        if not rehearsal and not even_if_running:
            from .running_voters import refuse_if_running

            asyncio.run(refuse_if_running(found, addresses, server))

    try:
        done = force(path, node, addresses, confirm, is_rehearsal=rehearsal, check=check)
    except (StorageError, OSError) as error:
        raise click.ClickException(_error_text(path, error)) from error
    if omitted:
        print(
            f"--cluster omits these members of the old cluster: {', '.join(omitted)}."
            " They are not members of the new one",
            file=sys.stderr,
        )
    if as_json:
        print_json(asdict(done))
    else:
        print(
            f"the old log and checkpoint are in {path}/{done.kept_in}; remove it when all is well"
        )
        print("the node removes it automatically after running for a day", file=sys.stderr)
        if done.fences:
            print("nodes of the old cluster are fenced once they reach the new one, and no sooner")
            print("`cute recover rejoin` lets a fenced node join with the data that it has")
        elif not rehearsal:
            print("the old cluster is below feature level 6 and cannot be fenced: keep it stopped")
        print_recovery(done, [name for name in addresses if name != node])


@recover.command("rejoin", epilog="Example: cute recover rejoin cute-data/n1/data --save lost")
@click.argument("path", metavar="DIR", type=LocalPath(exists=True, file_okay=False))
@click.option("--discard", is_flag=True, help="Discard the records that the new cluster lacks.")
@click.option(
    "--save",
    "target",
    metavar="FOLDER",
    type=LocalPath(file_okay=False),
    help="First export the records that the new cluster lacks to FOLDER/STREAM.jsonl.",
)
@json_option
def rejoin_(path: str, discard: bool, target: str | None, as_json: bool) -> None:
    """Move the stopped, fenced node in DIR to the cluster that replaced its own.

    The node keeps the records that both clusters share and fetches only the rest. If it has records
    that the new cluster lacks, the command needs --save or --discard; otherwise it lists their
    streams and changes nothing.
    """
    if target is not None and Path(target).resolve().is_relative_to(Path(path).resolve()):
        raise click.UsageError(f"--save: {target} is inside the data folder, which is replaced")
    saved: dict[str, int] = {}

    def save(folder: StoppedFolder, counts: Mapping[str, int]) -> None:
        from .unshared_records import save_unshared_records

        assert target is not None
        saved.update(save_unshared_records(folder, counts, target))

    try:
        done = rejoin(path, discards=discard, save=None if target is None else save)
    except (StorageError, OSError) as error:
        raise click.ClickException(_error_text(path, error)) from error
    text = "".join(
        f"saved {count_text(count, 'record')} in {file}\n" for file, count in saved.items()
    ) + (
        f"{done.node} belongs to cluster {done.cluster_id}, and keeps"
        f" {approx_size(done.kept_bytes)}"
        ": start it, then run `cute cluster failback` or `cute cluster add` unless it is a member"
    )
    print_result(asdict(done) | {"saved": saved}, text, as_json=as_json)


@recover.command(epilog="Example: cute recover unfence cute-data/n1/data --confirm CLUSTER_ID")
@click.argument("path", metavar="DIR", type=LocalPath(exists=True, file_okay=False))
@click.option("--confirm", metavar="CLUSTER_ID", help="The id of the cluster to abandon.")
@json_option
def unfence(path: str, confirm: str | None, as_json: bool) -> None:
    """Let the stopped node in DIR run again, although another cluster has replaced its own.

    Stop that other cluster permanently first: it can never fence this node again, and both would
    accept appends at the same offsets. Run this on every node of the old cluster.
    """
    try:
        if confirm is None:
            given_up = read_fence(path).new_cluster_id
            raise click.UsageError(f"confirm the cluster to abandon: --confirm {given_up}")
        node = overrule(path, confirm)
    except (StorageError, OSError) as error:
        raise click.ClickException(_error_text(path, error)) from error
    text = f"cluster {confirm} fences {node} no more: start it"
    print_result({"node": node, "overruled": confirm}, text, as_json=as_json)


def parse_cluster_option(text: str, node: str) -> dict[str, Address]:
    """Parse the addresses in `--cluster`, which must include `node`."""
    try:
        addresses = parse_cluster(text)
    except ValueError as error:
        raise click.UsageError(f"--cluster: {error}") from error
    if node not in addresses:
        raise click.UsageError(f"--cluster does not include {node}")
    return addresses


def _survey(path: str) -> Survey:
    try:
        with StoppedFolder.open(path) as folder:
            return survey(folder)
    except (StorageError, OSError) as error:
        raise click.ClickException(_error_text(path, error)) from error


def _compare(paths: Sequence[str]) -> Comparison:
    with ExitStack() as opened:
        folders = []
        try:
            for path in paths:
                folders.append(opened.enter_context(StoppedFolder.open(path)))
            return compare(folders)
        except (StorageError, OSError) as error:
            raise click.ClickException(_error_text(path, error)) from error


def _error_text(path: str, error: Exception) -> str:
    return (
        f"{path} is in use: stop the node first" if isinstance(error, FolderLocked) else str(error)
    )


def _divergence_text(found: Divergence) -> str:
    text = f"{found.path} has committed entries that {found.lacking} lacks"
    if not found.streams:
        return text
    more = len(found.streams) - _STREAMS_NAMED_MAX
    text += f", with records of {', '.join(found.streams[:_STREAMS_NAMED_MAX])}"
    return text + (f" and {more} more, which --json lists" if more > 0 else "")


def _print_surveys(found: Sequence[Survey], ahead: Sequence[str]) -> None:
    names = {name for each in found for name in each.streams}
    facts: dict[str, list[object]] = {
        "node": [each.node for each in found],
        "cluster": [each.cluster_id for each in found],
        "last term": [each.last_term for each in found],
        "last index": [each.last_index for each in found],
        "newest record": [_newest_text(each) for each in found],
    }
    for name in sorted(names):
        facts[_partition_text(name, names)] = [
            _extent_text(each.streams.get(name)) for each in found
        ]
    if any(each.damage for each in found):
        facts["damage"] = [each.damage for each in found]
    facts["ahead"] = ["yes" if each.path in ahead else "no" for each in found]
    columns = ("", *(each.path for each in found))
    print_table(columns, [(name, *cells) for name, cells in facts.items()])
    if len({each.cluster_id for each in found} - {None}) > 1:
        print("they are of different clusters")


def _partition_text(name: str, stored_names: Container[str]) -> str:
    """Return `orders@0` for a topic's first partition, whose stored name is that of the topic."""
    return public_name(name) if stored_partition(name, 1) in stored_names else name


def _extent_text(stream: StreamExtent | None) -> str | None:
    if stream is None:
        return None
    if not stream.records:
        return f"0 records, next offset {stream.next_offset}"
    records = count_text(stream.records, "record")
    return f"{records}, {stream.log_start_offset} to {stream.next_offset - 1}"


def print_recovery(done: Recovery, others: Sequence[str]) -> None:
    """Print the new cluster's contents and the next steps."""
    print(f"{done.node} is the new cluster {done.new_cluster_id}")
    kept = {_partition_text(name, done.streams): stream for name, stream in done.streams.items()}
    for partition, stream in sorted(kept.items()):
        print(f"kept {partition}: {_extent_text(stream)}{_until_text(stream)}")
    print("changes acknowledged after that point are lost")
    print(f"this recovery is recorded in the stream {EVENTS}")
    print("the newest revocations of tokens may be lost: check `cute token ls`, and revoke again")
    print("groups resume at the offsets that they had at that point")
    if others:
        print(
            f"now start {done.node}, move the data folders of {', '.join(others)} out of the way, "
            "and start these nodes: they join with empty disks"
        )
    if done.awaits_voters:
        print("the cluster serves programs once a majority of its voters has joined")
    elif others:
        print(f"{done.node} acknowledges appends alone until another node has become a voter")


def _until_text(stream: StreamExtent) -> str:
    return "" if stream.last_timestamp is None else f", until {_format_utc(stream.last_timestamp)}"


def _newest_text(found: Survey) -> str | None:
    if found.newest_record_at is None:
        return None
    age_ms = max(0, time.time_ns() // 1_000_000 - found.newest_record_at)
    return f"{_format_utc(found.newest_record_at)}, {approx_duration(age_ms)} ago"


def _format_utc(timestamp: int) -> str:
    return f"{datetime.fromtimestamp(timestamp / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
