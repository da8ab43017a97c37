"""The rows of the tables of interfaces: their topic, their outcomes, and the checks of those."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from cute_logger.client import AsyncClient, Record, TxAppend, TxCommit

from .helpers import keys_in

KEYS = {number: [*islice(keys_in(number), 2)] for number in (1, 2)}
"""The keys of the records in each partition. The first partition has none."""
ALL_KEYS = [*KEYS[1], *KEYS[2]]
KEY = ALL_KEYS[-1]
VALUES = [f"value-of-{key}." for key in ALL_KEYS]
PARTITIONS = ["TOPIC@0", "TOPIC@1", "TOPIC@2"]


class State(NamedTuple):
    """The parts of a partition that a row can change."""

    start: int
    end: int
    retention: object
    indexes: list[str]
    offset: int | None


@dataclass
class Topic:
    """Three partitions with the index `by-key`, and a group at the start of each."""

    name: str
    node: Any
    log: AsyncClient
    folder: Path
    suffix: str
    """The suffix that the call adds to the topic's name: nothing, or `@0`."""

    @property
    def called(self) -> str:
        return self.name + self.suffix

    @property
    def group(self) -> str:
        return self.name.replace("topic", "group")

    def fill(self, text: str) -> str:
        """Replace NAME (the name under test), TOPIC, GROUP, KEY and FOLDER."""
        words = {"NAME": self.called, "TOPIC": self.name, "GROUP": self.group, "KEY": KEY}
        words["FOLDER"] = str(self.folder)
        return re.sub("|".join(words), lambda match: words[match[0]], text)

    async def create(self) -> None:
        self.folder.mkdir(exist_ok=True)
        await self.log.create_stream(self.name, partitions=len(PARTITIONS))
        await self.log.create_index(self.name, "by-key", "key")
        for number, keys in KEYS.items():
            records = [Record(f"value-of-{key}.", key=key) for key in keys]
            await self.log.transact(
                [TxAppend(f"{self.name}@{number}", records)],
                [TxCommit(self.group, self.fill(name), 0) for name in PARTITIONS],
            )

    async def states(self) -> list[State]:
        infos = await self.log.streams(self.name)
        if not infos:
            return []
        positions = (await self.log.group(self.group)).streams
        offsets = {position.stream: position.offset for position in positions}
        return [
            State(
                info.log_start_offset,
                info.high_watermark,
                info.config["retention.records"],
                sorted(index.name for index in await self.log.indexes(name)),
                offsets.get(name),
            )
            for info, name in zip(infos, map(self.fill, PARTITIONS), strict=True)
        ]


class Refusal(Exception):
    """The error that a user sees. Commands have only a message."""

    def __init__(self, message: str, code: str | None = None, partitions: object = None) -> None:
        super().__init__(message)
        self.code, self.partitions = code, partitions


@dataclass
class Outcome:
    text: str
    """The result or the error's message, in which the topic is called TOPIC."""
    refusal: Refusal | None
    before: list[State]
    after: list[State]


Call: TypeAlias = Callable[[Topic], Awaitable[Any]]
Check: TypeAlias = Callable[[Outcome], None]


@dataclass(frozen=True)
class Row:
    call: Call
    whole: Check
    """Checks the call by the topic's name."""
    first: Check
    """Checks the call by the name of the first partition."""
    prepare: Call | None = None


Table: TypeAlias = dict[str, list[Row]]


def shows(*texts: str, without: tuple[str, ...] = ()) -> Check:
    """The call succeeds, changes no partition, and has each pattern of `texts` in its result."""

    def check(outcome: Outcome) -> None:
        changes(*texts)(outcome)
        for text in without:
            assert not re.search(text, outcome.text), f"has {text}"

    return check


def changes(*texts: str, **fields: list[Any]) -> Check:
    """The call succeeds, and changes only these fields of `State`, to a value for each partition.

    The value `...` stands for the earlier one.
    """

    def check(outcome: Outcome) -> None:
        assert outcome.refusal is None, "was refused"
        expected = [
            state._replace(**{name: new[at] for name, new in fields.items() if new[at] is not ...})
            for at, state in enumerate(outcome.before)
        ]
        assert outcome.after == expected, f"left {outcome.after}"
        for text in texts:
            assert re.search(text, outcome.text), f"lacks {text}"

    return check


