"""The failures of one attempt at one node, over either protocol."""

from __future__ import annotations


class NotSent(Exception):
    """No connection: the request certainly never reached the node."""


class NoAnswer(Exception):
    """The request may have been applied, but its response did not arrive."""
