"""The routes by which `cute backup restore-stream` stages a saved stream, and publishes it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import msgspec
from aiohttp import web
from msgspec.structs import replace

from cute_logger.common.partitioners import PARTITIONERS
from cute_logger.common.partitions import is_bare
from cute_logger.replication.model.restores import (
    NO_TOKENS,
    PIECE_ROWS_MAX,
    Label,
    Piece,
    SavedBatch,
    SavedIndex,
    StreamOutline,
)
from cute_logger.replication.state.index_definitions import BLOOM, BTREE
from cute_logger.replication.state.key_marks import ROUTED_KEYS
from cute_logger.replication.state.settings import without_later_defaults
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.record import packed_length
from cute_logger.storage.errors import CorruptBatch

from ...requests.names import checked_index, checked_name
from ...requests.problems import invalid
from ...requests.queries import Count, WriteQuery
from ...stream_settings import StreamConfigError, complete_stream_config
from ..request import Request
from ..responses import respond


class RunBody(msgspec.Struct, forbid_unknown_fields=True):
    stream: str
    """The name that the restored stream gets."""
    run: Label
    """A random id, the same in all requests of one run of the command."""


class BeginBody(RunBody):
    outline: StreamOutline
    """The saved stream without its records, keys and groups."""
    requires_tokens: bool = False
    """If true, a node without a root token refuses the restore, with the `reason` `no_tokens`."""


class PieceBody(RunBody):
    sequence: Count
    """Number of the run's earlier pieces. A repeated one changes nothing."""
    piece: Piece
    """The next parts of the saved stream."""


class PublicationBody(RunBody):
    source: Label
    """The outline's `source`."""
    pieces: Count
    """Number of the run's pieces."""


class Published(msgspec.Struct):
    id: str
    """The restored stream's id."""


async def begin_restore(request: Request, query: WriteQuery, body: BeginBody) -> web.Response:
    """Begin or resume the restore of a stream.

    It ends any other run for this name, and keeps that run's batches if the source is the same. A
    restore that gets no piece for an hour is discarded.
    """
    name, outline = _checked_stream(body), body.outline
    if body.requires_tokens and request.context.access.is_open:
        raise invalid("requires_tokens", "this node has no root token", reason=NO_TOKENS)
    for partition in outline.partitions:
        for index in partition.indexes:
            _check_index(index)
    first = outline.first_config
    outline = replace(
        outline,
        config=_stored_config("config", outline.config),
        first_config=None if first is None else _stored_config("first_config", first),
    )
    restores = request.context.live_replica().restores
    progress = await restores.begin(name, body.run, outline, timeout_s=query.timeout_ms / 1000)
    return respond(request, progress)


async def stage_piece(request: Request, query: WriteQuery, body: PieceBody) -> web.Response:
    """Add a piece to the restore of a stream. No reader sees it before the publication."""
    name, piece = _checked_stream(body), body.piece
    if piece.row_count > PIECE_ROWS_MAX:
        raise invalid("piece", f"expected at most {PIECE_ROWS_MAX} rows, got {piece.row_count}")
    await request.context.unpacking.run(partial(_check_piece, piece))
    await request.context.live_replica().restores.stage(
        name, body.run, body.sequence, piece, timeout_s=query.timeout_ms / 1000
    )
    return web.Response(status=204)


async def publish_restore(
    request: Request, query: WriteQuery, body: PublicationBody
) -> web.Response:
    """Make a complete restore a stream, with all its partitions, keys and groups at once.

    It replaces an unused stream of that name that never had a record. A retry returns 200.
    """
    info, is_new = await request.context.live_replica().restores.publish(
        _checked_stream(body), body.run, body.source, body.pieces, timeout_s=query.timeout_ms / 1000
    )
    return respond(request, Published(info.id), status=201 if is_new else 200)


async def discard_restore(request: Request, query: WriteQuery, body: RunBody) -> web.Response:
    """Discard the restore of a stream, if this run has one."""
    await request.context.live_replica().restores.discard(
        _checked_stream(body), body.run, timeout_s=query.timeout_ms / 1000
    )
    return web.Response(status=204)


def _checked_stream(body: RunBody) -> str:
    name = checked_name("stream", body.stream, writes=True)
    if not is_bare(name):
        raise invalid("stream", f"expected the name of a whole stream, got the partition {name}")
    return name


def _stored_config(
    field: str, given: Mapping[str, int | str | bool]
) -> dict[str, int | str | bool]:
    settings = dict(given)
    has_routed = given.get(ROUTED_KEYS) in PARTITIONERS
    marks = {ROUTED_KEYS: settings.pop(ROUTED_KEYS)} if has_routed else {}
    try:
        return without_later_defaults(complete_stream_config(settings)) | marks
    except StreamConfigError as error:
        raise invalid(f"outline.{field}.{error.name[:100]}", str(error)) from error


def _check_index(index: SavedIndex) -> None:
    checked_index("name", index.name)
    if index.kind not in (BTREE, BLOOM):
        raise invalid("kind", f"expected {BTREE} or {BLOOM}, got {index.kind[:50]!r}")


def _check_piece(piece: Piece) -> None:
    """Raise Problem for an invalid group name or batch. Blocks."""
    for group in {each.group for each in piece.positions} | {each.group for each in piece.queues}:
        checked_name("group", group, writes=False)
    for batch in piece.batches:
        try:
            _check_batch(batch)
        except CorruptBatch as error:
            raise invalid("body", error.reason) from error


def _check_batch(saved: SavedBatch) -> None:
    """Check that a batch's body is what its fields say. Raises Problem, CorruptBatch."""
    if saved.count > saved.span:
        raise invalid("count", f"expected at most the span, {saved.span}, got {saved.count}")
    batch = build_batch(
        saved.body,
        codec=saved.codec,
        count=saved.count,
        span=saved.span,
        base_offset=saved.base_offset,
        timestamp=0,
        max_timestamp=0,
    )
    unpacked = batch.unpacked()
    # Before the rows are decoded: their number bounds the memory for that.
    if (count := packed_length(msgspec.Raw(unpacked))) != saved.count:
        raise invalid("count", f"expected the body's number of records, {count}, got {saved.count}")
    offsets, rows = batch.rows(unpacked)
    times = [timestamp for *_, timestamp in rows if timestamp is not None]
    if len(times) < len(rows):
        raise invalid("body", "expected a timestamp in every record")
    if (newest := max(times, default=0)) != saved.max_timestamp:
        raise invalid("max_timestamp", f"expected {newest}, got {saved.max_timestamp}")
    if (first := offsets[0] if offsets else 0) != saved.first_offset:
        raise invalid("first_offset", f"expected {first}, got {saved.first_offset}")
