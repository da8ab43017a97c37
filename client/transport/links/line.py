"""A line in which calls pass a point in the order in which they joined."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from time import monotonic

from ...errors import Unavailable


async def wait_for_turn(turn: asyncio.Future[None], deadline: float | None) -> None:
    """Wait for the future by which an append gets its turn. Raises Unavailable at the deadline."""
    try:
        async with asyncio.timeout(None if deadline is None else deadline - monotonic()):
            await turn
    except TimeoutError:
        raise Unavailable("timed out behind this client's earlier appends") from None


class Line:
    """Calls, by their numbers. Unlike a lock, it wakes all that may pass in one iteration."""

    def __init__(self) -> None:
        self._places: OrderedDict[int, asyncio.Future[None] | None] = OrderedDict()
        """The calls in their order, each with a future once it waits.

        A dict would scan the places of all calls that have left, to find the first one.
        """

    def __len__(self) -> int:
        return len(self._places)

    def join(self, number: int) -> None:
        self._places[number] = None

    async def pass_in_turn(self, number: int, deadline: float | None = None) -> None:
        """Wait until the earlier calls have passed or left. Raises Unavailable."""
        if number in self._places and number != next(iter(self._places)):
            turn = self._places[number] = asyncio.get_running_loop().create_future()
            await wait_for_turn(turn, deadline)
        self.leave(number)

    def leave(self, number: int) -> None:
        self._places.pop(number, None)
        for turn in self._places.values():
            if turn is None or turn.done():  # that call wakes the next ones when it leaves
                return
            turn.set_result(None)
