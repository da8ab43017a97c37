"""Requests for a leader of 0.16.0, which knows `NAME@0` only by the bare name."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import msgspec

from ...common.partitions import FIRST_PARTITION_HEADER
from ...replication.model.partitions import FIRST_SUFFIX
from ..requests.names import GROUP_NAME
from .request import Outgoing, Request

_IN_PATH: Final = re.compile(r"(/v1(?:/groups/[^/?]+)?/streams/)([^/?]+)(?:@|%40)0(?=[/?]|\Z)")


def with_bare_names(request: Request, outgoing: Outgoing) -> Outgoing:
    """Return the request with the bare name for each `NAME@0` in its path and body.

    The header `Cute-First-Partition` keeps its meaning if the feature level has risen meanwhile.
    """
    names: set[str] = set()

    def to_bare(name: str, place: str | None = None) -> str:
        bare = name.removesuffix(FIRST_SUFFIX)
        if bare == name or not GROUP_NAME.fullmatch(bare):
            return name
        names.add(place or name)
        return bare

    path, body = outgoing.path, outgoing.body
    if found := _IN_PATH.match(path):
        path = found[1] + to_bare(found[2] + FIRST_SUFFIX) + path[found.end() :]
    rename = request.traits.rename_in_body
    if rename is not None and FIRST_SUFFIX.encode() in body:
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):  # the leader refuses it
            renamed = rename(request, body, to_bare)
            body = renamed if names else body
    if not names:
        return outgoing
    listed = ",".join(names.union(request.first_partitions))
    headers = {**outgoing.headers, FIRST_PARTITION_HEADER: listed}
    return outgoing._replace(path=path, body=body, headers=headers)
