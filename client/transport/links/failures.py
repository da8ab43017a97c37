"""The failures of one attempt at one node, over either protocol."""

from __future__ import annotations

from ...errors import Refused


class NotSent(Exception):
    """No connection: the request certainly never reached the node."""


class RefusedByProxy(NotSent):
    """A proxy refused the request."""

    def __init__(self, refusal: Refused) -> None:
        super().__init__(refusal.detail)
        self.refusal = refusal


class NoRoute(NotSent):
    """A gateway responded in the node's place: it is starting, or it lacks this route."""

    def __init__(self, status: int) -> None:
        super().__init__(f"response is not from a node: HTTP status {status}")
        self.status = status


class Withdrawn(NotSent):
    """A call of a shared request was cancelled before the request was sent."""


class NoResponse(Exception):
    """The request may have been applied, but its response did not arrive."""
