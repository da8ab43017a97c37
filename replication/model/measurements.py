"""Bounds the measurements in a message, since disks and clocks can report any value.

Encoding fails for an integer beyond 64 bits, which would stop the sender. A peer closes the link
at one that is negative, or beyond 63 bits.
"""

from __future__ import annotations

from typing import Any

import msgspec

from ...storage.numbers import clamp


def bounded[T: msgspec.Struct](message: T) -> T:
    """Return a copy of `message` with each integer, at any depth, in the range of `Number`."""
    return type(message)(*map(_bounded_field, msgspec.structs.astuple(message)))


def _bounded_field(value: Any) -> Any:
    kind = type(value)
    if kind is int:
        return clamp(value)
    if kind is dict:
        return {key: _bounded_field(item) for key, item in value.items()}
    if kind is tuple or kind is list:
        return kind(map(_bounded_field, value))
    if isinstance(value, tuple):  # a named tuple
        return kind(*map(_bounded_field, value))
    return bounded(value) if isinstance(value, msgspec.Struct) else value
