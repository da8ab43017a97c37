"""The warning that a filter missed values because of their type."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import msgspec

from ..common.partitions import topic_of
from ..common.type_mismatch import TypeMismatch
from ..common.where import first_name
from .host.loggers import get_logger

_log = get_logger(__name__)
_WARNED_MAX = 1000


class TypeNotes:
    """One client's warnings. They are logged, so neither `strict` nor `-W error` raises them."""

    def __init__(self) -> None:
        self.has_remedy = False
        """True once a warning has named a term to use instead."""
        self._warned: set[int] = set()
        """Hashes of the streams and fields that have had a warning; names may be long."""

    def report(self, streams: str, mismatches: Iterable[TypeMismatch]) -> None:
        """Log one mismatch for each field of a stream with its partitions, or of a pattern."""
        remedies_first = sorted(mismatches, key=lambda mismatch: mismatch.instead is None)
        for mismatch in remedies_first:
            key = hash((topic_of(streams), first_name(mismatch.term)))
            if key in self._warned or len(self._warned) >= _WARNED_MAX:
                continue
            self._warned.add(key)
            self.has_remedy |= mismatch.instead is not None
            _log.warning("in %s, %s", streams, mismatch.detail)

    def reporting[T](self, decode: Callable[[Any], T]) -> Callable[[Any], T]:
        """Return a decoder of one stream's pages that also reports their mismatches."""

        def decode_and_report(body: Any) -> T:
            if isinstance(body, dict) and "type_mismatches" in body:
                with suppress(msgspec.ValidationError):  # a warning must not fail the read
                    found = msgspec.convert(body["type_mismatches"], list[TypeMismatch])
                    self.report(str(body.get("stream")), found)
            return decode(body)

        return decode_and_report
