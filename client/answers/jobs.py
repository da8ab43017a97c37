"""Records that workers share, as a node lists them."""

from __future__ import annotations

from dataclasses import dataclass

from .decoding import Decoder, field_of, list_of


@dataclass(frozen=True, slots=True)
class JobInfo:
    """A record that is not done, as far as workers have come."""

    offset: int
    state: str
    """`taken`; `delayed`; `blocked`, by an earlier one of its key; `free`."""
    attempts: int
    member: str | None
    """The worker that has it, or had it last."""
    free_in_ms: int
    """Until others may get it."""
    taken_at: int | None = None
    """Since when its worker has it, ms since the epoch; None: nobody has it, or an older node was
    asked.
    """


jobs_from = field_of("jobs", list_of(Decoder(JobInfo)))
