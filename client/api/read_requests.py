"""The requests for a page and for a key's newest record, alone or shared with other reads."""

from __future__ import annotations

from typing import Any

import msgspec

from ..models.streams import Page, parse_page
from ..parameters.arguments import checked_stream
from ..protocol import wire
from ..record import Record
from ..transport.caller import ClusterCaller
from ..transport.calls.call import Call
from ..transport.calls.freshness import Freshness
from ..transport.calls.retry import Attempts
from .read_options import ReadOptions


def page_call(stream: str, options: ReadOptions) -> Call:
    return Call(
        "GET",
        wire.build_path("v1", "streams", checked_stream(stream), "records"),
        query=options.query(),
        headers={} if options.stream_id is None else {wire.STREAM_ID_HEADER: options.stream_id},
        wait_s=options.wait_ms / 1000,
        freshness=Freshness(options.min_index, options.after),
        is_inline=not options.wait_ms,
        hedge="scan" if options.is_filtered else None,
    )


class PageRead(msgspec.Struct, frozen=True, gc=False):
    """All of a read that `is_small` but its offset."""

    stream: str
    limit: int
    consistency: str
    max_lag_ms: int | None
    after: int | None
    min_index: int
    stream_id: str | None

    @staticmethod
    def of(stream: str, options: ReadOptions) -> PageRead:
        return PageRead(
            checked_stream(stream),
            options.limit,
            options.consistency,
            options.max_lag_ms,
            options.after,
            options.min_index,
            options.stream_id,
        )

    def call_for(self, item: int) -> Call:
        options = msgspec.structs.asdict(self)
        return page_call(options.pop("stream"), ReadOptions(item, **options))

    def decode(self, body: Any) -> Page:
        return parse_page(body, stream=self.stream)


class KeyRead(msgspec.Struct, frozen=True, gc=False):
    """All of a `get` but its key."""

    stream: str
    query: tuple[tuple[str, wire.Parameter], ...]
    after: int | None

    def call_for(self, item: bytes) -> Call:
        # The key is a parameter, because proxies decode paths, merge slashes and resolve dots.
        path = wire.build_path("v1", "streams", self.stream, "keys")
        query = dict(self.query, key=item)
        return Call.read(path, query, Freshness(after=self.after), is_inline=True)

    def decode(self, body: Any) -> Record:
        record = wire.decode_record(body)
        stream = body.get("stream")
        return record if stream is None else msgspec.structs.replace(record, stream=stream)


async def request_key(
    caller: ClusterCaller, form: KeyRead, key: bytes, attempts: Attempts
) -> Record:
    """Return the newest record of a key."""
    if caller.shared_reads.is_concurrent():
        found: Record | None = await caller.shared_reads.read(form, key, attempts.deadline)
        if found is not None:
            return found
    return await caller.call(form.call_for(key), attempts, form.decode)
