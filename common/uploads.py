"""The header by which a client asks whether a node is still receiving its large requests."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import islice
from typing import Final

UPLOADS_HEADER: Final = "Cute-Uploads"
"""Sizes of bodies or frames. The response to `GET /v1/cluster` repeats those that are arriving."""
SIZES_MAX: Final = 100
RECENT_S: Final = 3.0
"""Time after its latest bytes for which a request counts as arriving."""

_SIZE: Final = re.compile(r"\b[0-9]{1,10}\b")


def format_sizes(sizes: Iterable[int]) -> str:
    return ",".join(map(str, sizes))


def parse_sizes(text: str) -> list[int]:
    """Return the first `SIZES_MAX` sizes in a header, and ignore anything else."""
    return [int(found[0]) for found in islice(_SIZE.finditer(text), SIZES_MAX)]
