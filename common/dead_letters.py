"""The headers, states and limits of dead letters, shared by clients and nodes."""

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

from .partitions import topic_of

ERROR_CHARS_MAX: Final = 500
"""Maximum length of the error text that a dead letter keeps."""
DISMISSALS_MAX: Final = 1_000
"""Maximum number of dead letters that one request dismisses."""

ORIGIN: Final = "cute-stream"
"""Header with the name of the job's stream. Every record that has it is a dead letter."""
JOB_OFFSET: Final = "cute-offset"
GROUP: Final = "cute-group"
ATTEMPTS: Final = "cute-attempts"
ERROR: Final = "cute-error"
HEADERS: Final = (ORIGIN, JOB_OFFSET, GROUP, ATTEMPTS, ERROR)

UNVERIFIED_ORIGIN: Final = "unverified_origin"
"""The `reason` with which a resend refuses a letter whose `ORIGIN` may be forged."""
OTHER_GROUPS: Final = "other_groups"
"""The `reason` with which a resend refuses to repeat the work of other groups."""

LetterState: TypeAlias = Literal["open", "resent", "dismissed"]
WantedState: TypeAlias = Literal["open", "resent", "dismissed", "all"]


class LetterFilter(NamedTuple):
    """A selection of dead letters by their headers; None matches everything."""

    error: str | None = None
    """Text that the error contains."""
    group: str | None = None
    origin: str | None = None
    """Stored name of the jobs' partition."""
    topic: str | None = None
    """Name of the jobs' topic, for the letters of all its partitions."""

    def matches(self, headers: Mapping[str, str]) -> bool:
        return (
            ORIGIN in headers
            and self.origin in (None, headers[ORIGIN])
            and self.topic in (None, topic_of(headers[ORIGIN]))
            and self.group in (None, headers.get(GROUP))
            and (self.error is None or self.error in headers.get(ERROR, ""))
        )
