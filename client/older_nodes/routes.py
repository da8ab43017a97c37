"""The lifetime of a route without an id, against which nodes check no append."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..transport.routes import Route


def unchecked_lifetime_s(route: Route, refresh_s: float) -> float:
    """Return for how long after its request the route may be used for newly accepted records.

    That of a compacted topic serves only earlier ones: a tombstone would miss a misplaced value.
    """
    return 0.0 if route.is_compacted else refresh_s