def fails(*texts: str) -> Check:
    """The call fails with each pattern of `texts` in its message, and changes nothing."""

    def check(outcome: Outcome) -> None:
        assert outcome.refusal is not None, "succeeded"
        assert outcome.after == outcome.before, f"left {outcome.after}"
        for text in texts:
            assert re.search(text, f"{outcome.refusal.code}: {outcome.text}"), f"lacks {text}"

    return check


def refused(advice: str = r"\b([Uu]se|[Nn]ame|Send a request for each)\b") -> Check:
    """The call is refused with the partitions' names and the call to use."""

    def check(outcome: Outcome) -> None:
        fails(PARTITIONS[0], PARTITIONS[-1], advice)(outcome)
        assert outcome.refusal is not None
        if outcome.refusal.code is not None:
            assert outcome.refusal.code == "partition_required"
            assert outcome.refusal.partitions == PARTITIONS

    return check


def is_deleted(outcome: Outcome) -> None:
    assert (outcome.refusal, outcome.after) == (None, [])


def only_first(*texts: str) -> Check:
    """The call succeeds, and shows nothing of the other partitions."""
    return shows(*texts, without=("value-of-", "TOPIC@[12]"))


REFUSED = refused()
ALL_VALUES = shows(*VALUES)
ALL_RECORDS = shows(*VALUES, "TOPIC@1", "TOPIC@2")
ALL_PARTITIONS = shows(*PARTITIONS)
KEYS_RECORD = shows(VALUES[-1], "TOPIC@2")
FIRST_RECORD = only_first("in-first")
NOTHING = only_first()
NEEDS_TOPIC = fails(r"TOPIC(?!@)")
"""The call applies only to a whole topic, so it refuses a partition and names the topic."""
INVALID_PATTERN = fails(r"streams\[0\]", "TOPIC@0")
"""A token's patterns cover whole topics, so they cannot name a partition."""
ONE_LISTED = shows("TOPIC", without=("name.{0,3}TOPIC@",))
"""The listing has only the first partition, whose description still names the others."""
FIRST_LISTED = shows("name.{0,3}TOPIC@0", without=("name.{0,3}TOPIC(?!@0)",))
ALL_LISTED = shows("name.{0,3}TOPIC@1", "name.{0,3}TOPIC@2")
ALTERED = changes(retention=[77, 77, 77])
APPENDED_BY_KEY = changes(end=[0, 2, 3])
APPENDED_TO_FIRST = changes(end=[1, 2, 2])
SPLIT = changes(end=[0, 4, 4])
NOT_SPLIT = changes(end=[4, 2, 2])
INDEXED = changes(indexes=[["by-key", "other"]] * 3)
FIRST_INDEXED = changes(indexes=[["by-key", "other"], ..., ...])
UNINDEXED = changes(indexes=[[], [], []])
FIRST_UNINDEXED = changes(indexes=[[], ..., ...])
FIRST_TRIMMED = changes(start=[1, 0, 0])
FIRST_COMMITTED = changes(offset=[1, 0, 0])


async def add_first_record(topic: Topic) -> None:
    """Give the first partition a record, for calls that can show nothing of an empty one."""
    await topic.log.produce(f"{topic.name}@0", "in-first", key="key-first")


async def add_last_index(topic: Topic) -> None:
    await topic.log.create_index(f"{topic.name}@2", "last", "header:a")


async def add_receipt(topic: Topic) -> None:
    await topic.log.produce(f"{topic.name}@2", "v", idempotency_key="once")


async def add_dead_letter(topic: Topic) -> None:
    """Make the topic the dead-letter stream of a job that fails."""
    source = topic.name.replace("topic", "source")
    await topic.log.produce(source, "in-first", create=True)
    options = {"attempts": 1, "dead_letters": topic.name, "until_empty": True}
    async with topic.log.work(source, group=source, **options) as jobs:
        async for job in jobs:
            async with job:
                raise ValueError("the job fails")
