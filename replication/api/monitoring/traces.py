"""Evidence that a consumer ran between two measurements of its group."""

from __future__ import annotations

from dataclasses import dataclass, field

from ...state.positions import Position


@dataclass(slots=True)
class Traces:
    """The state that a consumer changes even if it leaves without a commit.

    In a crash loop it is a member for milliseconds, so measurements hardly ever see it as one.
    """

    positions: dict[str, Position] = field(default_factory=dict)
    empty_generation: int | None = None
    """Generation of a Kafka group without members. One with members may read other streams."""

    def shows_run_since(self, earlier: Traces) -> bool:
        if self.empty_generation not in (None, earlier.empty_generation):
            return True
        # A lease that was acquired and released leaves an equal position, but a new object.
        shared = self.positions.keys() & earlier.positions.keys()
        return any(self.positions[name] is not earlier.positions[name] for name in shared)
