"""Requests with urllib, whose errors are open responses."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from urllib.error import HTTPError


@contextmanager
def closing_refusals() -> Iterator[None]:
    """Close an HTTPError that the block raises, or its warning would fail a later test."""
    try:
        yield
    except HTTPError as refusal:
        refusal.close()
        raise
