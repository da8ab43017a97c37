"""Arguments and output shared by the backup commands."""

from __future__ import annotations

import re

import click

from cute_logger.common.moments import LocalTimeMode, moment_text, parse_position
from cute_logger.common.partitions import stored_name
from cute_logger.node.requests.names import STREAM_NAME

from ...backup.catalog import Backup, time_text
from ...backup.point_in_time import RestorePoint
from ..shared.option_types import ParamType

url_argument = click.argument("url", metavar="URL")

_EARLIEST_MS = 10**12
"""The year 2001. A smaller number is a time in seconds, or a date without its dashes."""
_LATEST_MS = 253_402_200_000_000
"""The year 9999, the last that a backup's name can have."""


def backup_json(backup: Backup) -> dict[str, object]:
    """Return a backup as `--json` shows it."""
    return {
        "time": time_text(backup.timestamp),
        "timestamp": backup.timestamp,
        "cluster_id": backup.cluster_id,
        "index": backup.index,
        "bytes": backup.bytes,
        "streams": backup.streams,
    }


class RestorePointType(ParamType[RestorePoint]):
    """A time, or a stream's name and an offset."""

    name = "TIME|STREAM:OFFSET"

    def convert(
        self, value: str | RestorePoint, param: click.Parameter | None, ctx: click.Context | None
    ) -> RestorePoint:
        if isinstance(value, RestorePoint):
            return value
        try:
            timestamp = parse_position(value, LocalTimeMode.ALL)
        except ValueError as error:
            stream, _, offset = value.partition(":")
            stream = stored_name(stream)
            if STREAM_NAME.fullmatch(stream) and re.fullmatch("[0-9]{1,18}", offset, re.ASCII):
                return RestorePoint(stream=stream, offset=int(offset))
            self.fail(f"{error}; not an offset such as orders:1000 either", param, ctx)
        if timestamp < _EARLIEST_MS:
            reason = f"{value!r} is {moment_text(timestamp)}, before any backup"
            if value.startswith("@") and ctx is not None and ctx.command.name == "restore":
                reason += f"; for a Raft index, use --until-index {value[1:]}"
            self.fail(reason, param, ctx)
        return RestorePoint(min(timestamp, _LATEST_MS))
