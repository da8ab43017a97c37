"""Idempotent producers: registration of an id and an epoch."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from ...requests.names import PRODUCER_CHARS_MAX
from ...requests.nulls import Null, NullAsAbsent
from ...requests.queries import WriteQuery
from ..request import Request
from ..responses import respond


class ProducerBody(NullAsAbsent, forbid_unknown_fields=True):
    name: Annotated[str, Meta(min_length=1, max_length=PRODUCER_CHARS_MAX)] | UnsetType | Null = (
        UNSET
    )
    """A name for the producer. Registering it fences its previous holder."""


class Registered(msgspec.Struct):
    id: int
    """The producer's id."""
    epoch: int
    """The producer's epoch, larger than that of the name's previous holder."""


async def register_producer(
    request: Request, query: WriteQuery, body: ProducerBody
) -> web.Response:
    """Register a producer, whose appends are idempotent.

    The producer numbers its batches from 0 in each stream. A `name` fences the producer that
    registered it before, whose appends are then refused.
    """
    if not isinstance(body.name, UnsetType):
        request.caller.check("write", group=body.name)
    producer_id, epoch = await request.context.live_replica().producers.register(
        None if isinstance(body.name, UnsetType) else body.name,
        timeout_s=query.timeout_ms / 1000,
    )
    return respond(request, Registered(producer_id, epoch))
