"""The headers that keep a late copy of a request from taking effect; see `node/http/calls.py`."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

ATTEMPT_HEADER: Final = "Cute-Attempt"
IF_STREAM_ID_HEADER: Final = "Cute-If-Stream-Id"
STALE_TICKET: Final = "stale_ticket"
"""The code of the refusal whose `ticket` an attempt must be sent with."""

_TICKET: Final = re.compile(r"([0-9]{1,19})\.([0-9]{1,19})")
_ATTEMPT: Final = re.compile(r"([A-Za-z0-9_-]{8,64}) +([1-9][0-9]{0,8})(?: +(\S+))?")


class Ticket(NamedTuple):
    """A period in which one leader remembers calls. Later tickets compare as greater."""

    term: int
    window: int = 0

    def __str__(self) -> str:
        return f"{self.term}.{self.window}"

    @classmethod
    def parse(cls, text: str) -> Ticket:
        """Raises ValueError."""
        if not (found := _TICKET.fullmatch(text)):
            raise ValueError(f"expected a ticket from a node, such as 3.0, got {text[:50]!r}")
        return cls(int(found[1]), int(found[2]))


NO_TICKET: Final = Ticket(0)
"""The ticket of a caller that has none; no leader accepts it."""


class Attempt(NamedTuple):
    """The value of the header `Cute-Attempt`."""

    call_id: str
    number: int
    ticket: Ticket

    def __str__(self) -> str:
        return f"{self.call_id} {self.number} {self.ticket}"

    @classmethod
    def parse(cls, text: str) -> Attempt:
        """Raises ValueError."""
        if not (found := _ATTEMPT.fullmatch(text.strip())):
            raise ValueError(
                "expected an id of 8 to 64 letters, digits, _ and -, a number from 1 on, and "
                f"optionally a ticket, separated by spaces; got {text[:120]!r}"
            )
        ticket = NO_TICKET if found[3] is None else Ticket.parse(found[3])
        return cls(found[1], int(found[2]), ticket)
