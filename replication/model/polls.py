"""Polls: workers' requests for jobs that have an id, so that their jobs can be found again.

A job's *holder* is the `member` that the log stores with it: the worker's name, followed by the id
of the poll that took it, if there is one. Apply does not interpret it, so every release stores it.
"""

from __future__ import annotations

from typing import Final

_SEPARATOR: Final = " #cute-poll-"


def holder_of(member: str, poll: str, *, is_numbered: bool) -> str:
    """Return the holder of the jobs that a worker takes with the poll whose id is `poll`.

    An attempt that has lost its number on the way gets another holder. It may be the newest, so
    a numbered attempt that arrives late must not release its jobs.
    """
    suffix = "" if is_numbered else ".unnumbered"
    return f"{member}{_SEPARATOR}{poll}{suffix}"


def member_of(holder: str) -> str:
    """Return the worker's name, for people to read."""
    return holder.rsplit(_SEPARATOR, 1)[0]
