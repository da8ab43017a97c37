"""`cute backup restore`: restore the whole cluster as the data of a new one's first node."""

from __future__ import annotations

import logging
import os
import shlex
import sys
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from cute_logger.common.moments import moment_text

from ...backup.catalog import Backup, time_text
from ...backup.location import parse_location
from ...backup.point_in_time import BackupRollForward, RestorePoint, TornRestore
from ..node.recover import cluster_option, parse_cluster_option, print_recovery
from ..shared.connect import json_option
from ..shared.option_types import LocalPath
from ..shared.output import byte_progress, print_json
from ..shared.storage_errors import report_errors
from .options import RestorePointType, backup_json, url_argument
from .owners import chosen_owner, owner_option
from .stream_option import checked_streams

if TYPE_CHECKING:
    from cute_logger.replication.engine.recovery.forced_recovery import Recovery

    from ...backup.replaying import ArchiveReplay
    from ...backup.restore_plan import RestorePlan


@click.command(
    epilog="Example: cute backup restore /mnt/backups --data /var/lib/cute --id n1 "
    "--cluster n1=10.0.0.1:9101,n2=10.0.0.2:9101,n3=10.0.0.3:9101"
)
@url_argument
@click.option(
    "--data",
    metavar="DIR",
    type=LocalPath(file_okay=False),
    required=True,
    help="An empty or new folder.",
)
@click.option("--id", "node", metavar="ID", required=True, help="The node that will own the data.")
@cluster_option
@click.option(
    "--until",
    type=RestorePointType(),
    metavar="TIME|STREAM:OFFSET",
    help="Restore up to this time, or to just before this offset of a stream.",
)
@click.option(
    "--until-index",
    type=click.IntRange(1),
    metavar="INDEX",
    help="Restore up to and including this Raft index, from the archive.",
)
@click.option(
    "--until-deleted",
    metavar="STREAM",
    callback=checked_streams,
    help="Restore all streams to just before the last deletion of STREAM in the archive; for a"
    " pattern, to before the last `cute stream rm` of such streams.",
)
@click.option(
    "--no-archive",
    is_flag=True,
    help="Restore from the backups alone. The archive is read only for revocations of tokens.",
)
@click.option(
    "--even-if-torn",
    is_flag=True,
    help="Without an archive, restore up to --until even if that may tear transactions.",
)
@owner_option
@json_option
def restore(
    url: str,
    data: str,
    node: str,
    cluster: str,
    until: RestorePoint | None,
    until_index: int | None,
    until_deleted: str | None,
    no_archive: bool,
    even_if_torn: bool,
    cluster_id: str | None,
    as_json: bool,
) -> None:
    """Restore the newest backup and the archive at URL as the data of a new cluster's first node.

    Then start that node, and the others with empty folders: they fetch everything from it. The new
    cluster has its own id, so nodes and sessions of the old one are refused. If several clusters
    share the URL, choose one with --cluster-id or at the prompt.

    With an archive (`cute backup follow`), restores exactly the state at --until. The default is
    the archive's end, which includes any mistaken deletion. A point in a gap is refused.
    Tokens stay revoked if a later backup or the archive has their revocation. Data that required
    tokens still does: start the nodes with a root token, which may be a new one.

    Without one, --until restores the newest backup before that point, plus the next backup's
    records up to that point. Group offsets and settings come from the earlier backup, and anything
    deleted or trimmed since then reappears. If that may tear transactions, the command fails,
    and prints the command that restores the earlier backup alone.
    """
    from ...backup import planning, restoring
    from ...backup.replaying import ArchiveReplay

    _check_single_target(until, until_index, until_deleted, no_archive=no_archive)
    addresses = parse_cluster_option(cluster, node)
    others = [name for name in addresses if name != node]
    # Warnings about rebuilt indexes and changed members are expected during a restore.
    logging.getLogger("cute_logger").setLevel(logging.ERROR)
    if until is not None and until.stream is None:
        print(f"restoring up to {moment_text(until.timestamp, exact=True)}", file=sys.stderr)
    with report_errors():
        location = parse_location(url)
        owner = chosen_owner(location, cluster_id)
    target = planning.RestoreTarget(until, until_index, until_deleted)

    def command_for_only(backup: Backup) -> str:
        words = ["cute", "backup", "restore", location.url, "--data", data, "--id", node]
        words += ["--cluster", cluster, "--cluster-id", owner, "--no-archive"]
        return shlex.join([*words, "--until", time_text(backup.timestamp)])

    with report_errors(), byte_progress("restoring") as bar:
        plan = planning.plan_restore(
            location, owner, target, bar, use_archive=not no_archive, even_if_torn=even_if_torn
        )
        try:
            done = restoring.restore(plan, data, node, addresses, bar)
        except TornRestore as error:
            raise click.ClickException(
                f"{error}\nto restore the earlier backup alone, which is consistent, run:\n"
                f"  {command_for_only(plan.backup)}\n"
                "to restore the later records too, and repair the result yourself, add"
                " --even-if-torn"
            ) from error
    report = _Report(plan, done, data)
    if isinstance(plan, ArchiveReplay):
        if plan.deleted_at is not None:
            _warn([f"{until_deleted} was deleted at {time_text(plan.deleted_at)}"])
        report.add_archive(plan)
    elif isinstance(plan, BackupRollForward):
        report.add_next_backup(plan, until, command_for_only(plan.backup))
    elif until is not None:
        report.lines += ["that cluster has no later backup, so later changes are not restored"]
    if plan.revoked_tokens:
        names = ", ".join(plan.revoked_tokens)
        report.lines += [f"left out the tokens that have been invalidated since: {names}"]
    if plan.requires_tokens:
        report.lines += ["this data requires tokens: give the nodes a root token, old or new"]
    if as_json:
        print_json(report.facts)
    else:
        print("\n".join(report.lines))
        print_recovery(done, others)
    _warn(report.warnings)


