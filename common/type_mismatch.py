"""The report that a term missed values because of their type; nodes send it with a page."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

_LISTED_MAX: Final = 16


class TypeMismatch(msgspec.Struct, frozen=True):
    """A term that missed values because of their type, as `status>=500` misses the text "503"."""

    term: str
    """The term, as it can be written in a filter."""
    detail: str
    """An explanation for people; its wording may change."""
    instead: str | None = None
    """A term that covers those values too; null if there is none."""


def listed_mismatches(found: Iterable[TypeMismatch]) -> list[TypeMismatch] | UnsetType:
    """Return a page's field `type_mismatches`, which is missing if there are none."""
    return sorted(found, key=lambda each: (each.term, each.detail))[:_LISTED_MAX] or UNSET
