"""A table that is rebuilt by replay equals the one that was built live, or the replay says what is
missing, whichever way records leave or return.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterable
from contextlib import AsyncExitStack
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest

from cute_logger.client import AsyncClient, Gap, Record, TxAppend
from cute_logger.history import AsyncHistoryClient
from cute_logger.replication.state import tombstones
from support.command import cute_here
from support.extent import extent
from support.seeds import seeds
from support.waiting import until

from ...node.conftest import leading, node_config
from .conftest import DAY_MS, OLD_MS, Site

pytestmark = pytest.mark.slow

COMPACTED = {
    "cleanup.policy": "compact,delete",
    "min.compaction.lag.ms": DAY_MS,
    "delete.retention.ms": 1,
}
STREAMS = {"t-orders": {}, "t-payments": {}, "t-table": COMPACTED}
HARMLESS = ["append", "transact", "copy", "trim", "retain", "compact", "delete_idle", "move"]
HARMLESS += ["consume", "consume", "back_up"]
LOSSY = ["trim_uncopied", "compact_uncopied", "delete", "restore_stream", "restore", "expire"]


@pytest.fixture(autouse=True)
def no_wait_for_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "TOMBSTONE_WAIT_MS", 0)


@dataclass
class Model:
    """The records of all streams of one name. Each has a timestamp of its own."""

    live: list[Record] = field(default_factory=list)
    """The records that were appended, and that no restore has lost."""
    start: int = 0
    """The position in `live` of the current stream's first record."""
    erased: set[int] = field(default_factory=set)
    """The timestamps of the records that were deleted with their stream."""
    is_restored: bool = False


def table_of(records: Iterable[Record]) -> dict[bytes, bytes]:
    rows = {each.key: each.value for each in records}
    return {key: value for key, value in rows.items() if value is not None}


