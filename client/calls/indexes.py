"""The calls of a client that concern secondary indexes: definitions, searches, keys."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

from ..answers.indexes import (
    IndexInfo,
    SearchPage,
    index_from,
    indexes_from,
    search_page_from,
)
from ..arguments import checked_choice, checked_count, checked_index, checked_stream
from ..errors import InvalidRequest, UnknownIndex
from ..protocol import wire
from ..record import Record
from ..signatures import takes_as
from ..transport.call import Call
from .base import each_record
from .read_options import CONSISTENCIES, ORDERS
from .terms import Term, TermCalls, index_path, text_of

KINDS = ("btree", "bloom")


class IndexCalls(TermCalls):
    """The part of `AsyncClient` that indexes use."""

    async def create_index(
        self,
        stream: str,
        name: str,
        on: str,
        *,
        kind: str = "btree",
        replace: bool = False,
        timeout: float | None = None,
    ) -> IndexInfo:
        """Give a stream an index on `key`, `header:NAME` or `value:/json/pointer`.

        Fine if it is there already. One of that name on something else is built anew if told to
        `replace` it, else InvalidRequest: conditions may rely on it. Appends go on, and searches
        are right from now on. Raises UnknownStream.
        """
        checked_choice("kind", kind, KINDS)
        body = wire.json_body({"kind": kind, "on": on})
        call = Call("PUT", index_path(stream, name), body=body, writes=True, tells_timeout=True)
        if replace:
            told = dataclasses.replace(call, query={"replace": 1})
            try:
                return await self._caller.call(told, self._attempts(timeout), index_from)
            except InvalidRequest as refusal:
                if refusal.facts.get("field") != "replace":
                    raise
                # An older node does it unasked.
        return await self._caller.call(call, self._attempts(timeout), index_from)

    async def drop_index(self, stream: str, name: str, *, timeout: float | None = None) -> None:
        """Remove an index; the records stay. Raises UnknownStream, UnknownIndex."""
        attempts = self._attempts(timeout)
        call = Call("DELETE", index_path(stream, name), writes=True, tells_timeout=True)
        try:
            await self._caller.call(call, attempts, lambda body: None)
        except UnknownIndex:
            # The repeat of a removal that was carried out finds nothing any more.
            if not attempts.unanswered:
                raise

    async def index(self, stream: str, name: str, *, timeout: float | None = None) -> IndexInfo:
        """Return an index and how far it is built. Raises UnknownStream, UnknownIndex."""
        call = Call("GET", index_path(stream, name), query=self._freshness())
        return await self._caller.call(call, self._attempts(timeout), index_from)

    async def indexes(self, stream: str, *, timeout: float | None = None) -> list[IndexInfo]:
        """Return all indexes of a stream. Raises UnknownStream."""
        path = wire.path_of("v1", "streams", checked_stream(stream), "indexes")
        call = Call("GET", path, query=self._freshness())
        return await self._caller.call(call, self._attempts(timeout), indexes_from)

    async def search_pages(
        self,
        stream: str,
        index: str,
        *,
        eq: Term | None = None,
        ge: Term | None = None,
        lt: Term | None = None,
        prefix: bytes | str | None = None,
        order: str = "asc",
        limit: int = 500,
        cursor: str | None = None,
        consistency: str = "local",
        max_lag_ms: int | None = None,
        after: int | None = None,
        timeout: float | None = None,
    ) -> AsyncGenerator[SearchPage, None]:
        """Yield the pages of a search; `search_page` tells what the terms mean."""
        checked_choice("consistency", consistency, CONSISTENCIES)
        checked_choice("order", order, ORDERS)
        query: dict[str, int | str | bytes | None] = {
            "index": checked_index(index),
            "prefix": text_of("prefix", prefix),
            "order": None if order == "asc" else order,
            "limit": checked_count("limit", limit, least=1),
        }
        query |= await self._terms(stream, index, {"eq": eq, "ge": ge, "lt": lt}, timeout)
        query |= self._freshness(consistency, max_lag_ms, after)
        path = wire.path_of("v1", "streams", checked_stream(stream), "search")
        while True:
            call = Call("GET", path, query=query | {"cursor": cursor})
            page = await self._caller.call(call, self._attempts(timeout), search_page_from)
            self._caller.session.see(page.index)
            yield page
            cursor = page.cursor
            if cursor is None:
                return

    @takes_as(search_pages)
    async def search_page(self, *args: Any, **terms: Any) -> SearchPage:
        """Return some records whose value is `eq`, or in `[ge, lt)`, or begins with `prefix`.

        A str is a text, an int a number: "4711" finds no 4711 in JSON, nor the other way round.
        With `eq` they come by offset, oldest or (`desc`) newest first, else by value. A page may be
        short, even empty, and have a cursor. A bloom index takes `eq` alone. Raises UnknownStream,
        UnknownIndex, InvalidRequest, or Unavailable while an index is being built whose order would
        need a look at too many records.
        """
        async with aclosing(self.search_pages(*args, **terms)) as pages:
            return await anext(pages)

    @takes_as(search_pages)
    def search(self, *args: Any, **terms: Any) -> AsyncGenerator[Record, None]:
        """Yield all records that the index finds, `limit` of them from a call.

        `search_page` tells what the terms mean.
        """
        return each_record(self.search_pages(*args, **terms))
