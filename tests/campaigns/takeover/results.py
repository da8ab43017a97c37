"""A program's input and results, and what makes the results right."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from .servers import Servers


class Result(NamedTuple):
    number: int
    writer: str
    """The instance. A consumer adds its turn, which counts the leases that it has lost."""


class Work:
    """Gives a program the numbers from 1 on, and collects what it makes of them."""

    def __init__(self, program: str, servers: Servers, folder: Path) -> None:
        self.count = 0
        self._program = program
        self._servers = servers
        self._file, self._effects = folder / "input.log", folder / "effects"
        self._file.touch()
        self._effects.touch()

    async def add(self, count: int) -> None:
        numbers = range(self.count + 1, self.count + count + 1)
        self.count += count
        if self._program == "ship":
            with self._file.open("a") as file:
                file.writelines(f'{{"number": {each}}}\n' for each in numbers)
        else:  # jobs with one key would run one at a time
            await self._servers.append(numbers, None if self._program == "worker" else b"key")

    async def results(self) -> list[Result]:
        if self._program == "consumer":
            lines = self._effects.read_text().split("\n")[:-1]
            return [Result(int(number), writer) for number, writer in map(str.split, lines)]
        records = await self._servers.read()
        if self._program == "ship":
            entries = (json.loads(each.value) for each in records)
            return [Result(each["number"], each["writer"]) for each in entries]
        return [Result(int(each.value), each.key.decode()) for each in records]

    async def backlog(self) -> int:
        """Return the number of inputs without a result; a wrong result counts as one too."""
        results = await self.results()
        return self.count - len(
            {each.number for each in results} if self._program == "consumer" else results
        )


def problems_of(program: str, results: Sequence[Result], count: int) -> list[str]:
    """Return what is wrong with a program's results for the inputs 1 to `count`."""
    numbers, expected = [each.number for each in results], [*range(1, count + 1)]
    if program == "consumer":  # effects outside the cluster may be repeated
        numbers = [*dict.fromkeys(numbers)]
    elif program == "worker":  # jobs run in any order
        numbers.sort()
    problems = _overlaps(results) if program == "consumer" else []
    if numbers != expected:
        problems.append(f"expected the results {ranges(expected)}, got {ranges(numbers)}")
    return problems


def _overlaps(results: Sequence[Result]) -> list[str]:
    """Report consumers that work at the same time.

    Each may finish the record that it has begun, so its last result does not count.
    """
    last = {each.writer: at for at, each in enumerate(results)}
    writers = [each.writer for at, each in enumerate(results) if at != last[each.writer]]
    turns = Counter(writer for writer, _ in groupby(writers))
    if turns.total() == len(turns):
        return []
    repeated = len(results) - len({each.number for each in results})
    return [f"consumers {' and '.join(turns)} worked at once, and repeated {repeated} records"]


def late_writes(results: Sequence[Result]) -> list[str]:
    """Report results of an instance that follow those of a newer one."""
    newest, late = 0, []
    for each in results:
        newest = max(newest, int(each.writer))
        if int(each.writer) < newest:
            late.append(each.number)
    return [f"a replaced instance wrote {ranges(late)}"] if late else []


def ranges(numbers: Iterable[int]) -> str:
    """Return the numbers in their order, as in `1-15, 11-15`."""
    runs = [
        [number for _, number in run]
        for _, run in groupby(enumerate(numbers), lambda each: each[1] - each[0])
    ]
    return ", ".join(f"{run[0]}-{run[-1]}" if run[1:] else f"{run[0]}" for run in runs) or "none"