class _Report:
    """The result of a restore: its facts for --json, its lines of text, and its warnings."""

    def __init__(self, plan: RestorePlan, done: Recovery, data: str) -> None:
        backup = plan.backup
        self.facts: dict[str, Any] = asdict(done) | {
            "backup": backup_json(backup),
            "lacking": [],
            "revoked_tokens": plan.revoked_tokens,
            "requires_tokens": plan.requires_tokens,
        }
        self.lines = [
            f"restored backup {time_text(backup.timestamp)} of cluster {backup.cluster_id}",
            f"to {os.path.abspath(data)}",
        ]
        self.warnings = [f"warning: {each}" for each in dict.fromkeys(plan.warnings)]
        self._last_index = done.last_index
        self._data = data

    def add_archive(self, plan: ArchiveReplay) -> None:
        end_ms = plan.range.last_timestamp
        self.facts["archive"] = {
            "timestamp": plan.timestamp,
            "is_at_end": plan.is_at_end,
            "complete_until": end_ms,
        }
        self.lines += [
            f"and the archive up to index {self._last_index}, {time_text(plan.timestamp)}"
        ]
        if plan.is_at_end:
            self.lines += [
                f"the archive ends there: changes after {time_text(end_ms)} may be missing"
            ]

    def add_next_backup(
        self, plan: BackupRollForward, until: RestorePoint | None, command: str
    ) -> None:
        """Add what a roll-forward did. `command` restores the earlier backup alone."""
        self.facts["lacking"] = sorted(plan.lacking)
        if until != RestorePoint(plan.backup.timestamp):
            self.lines += [f"and the records up to {until}, from the next backup"]
        self.lines += [
            f"{name} may lack records: it was deleted, trimmed or compacted before that backup"
            for name in sorted(plan.lacking)
        ]
        if differences := plan.differences.warnings():
            self.warnings += [
                *differences,
                "to restore the earlier backup alone, which is consistent,"
                f" empty {self._data} and run:",
                f"  {command}",
                "with `cute backup follow`, any moment can be restored exactly",
            ]
            self.facts["differences"] = plan.differences._asdict() | {
                "may_be_torn": plan.differences.may_be_torn,
                "command": command,
            }


def _check_single_target(
    until: RestorePoint | None, index: int | None, deleted: str | None, *, no_archive: bool
) -> None:
    """Raise click.UsageError if the options that end a restore contradict each other."""
    if index is not None and (until is not None or no_archive):
        raise click.UsageError("--until-index cannot be combined with --until or --no-archive")
    if deleted is not None and (until is not None or index is not None or no_archive):
        raise click.UsageError(
            "--until-deleted cannot be combined with --until, --until-index or --no-archive"
        )


def _warn(lines: list[str]) -> None:
    """Write to stderr, after everything that was printed so far."""
    sys.stdout.flush()
    for line in lines:
        click.echo(line, err=True)
