"""Backups by the command of the newest release, which may not know the cluster's feature level."""

from __future__ import annotations

from support.builds import command_of, variables_of
from support.command import cute
from support.releases import RELEASES, has_history

from ..model import require
from ..run import Run, operation
from .backups import location_of


async def backup_by_a_release(run: Run) -> None:
    """Take a backup. A later `restore` verifies that it has the state that the archive leads to."""
    release = RELEASES[-1]
    variables = {"CUTE_SERVER": ",".join(run.cluster.urls), **variables_of(command_of(release))}
    done = await cute("backup", "create", location_of(run), **variables)
    require(done.code == 0, f"backup create of {release} exited with {done.code}: {done.stderr}")


if has_history():  # otherwise the model runs without this operation, instead of being skipped
    operation(weight=0.2)(backup_by_a_release)
