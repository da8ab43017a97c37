"""The headers and limits of a request that stands for several small calls of one client."""

from __future__ import annotations

from typing import Final

CALLS_HEADER: Final = "Cute-Calls"
"""The HTTP header of an append, with the number of calls whose records share its batch."""
ALSO_HEADER: Final = "Cute-Also"
"""The HTTP header of a read, with further offsets or percent-encoded keys, separated by commas."""
REST_HEADER: Final = "Cute-Rest"
"""The HTTP header beside `ALSO_HEADER`, with `KEEP_REST` or the handle of unfinished reads."""
KEEP_REST: Final = "keep"
"""The value that asks for a handle, with which the client then collects the unfinished reads."""
APPENDS_MAX: Final = 1000
"""Most appends that share one batch."""
READS_MAX: Final = 64
"""Most reads that share one request."""
PAGE_RECORDS_MAX: Final = 10
"""Largest `limit` of reads that share a request."""
