"""The call that reads the newest record of a key."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Literal

import msgspec

from ...common.partitions import partition_name
from ..errors import Gap, OffsetTrimmed, PartitionRequired
from ..models.descriptions import stream_info_from
from ..parameters.arguments import (
    checked_choice,
    checked_count,
    checked_stream,
)
from ..partitions import refuse_offsets
from ..protocol import wire
from ..record import Record, utf8
from ..transport.calls.call import Call
from .base import Calls
from .read_requests import KeyRead, request_key


class KeyReadCalls(Calls):
    """The part of `AsyncClient` that reads by key."""

    async def get(
        self,
        stream: str,
        key: bytes | str,
        *,
        as_of: int | None = None,
        partition: int | Literal["all"] | None = None,
        consistency: str | None = None,
        max_lag_ms: int | None = None,
        after: int | None = None,
        timeout: float | None = None,
    ) -> Record:
        """Return the newest record of a key, at or below offset `as_of` if that is given.

        A btree index on `key` makes this fast. `consistency` and `after` are as in `read_page`.
        Raises UnknownKey, also if that record is a tombstone; UnknownStream, OffsetTrimmed.

        On a topic it returns the key's last committed record of any partition, with its `stream`;
        `as_of` then raises PartitionRequired. A number as `partition` selects that partition, and
        raises UnknownStream if the topic has fewer. "all" sets `stream` on any stream.

        Raises Gap if that record lies outside its key's partition, and retention or a trim has
        removed later records from the key's partition: one of them may have replaced it.
        """
        if not isinstance(key, bytes | str):
            raise TypeError(f"key: expected bytes or str, got {type(key).__name__}")
        if as_of is not None:
            checked_count("as_of", as_of)
        consistency = self._consistency(consistency, is_local=after is not None)
        checked_stream(stream)
        key_bytes = utf8("key", key) if isinstance(key, str) else key
        if not key_bytes:
            raise ValueError("key: cannot look up an empty key; search for it with an index")
        query = self._consistency_params(consistency, max_lag_ms, after)
        if as_of is not None:
            query["as_of"] = as_of

        def get_from(name: str) -> Awaitable[Record]:
            form = KeyRead(name, (*query.items(),), after)
            return request_key(self._caller, form, key_bytes, self._new_attempts(timeout))

        if isinstance(partition, str):
            checked_choice("partition", partition, ("all",))
        elif partition is not None:
            name = partition_name(stream, checked_count("partition", partition))
            record = await get_from(checked_stream(name))
            if partition == 0:  # a stream with one partition has no number in its name
                describe = Call.read(wire.build_path("v1", "streams", stream))
                info = await self._caller.call(
                    describe, self._new_attempts(timeout), stream_info_from
                )
                name = name if info.partitions else stream
            return msgspec.structs.replace(record, stream=name)
        try:
            record = await get_from(stream)
        except PartitionRequired as refusal:
            refuse_offsets(refusal, as_of)
            raise
        except OffsetTrimmed as refusal:
            raise (_as_gap(refusal) if as_of is None else refusal) from None
        if partition is None:
            return record
        return msgspec.structs.replace(record, stream=record.stream or stream)


def _as_gap(refusal: OffsetTrimmed) -> Gap:
    return Gap(0, refusal.log_start_offset, facts=refusal.facts, detail=refusal.detail)
