"""The thresholds of admission that the protocols need to know as well."""

from __future__ import annotations

from typing import Final

from ....common.units import KiB

TINY_BYTES: Final = 4 * KiB
"""Size up to which a request that does not expand needs no turn, only a time slice."""
EXPANSION: Final = 8
"""Factor by which compressed data is assumed to expand, until its size is known."""
GIVE_UP_S: Final = 2.0
"""Wait after which a sender that closes its connection has given up. Others want no response."""
