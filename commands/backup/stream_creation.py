"""Creating the stream that a restore fills, so that its programs can start again.

`create_stream` accepts each setting's current value, and its value at creation. So the stream is
created with its first settings, and altered while it is still empty: those never apply to a record.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from cute_logger.client import (
    AsyncClient,
    Forbidden,
    InvalidRequest,
    StreamExists,
    StreamInfo,
    UnknownStream,
)
from cute_logger.client.internal import admin_tokens
from cute_logger.common.log_lines import LOG_STREAM_CONFIG
from cute_logger.node.stream_settings import with_defaults
from cute_logger.replication import levels
from cute_logger.replication.model.types import StreamConfig
from cute_logger.replication.state import settings as policy
from cute_logger.replication.state.stream import Stream

from .stream_source import SavedStream

ATTEMPTS = 5
"""Number of creations, since a short `delete.idle.ms` can delete a stream before it is altered."""


class TargetCreator:
    """Creates the stream `target` for the records of `saved`, with the settings `config`."""

    def __init__(
        self, client: AsyncClient, saved: SavedStream, target: str, config: StreamConfig
    ) -> None:
        self._client = client
        self._saved = saved
        self._target = target
        self._config = config

    async def create(self, warn: Callable[[str], None]) -> None:
        """Create the stream, unless it exists.

        Raises StreamExists if it has other settings, and cannot get these.
        """
        if await self._exists():
            with suppress(StreamExists):  # it may still have the first settings
                await self._create_with(self._config)
                return
        first = _first_settings(self._saved.stream, self._config)
        if first == with_defaults(self._config):
            await self._create_with(self._config)
        elif obstacle := await self._create_in_two_steps(first):
            await self._create_with(self._config)
            warn(
                f"{self._target} does not remember its first settings, so a program that creates it"
                f" with those needs exist_ok=True: {obstacle}"
            )

    async def _exists(self) -> bool:
        try:
            await self._client.stream(self._target)
        except UnknownStream:
            return False
        return True

    async def _create_with(self, config: StreamConfig) -> StreamInfo:
        count = len(self._saved.partitions)
        return await self._client.create_stream(
            self._target,
            policy.without_later_defaults(config),
            partitions=count if count > 1 else None,
        )

    async def _create_in_two_steps(self, first: StreamConfig) -> str | None:
        """Create the stream with `first`, and alter it; or return what prevents that."""
        later = policy.without_later_defaults(first).keys() & policy.LATER_SETTINGS
        level = max([levels.FIRST_SETTINGS, *(policy.LATER_SETTINGS[key].level for key in later)])
        if ((await self._client.cluster()).feature_level or 0) < level:
            return f"the cluster is below feature level {level}"
        if not await _is_admin(self._client):
            return "the token is not an admin's"
        for _ in range(ATTEMPTS):
            was_there = await self._exists()
            try:
                there = await self._create_with(first)
            except InvalidRequest as error:  # a value that only newer nodes accept
                return error.detail
            with suppress(UnknownStream):
                if not was_there or await self._is_empty(there):
                    await self._apply_saved_settings(with_defaults(there.config), first)
                return None
        return f"{policy.DELETE_IDLE} deletes it at once"

    async def _is_empty(self, stream: StreamInfo) -> bool:
        for name in stream.partitions or [stream.name]:
            if (await self._client.stream(name)).high_watermark:
                return False
        return True

    async def _apply_saved_settings(self, there: StreamConfig, first: StreamConfig) -> None:
        """Alter the empty stream. A value that an operator has set stays, unless records suffer."""
        has_records = any(each.start < each.end for each in self._saved.partitions)
        changes = {
            key: value
            for key, value in with_defaults(self._config).items()
            if there[key] != value
            and (there[key] == first[key] or (has_records and _may_keep_less(key, there, value)))
        }
        if fixed := policy.forbidden_change(there, changes):
            raise StreamExists(f"{self._target} exists and is immutable, with another {fixed}")
        if changes:
            await self._client.alter_stream(self._target, changes)


def _first_settings(saved: Stream, config: StreamConfig) -> StreamConfig:
    """Return the values that `create_stream` has to accept besides those of `config`."""
    last, restored = with_defaults(saved.config), with_defaults(config)
    first = with_defaults(saved.first_config or saved.config)
    if first != with_defaults(LOG_STREAM_CONFIG):  # by those, nodes recognize a stream of logs
        # A limit that the restore lifts may be back at its first value; its last one then fits in.
        first |= {key: last[key] for key in restored if first[key] == restored[key]}
    # A copy must be deletable, and an immutable stream cannot be made so.
    first[policy.IMMUTABLE] = policy.is_immutable(first) and policy.is_immutable(config)
    return first


def _may_keep_less(key: str, there: StreamConfig, saved: int | str | bool) -> bool:
    """Return whether the stream's value of `key` may remove records that `saved` would keep."""
    if key in policy.RETENTION:
        limit, saved_limit = int(there[key]), int(saved)
        return limit >= 0 and not 0 <= saved_limit <= limit
    return key in (*policy.KEPT, policy.DELETE_IDLE)


async def _is_admin(client: AsyncClient) -> bool:
    try:
        with suppress(InvalidRequest):  # a node before 0.14.0, after it has checked the role
            await admin_tokens(client)
    except Forbidden:
        return False
    return True
