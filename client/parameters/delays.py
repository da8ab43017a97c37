"""Delayed jobs: conversion of the `delay` argument to the `cute-not-before` header."""

from __future__ import annotations

from datetime import timedelta
from math import ceil
from time import time

from ...common.headers import to_mapping, to_pairs
from ...common.moments import NOT_BEFORE, is_not_before
from ..record import Record

_DELAY_S_MAX = 100 * 366 * 86_400


class DelayedRecords(list[Record]):
    """Records whose due time comes from a `delay`, and so differs in a retry."""


def due_after(delay: float | timedelta) -> str:
    """Return the `cute-not-before` value for `delay` from now; a negative delay counts as zero.

    Raises TypeError, ValueError.
    """
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    if not isinstance(seconds, int | float) or isinstance(seconds, bool):
        raise TypeError(f"delay: expected seconds or a timedelta, got {type(delay).__name__}")
    if not seconds <= _DELAY_S_MAX:
        raise ValueError(f"delay: expected at most 100 years, got {seconds} s")
    return str(ceil(1000 * (time() + max(seconds, 0))))


def with_due_time(record: Record, due: str) -> Record:
    """Return a copy of a validated record with its `cute-not-before` header set to `due`."""
    others = [pair for pair in to_pairs(record.headers) if not is_not_before(pair[0])]
    headers = to_mapping([*others, (NOT_BEFORE, due)])
    return Record(record.value, record.key, headers, record.timestamp)
