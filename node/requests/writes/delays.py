"""The refusal of a delayed job that its stream's retention would remove before it is due."""

from __future__ import annotations

from collections.abc import Mapping

from cute_logger.common.moments import NOT_BEFORE, due_header, due_ms, moment_text
from cute_logger.replication.state.settings import has_delete_policy, is_immutable

from ..context import Context
from ..problems import invalid


def due_time(headers: Mapping[str, object], timestamp: int | None) -> int:
    """Return the time in ms at which a new job is due; 0 for any other record.

    A record with a timestamp may be the copy of a stored one, which must never be refused.
    """
    if timestamp is not None or (name := due_header(headers)) is None:
        return 0
    try:
        return due_ms(headers[name])
    except ValueError:
        return 0


def check_delay(context: Context, stream: str, due: int) -> None:
    """Raise Problem `invalid_request` if the stream does not keep a new record until `due`."""
    if not due:
        return
    config = context.stream_config(stream)
    kept_ms = int(config.get("retention.ms", -1))
    is_early = 0 <= kept_ms < due - context.live_replica().writes.wall_ms()
    if is_early and has_delete_policy(config) and not is_immutable(config):
        raise invalid(
            NOT_BEFORE,
            f"a job is due at {moment_text(due)}, but stream {stream} would remove it before that:"
            f" its retention.ms is {kept_ms}. Raise that setting, or shorten the delay",
        )