class World(AsyncExitStack):
    """A node with its location and their model. The methods with a `name` are the operations."""

    def __init__(self, folder: Path, random: Random, caplog: pytest.LogCaptureFixture) -> None:
        super().__init__()
        self.folder, self.random, self.caplog = folder, random, caplog
        self.numbers = itertools.count()
        self.models = {name: Model() for name in STREAMS}
        self.is_lossless = True
        self.new_consumer()

    async def start(self, location: Path, backups: Path | None = None) -> None:
        folder = self.folder / f"node-{next(self.numbers)}"
        config = node_config(folder, compaction_period=30, retention_period=30)
        if backups is not None:
            member = ("--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
            await self.site.cute("backup", "restore", backups, "--data", config.data, *member)
        await self.aclose()
        await self.enter_async_context(leading(config))
        self.log = await self.enter_async_context(AsyncClient(config.http_url))
        self.site = Site(self.log, config.http_url, location)

    async def create(self, name: str) -> None:
        await self.log.create_stream(name, STREAMS[name])
        model = self.models[name]
        model.start, model.is_restored = len(model.live), False
        await self.append(name)

    def records(self, name: str) -> list[Record]:
        """Add a batch to the model, and return it."""
        records = []
        for left in reversed(range(self.random.randint(2, 5))):
            number, key = next(self.numbers), b"%d" % self.random.randrange(8)
            value = None if left and self.random.random() < 0.4 else b"%d" % number
            records.append(Record(value, key, timestamp=OLD_MS + number * 60_000))
        self.models[name].live += records
        return records

    async def append(self, name: str) -> None:
        await self.log.produce(name, self.records(name))

    async def transact(self, name: str) -> None:
        names = [name, *self.random.choices([*STREAMS], k=2)]
        await self.log.transact([TxAppend(each, self.records(each)) for each in names])

    async def copy(self, name: str) -> None:
        words = "history", "copy", name, str(self.site.path), "--new-generation"
        done = await cute_here(*words, CUTE_SERVER=self.site.server)
        assert not done.code or (not self.is_lossless and "gap: " in done.stderr), done.stderr

    async def trim(self, name: str) -> None:
        await self.copy(name)
        await self.trim_uncopied(name)

    async def trim_uncopied(self, name: str) -> None:
        end = (await self.log.stream(name)).high_watermark
        await self.log.trim(name, 1 + int(self.random.random() * end))

    async def retain(self, name: str) -> None:
        async def is_empty() -> bool:
            return not (await self.log.read_page(name)).records

        await self.copy(name)
        await self.log.alter_stream(name, {"retention.ms": 1})
        await until(is_empty, "the retention")
        await self.log.alter_stream(name, {"retention.ms": -1})

    async def compact(self, name: str) -> None:
        await self.compact_uncopied(name, is_copied=True)

    async def compact_uncopied(self, _: str, *, is_copied: bool = False) -> None:
        async def has_no_tombstone() -> bool:
            number = next(self.numbers)  # a new record causes the next pass
            record = Record(b"", b"new-%d" % number, timestamp=OLD_MS + number * 60_000)
            self.models["t-table"].live.append(record)
            await self.log.produce("t-table", [record])
            return all(
                each.value is not None for each in (await self.log.read_page("t-table")).records
            )

        await self.trim("t-table")
        await self.transact("t-table")
        if is_copied:
            await self.copy("t-table")
        eager = {"min.compaction.lag.ms": 0, "max.compaction.lag.ms": 30}
        await self.log.alter_stream("t-table", eager)
        await until(has_no_tombstone, "the compaction")
        await self.log.alter_stream("t-table", dict.fromkeys(eager, DAY_MS))

    async def delete_idle(self, name: str) -> None:
        async def is_deleted() -> bool:
            return name not in [each.name for each in await self.log.streams()]

        await self.retain(name)
        end = (await self.log.stream(name)).high_watermark
        for group in await self.log.groups(stream=name):  # that of a moved location stays behind
            if group.name.startswith("history-"):
                await self.log.commit_offset(group.name, name, end)
        await self.log.alter_stream(name, {"delete.idle.ms": 1})
        await until(is_deleted, "the deletion")
        await self.create(name)

    async def delete(self, name: str) -> None:
        await self.append(name)
        await self.erase(name)
        await self.create(name)

    async def erase(self, name: str) -> None:
        model = self.models[name]
        if model.is_restored:  # only its copy shows which earlier records it had
            await self.copy(name)
        if (await self.log.read_page(name)).records:
            model.erased |= {each.timestamp for each in model.live[model.start :]}
        await self.log.delete_stream(name)

    async def back_up(self, _: str) -> None:
        self.backups = self.folder / f"backups-{next(self.numbers)}"
        await self.site.cute("backup", "create", self.backups)
        self.saved = deepcopy(self.models)

    async def restore_stream(self, name: str) -> None:
        await self.append(name)
        await self.back_up(name)
        for operation in (self.append, self.copy, self.retain):
            if self.random.random() < 0.6:
                await operation(name)
        await self.erase(name)
        await self.site.cute("backup", "restore-stream", self.backups, name, "--even-if-repeated")
        model, saved = self.models[name], self.saved[name]
        model.live, model.start, model.is_restored = [*saved.live], saved.start, True
        # The stream is back with its offsets, and so with the history of its trimmed records.
        model.erased -= {each.timestamp for each in model.live[model.start :]}
        self.new_consumer()

    async def restore(self, _: str) -> None:
        await self.start(self.site.path, self.backups)
        self.models = deepcopy(self.saved)
        self.new_consumer()

    async def expire(self, name: str) -> None:
        await self.copy(name)
        live = self.models[name].live
        age_ms = int(time.time() * 1000) - live[int(self.random.random() * len(live))].timestamp
        await self.site.cute("history", "expire", self.site.path, name, f"--older-than={age_ms}ms")

    async def move(self, name: str) -> None:
        await self.copy(name)
        self.site.path = self.site.path.rename(self.folder / f"history-{next(self.numbers)}")

    def new_consumer(self) -> None:
        self.group, self.consumed, self.told = f"view-{next(self.numbers)}", list[Record](), ""

    async def consume(self, name: str | None) -> None:
        """Restart the consumer for a few records; without a name, for all."""
        left = self.random.randint(1, 9) if name else -1
        self.caplog.clear()
        async with (
            AsyncHistoryClient(self.site.path, self.site.server) as log,
            log.consume_log("t-*", group=self.group, until_empty=True, on_gap="skip") as consumer,
        ):
            async for record in consumer:
                self.consumed.append(record)
                await consumer.transact()
                if not (left := left - 1):
                    break
        # The nodes report a missed tombstone although history may have it, so that excuses nothing.
        notices = self.notices().splitlines(keepends=True)
        self.told += "".join(each for each in notices if "removed tombstones" not in each)

    def notices(self) -> str:
        logged = (each for each in self.caplog.records if ".client." in each.name)
        return "".join(f"{each.getMessage()}\n" for each in logged)

    async def check_consumer(self) -> None:
        await self.consume(None)
        if "is unknown" not in self.told:  # a trim has split a transaction under the consumer
            assert not (self.is_lossless and self.told)
            for name in STREAMS:
                records = [each for each in self.consumed if each.stream == name]
                self.compare(name, records, self.told)

    async def check_reads(self, name: str) -> None:
        for is_global in (True, False):
            order, size = self.random.choice(["asc", "asc", "desc"]), self.random.choice([3, 100])
            records, options = [], {"order": order, "page_records": size}
            self.caplog.clear()
            async with AsyncHistoryClient(self.site.path, self.site.server) as log:
                read = log.read_log_pages if is_global else log.read_pages
                try:
                    async for page in read(name, **options):
                        records += page.records
                    told = self.notices()
                except Gap as gap:
                    told = self.notices() + gap.detail
            model = self.models[name]
            assert not model.erased & {each.timestamp for each in records}
            if self.is_lossless and (is_global or not model.start):
                assert not told
            # By offset, the earlier streams of its name matter only if history has them.
            start = 0 if is_global or self.is_lossless else model.start
            records = records[::-1] if order == "desc" else records
            self.compare(name, records, told if name in told else "", start)

    def compare(self, name: str, records: list[Record], told: str, start: int = 0) -> None:
        live = self.models[name].live[start:]
        times, expected = [r.timestamp for r in records], [r.timestamp for r in live]
        if f"{name} was restored, the replay may repeat" not in told:
            assert times == [each for each in expected if each in times]
        if not told:
            assert table_of(records) == table_of(live)
            assert STREAMS[name] is COMPACTED or times == expected


@pytest.mark.parametrize("seed", seeds(extent(1, 20)))
@pytest.mark.parametrize("lossy", [[], LOSSY], ids=["harmless", "lossy"])
async def test_rebuilt_table_equals_the_live_one_or_the_replay_says_why_not(
    seed: int, lossy: list[str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    random = Random(seed)
    operations = HARMLESS + (lossy or HARMLESS) + random.sample(lossy or HARMLESS, 2)
    random.shuffle(operations)
    async with World(tmp_path, random, caplog) as world:
        await world.start(tmp_path / "history")
        for name in STREAMS:
            await world.create(name)
        await world.back_up("")
        for operation in operations:
            name = "t-table" if "compact" in operation else random.choice([*STREAMS])
            print(operation, name)  # noqa: T201  # shown on failure
            if operation.startswith("restore"):
                await world.check_consumer()
            world.is_lossless &= operation in HARMLESS
            await getattr(world, operation)(name)
            await world.check_reads(name)
        await world.check_consumer()
        for name in STREAMS:
            await world.check_reads(name)
