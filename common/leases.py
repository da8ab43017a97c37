"""The rule for a lease whose connection closes, which the leader and the holder both apply."""

from __future__ import annotations

from typing import Final

AWAY_S: Final = 0.5
"""Time that a disconnected lease holder has to reconnect, through any node."""
