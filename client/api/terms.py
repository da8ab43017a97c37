"""Search terms, the values that a search or a `NoMatch` looks for, in their wire form.

A node takes a term as text. Only on a `value:` index, which also holds numbers, it parses the term
as JSON: 4711 is the number, "4711" in quotes the text. So a string that would parse as a number,
true, false or null is sent with its type. Older versions do not support types: while a node may run
one, the client looks the secondary index up, and quotes such a string if the index is on a
`value:`.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TypeAlias

from ..arguments import checked_index, checked_stream
from ..errors import ConditionFailed, InvalidRequest
from ..models.conditions import Condition, NoMatch
from ..models.indexes import index_from
from ..models.streams import stream_info_from
from ..protocol import wire
from ..transport.call import Call
from ..transport.retry import Attempts
from .base import Calls
from .query_items import encodable_term

Term: TypeAlias = bytes | str | float | bool
"""A search term. A str or bytes is text; on a `value:` index '"5"', in quotes, is the text 5 too.
"""

_SCALAR = re.compile(
    r"[ \t\r\n]*(?:true|false|null|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?)[ \t\r\n]*"
)
"""Matches a JSON number, boolean or null. A JSON decoder is not used for this test, because it
would reject huge numbers and fail on deeply nested arrays.
"""
TYPES_LEVEL = 6
"""Lowest feature level at which all nodes accept the `type` of a term."""
CONDITION_LISTS_LEVEL = 5
"""Lowest feature level at which all nodes accept several conditions of one kind."""


class TypedTerm(str):
    """A search term as the user typed it on a command line, sent without quoting or a type.

    On a `value:` index the node therefore parses 4711 as a number.
    """

    __slots__ = ()


class TermCalls(Calls):
    """The part of `AsyncClient` that adapts search terms and conditions to older nodes."""

    async def _term_params(
        self, stream: str, index: str, terms: Mapping[str, Term | None], timeout: float | None
    ) -> dict[str, bytes | str | None]:
        """Return search terms as query parameters.

        A string that a node could mistake for a JSON literal is sent with `type=text` where
        possible; otherwise it is quoted if the index is on JSON values.

        Raises TypeError, ValueError, UnknownIndex.
        """
        sent = {name: term_text(name, term) for name, term in terms.items() if term is not None}
        mistakable = [name for name in sent if is_ambiguous(terms[name])]
        if not mistakable:
            return sent
        if len(mistakable) == len(sent) and await self._supports_types(timeout):
            return sent | {"type": "text"}
        if await self._is_json_index(stream, index, timeout):
            sent |= {name: _quoted(sent[name]) for name in mistakable}
        return sent

    async def _for_feature_level(
        self, stream: str, only_if: Condition | Sequence[Condition], timeout: float | None
    ) -> Sequence[Condition]:
        """Return the conditions in a form that the cluster's feature level supports.

        If the nodes do not support typed terms, a `NoMatch` string that looks like a JSON literal,
        such as "4711", is quoted for an index on JSON values.
        """
        worded: list[Condition] = []
        for each in only_if if isinstance(only_if, Sequence) else [only_if]:
            if not (
                isinstance(each, NoMatch) and is_ambiguous(each.eq)
            ) or await self._supports_types(timeout):
                worded.append(each)
                continue
            terms = [each.eq]
            if await self._is_json_index(stream, each.index, timeout):
                takes_both = self._caller.session.feature_level >= CONDITION_LISTS_LEVEL
                terms = [_quoted(each.eq), *(terms if takes_both else ())]
            worded += [replace(each, eq=TypedTerm(term)) for term in terms]
        return worded

    async def _check_stream_ids(
        self,
        refusal: InvalidRequest,
        ids: Sequence[tuple[str, str | None]],
        attempts: Attempts,
        *,
        is_transaction: bool = False,
    ) -> None:
        """Check `stream_id` conditions in the client, because a leader before 0.4.0 rejects them.

        `ids` has the stream name and the expected id of each append. Raises `refusal` if it is not
        about the `stream_id` field, and ConditionFailed if a stream has a different id.
        """
        is_about_ids = "stream_id" in f"{refusal.facts.get('field')} {refusal.detail}"
        if not is_about_ids or not any(wanted for _, wanted in ids):
            try:
                raise refusal
            finally:
                del refusal  # its traceback holds this frame: a cycle that would keep the body
        found: dict[str, str | None] = {}
        for at, (stream, wanted) in enumerate(ids):
            if wanted is not None and stream not in found:
                path = wire.build_path("v1", "streams", stream)
                call = Call.read(path, self._consistency_params("linearizable"))
                info = await self._caller.call(call, Attempts(attempts.deadline), stream_info_from)
                found[stream] = info.id
            if wanted is not None and wanted != found[stream]:
                detail = (
                    f"the condition is for stream id {wanted}, but {stream} has {found[stream]}"
                )
                part = {"part": "appends", "part_index": at} if is_transaction else {}
                raise ConditionFailed(detail, facts={"actual": -1, "id": found[stream], **part})

    async def _supports_types(self, timeout: float | None) -> bool:
        """Return whether all nodes support the `type` of a term; once true, it stays true."""
        session = self._caller.session
        if session.feature_level < TYPES_LEVEL:
            await self.cluster(timeout=timeout)
        return session.feature_level >= TYPES_LEVEL

    async def _is_json_index(self, stream: str, index: str, timeout: float | None) -> bool:
        call = Call.read(index_path(stream, index))
        found = await self._caller.call(call, self._new_attempts(timeout), index_from)
        return found.on.startswith("value:")


def index_path(stream: str, name: str) -> str:
    return wire.build_path("v1", "streams", checked_stream(stream), "indexes", checked_index(name))


def term_text(name: str, term: object) -> bytes | str | None:
    if term is None or isinstance(term, bytes | TypedTerm):
        return term
    if isinstance(term, str):
        return encodable_term(term)
    if isinstance(term, bool | int | float):
        if not math.isfinite(term):
            raise ValueError(f"{name}: expected a finite number, got {term}")
        return json.dumps(term)
    raise TypeError(f"{name}: expected bytes, str or a number, got {type(term).__name__}")


def is_ambiguous(term: object) -> bool:
    """Return whether a string would parse as a JSON number, boolean or null."""
    if not isinstance(term, bytes | str) or isinstance(term, TypedTerm):
        return False
    return bool(_SCALAR.fullmatch(term if isinstance(term, str) else term.decode("latin-1")))


def _quoted(text: bytes | str | float | None) -> str:
    assert isinstance(text, bytes | str)
    return json.dumps(text if isinstance(text, str) else text.decode())
