"""The translation of `NAME@0` for clusters in which the bare name means the first partition.

Nodes of 0.16.0 refuse `NAME@0`. So until a response has shown the feature level from which a
topic's name means the whole topic, requests have the bare name, and a header that keeps its meaning
if the level has risen meanwhile.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import msgspec

from ....common.client_names import APPENDS_TO_HEADER
from ....common.partitions import FIRST_PARTITION_HEADER, part_place
from ....common.shared_calls import ALSO_HEADER
from ...errors import PartitionRequired
from ...partitions import FIRST_SUFFIX, first_partition, partition_required, stored_name
from ...protocol import wire

if TYPE_CHECKING:
    from .call import Call

TOPICS_LEVEL: Final = 10
"""The feature level from which nodes take a topic's name for the whole topic."""

_ENCODED_SUFFIX: Final = wire.percent_encode(FIRST_SUFFIX)
_TRANSACTION: Final = msgspec.msgpack.Decoder(dict[str, list[dict[str, msgspec.Raw]]])


def with_bare_names(call: Call) -> Call:
    """Return the HTTP request with the bare name in place of each `NAME@0`."""
    names: set[str] = set()

    def bare(name: Any, place: str | None = None) -> Any:
        if not (isinstance(name, str) and name.endswith(FIRST_SUFFIX)):
            return name
        names.add(place or name)
        return name.removesuffix(FIRST_SUFFIX)

    path, body = call.path, call.body
    query, headers = {**call.query}, {**call.headers}
    prefix, name, rest = _split_path(path)
    # A position in the global order begins with `@`, and its patterns keep their `@0`.
    is_first = name.endswith(_ENCODED_SUFFIX) and name.count("%") == 1
    # Nodes refuse to create, alter or delete a partition; by the bare name they would obey.
    if is_first and (rest or call.method == "GET"):
        path = prefix + bare(name.replace(_ENCODED_SUFFIX, FIRST_SUFFIX)) + rest
    if "stream" in query:
        query["stream"] = bare(query["stream"])
    if APPENDS_TO_HEADER in headers:
        headers[APPENDS_TO_HEADER] = stored_name(headers[APPENDS_TO_HEADER])
    if body is not None and path == "/v1/tx" and FIRST_SUFFIX.encode() in body:
        transaction: dict[str, list[dict[str, Any]]] = _TRANSACTION.decode(body)
        for kind, parts in transaction.items():
            for at, part in enumerate(parts):
                name = msgspec.msgpack.decode(part["stream"])
                part["stream"] = name if name.startswith("@") else bare(name, part_place(kind, at))
        body = msgspec.msgpack.encode(transaction)
    if not names:
        return call
    headers[FIRST_PARTITION_HEADER] = ",".join(sorted(names))
    return replace(call, path=path, query=query, headers=headers, body=body)


def partial_read_refusal(call: Call, count: int) -> PartitionRequired | None:
    """Return the refusal of a read by a topic's name, which a node has served from the first of
    `count` partitions; None if the call is no such read.
    """
    _, name, rest = _split_path(call.path)
    if call.writes or rest in ("", "/partitioner") or "%" in name:
        return None
    return partition_required(name, count)


def with_partition_names(call: Call, body: Any, count: int) -> Any:
    """Return a response from below the level of topics, with `NAME@0` in place of a bare name.

    That applies if the call has named it so, or if the response shows `count` > 1 partitions.
    """
    if isinstance(body, list) and ALSO_HEADER in call.headers:
        return [with_partition_names(call, each, count) for each in body]
    if not isinstance(body, dict):
        return body
    if call.path == "/v1/tx":
        names = _first_partitions_in(call.body or b"")
        kinds = [kind for kind in ("appends", "commits") if isinstance(body.get(kind), list)]
        return body | {kind: [_renamed(part, names) for part in body[kind]] for kind in kinds}
    if count == 1 and _ENCODED_SUFFIX not in call.path:
        return body
    name = _split_path(call.path)[1]
    if count > 1 or name.endswith(_ENCODED_SUFFIX):
        return _renamed(body, [name.removesuffix(_ENCODED_SUFFIX)])
    return body


def _first_partitions_in(transaction: bytes) -> set[str]:
    """Return the stored name of each `NAME@0` that a transaction names."""
    if FIRST_SUFFIX.encode() not in transaction:
        return set()
    parts = chain.from_iterable(_TRANSACTION.decode(transaction).values())
    names: set[str] = {msgspec.msgpack.decode(part["stream"]) for part in parts}
    return {stored_name(name) for name in names if name.endswith(FIRST_SUFFIX) and name[0] != "@"}


def _renamed(part: Any, names: Container[str]) -> Any:
    if isinstance(part, dict) and isinstance(name := part.get("stream"), str) and name in names:
        return part | {"stream": first_partition(name)}
    return part


def _split_path(path: str) -> tuple[str, str, str]:
    """Split a path before and after its stream's name, which is empty if it has none."""
    segments = path.split("/")
    at = 5 if segments[2:3] == ["groups"] else 3
    if len(segments) <= at or segments[at - 1] != "streams":
        return path, "", ""
    prefix = "/".join(segments[:at]) + "/"
    return prefix, segments[at], path[len(prefix) + len(segments[at]) :]
