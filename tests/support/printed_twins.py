"""A topic and a plain stream with the same commits, and what `cute` prints of them."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.common.partitions import partition_name

from .command import cute_here, start_cute
from .waiting import DEADLINE_S

PLAIN, TOPIC = "plain", "topic"
FIRST_MS = 1_700_000_000_000
_SECONDS = 50
_POSITION = re.compile(
    rb'("stream": "topic@\d+", ("index": \d+, )?)?"offset": \d+, '
    rb'|^("?topic@\d+"?,)?\d+,|^"?stream"?,',
    re.M,
)
_NOTED_POSITION = re.compile(r"offset \d+( of topic@\d+)?")


class Twins:
    """The writer of both streams. Keys take any partition, and timestamps any order."""

    def __init__(self, log: AsyncClient, random: Random) -> None:
        self.log, self._random = log, random
        self.partitions, self.count = 1, 0

    async def fill(self) -> None:
        """Create the streams. The topic begins with one partition, and grows twice."""
        for name in PLAIN, TOPIC:
            await self.log.create_stream(name)
        for partitions in 1, 3, 5:
            await self.grow(partitions)
            for _ in range(8):
                await self.commit()

    async def grow(self, partitions: int) -> None:
        if partitions > self.partitions:
            await self.log.alter_stream(TOPIC, partitions=partitions)
        self.partitions = partitions

    async def commit(self) -> None:
        """Append the same records to both streams; to the topic, in several partitions at once."""
        random = self._random
        numbers = random.sample(range(self.partitions), random.randint(1, min(3, self.partitions)))
        batches = [[self._record() for _ in range(random.randint(1, 5))] for _ in numbers]
        names = [partition_name(TOPIC, number) for number in numbers]
        await self.log.transact([*map(TxAppend, names, batches, strict=True)])
        await self.log.produce(PLAIN, [record for batch in batches for record in batch])

    def _record(self) -> Record:
        random, self.count = self._random, self.count + 1
        level = random.choice(["INFO", "INFO", "INFO", "WARNING", "ERROR"])
        value = {"n": self.count, "level": level, "user": random.choice("abc"), "message": "hi"}
        timestamp = FIRST_MS + 1000 * random.randrange(_SECONDS)
        return Record(json.dumps(value), f"k{random.randrange(6)}", timestamp=timestamp)


def time_of(second: int) -> str:
    return f"2023-11-14T22:{13 + (20 + second) // 60}:{(20 + second) % 60:02}Z"


def random_read(random: Random) -> str:
    """Return a combination of the options of `cute read`."""

    def bounds(option: str) -> list[str]:
        counts = [-random.randint(1, 12), -random.randint(1, 200)]
        values = [*counts, time_of(random.randrange(_SECONDS)), time_of(random.randrange(_SECONDS))]
        return [f"{option} {value}" for value in values]

    choices = [
        ["", "", "--from 0", *bounds("--from")],
        [""] * 5 + bounds("--to"),
        ["", "", "", "--key k1", "user=a", "--level error", "--contains WARN", "n>20 --excludes b"],
        ["", "", "", f"-n {random.randint(1, 30)}"],
        ["", "", "", f"--max {random.randint(0, 30)}"],
        ["", "", "--reverse"],
        [""] * 5 + ["-A 2", "-B 3", "-C 1", "-C 1 --same user", "-B 2 --same level"],
        ["", "--json", "--json", "--format line", "--csv --raw"],
        ["", "", "--skip-gaps", "--strict", "--consistency local"],
    ]
    return " ".join(map(random.choice, choices))


def without_positions(printed: bytes) -> list[bytes]:
    """Return the lines without their offsets, partitions and Raft indexes."""
    return _POSITION.sub(b"", printed).splitlines()


async def check_read(url: str, words: str) -> list[bytes]:
    """Check that `cute read` prints the same of both streams, and return those lines."""
    plain = await cute_here("read", PLAIN, *words.split(), "--server", url)
    topic = await cute_here("read", TOPIC, *words.split(), "--server", url)
    assert (plain.code, topic.code) == (0, 0), (words, plain.stderr, topic.stderr)
    assert without_positions(topic.stdout) == without_positions(plain.stdout), words
    assert _NOTED_POSITION.sub("", topic.stderr) == _NOTED_POSITION.sub("", plain.stderr), words
    return without_positions(topic.stdout)


class RunningTail:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process

    async def lines_through(self, number: int) -> list[bytes]:
        """Return the next lines, up to that of the record with this number."""
        lines = [b""]
        async with asyncio.timeout(DEADLINE_S):
            while b'"n": %d,' % number not in lines[-1].replace(b"\\", b""):
                line = await self.process.stdout.readline()
                assert line, await self.process.stderr.read()
                lines += without_positions(line)
        return lines[1:]


@asynccontextmanager
async def tailing(url: str, stream: str, words: str) -> AsyncIterator[RunningTail]:
    process = await start_cute("tail", stream, *words.split(), "--server", url)
    try:
        yield RunningTail(process)
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()


async def check_tail(url: str, twins: Twins, words: str) -> None:
    """Check that `cute tail` prints the same of both streams, also after the topic has grown.

    A filter in `words` must accept errors with the key `k1`, and a time must be within the range.
    """

    async def mark(timestamp: int) -> int:
        twins.count += 1
        value = json.dumps({"n": twins.count, "level": "ERROR"})
        for name in PLAIN, partition_name(TOPIC, twins.partitions - 1):
            await twins.log.produce(name, Record(value, "k1", timestamp=timestamp))
        return twins.count

    last = await mark(FIRST_MS + 1000 * _SECONDS)
    async with tailing(url, PLAIN, words) as plain, tailing(url, TOPIC, words) as topic:
        assert await topic.lines_through(last) == await plain.lines_through(last)
        await twins.commit()
        await twins.grow(twins.partitions + 1)
        for _ in range(3):
            await twins.commit()
        last = await mark(FIRST_MS)  # what arrives is printed whatever its time
        assert await topic.lines_through(last) == await plain.lines_through(last)
