"""`cute import` sends keys to their partitions, and resumes even if their route has changed."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Container, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from itertools import count
from random import Random
from typing import Any
from unittest import mock

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.transport.routes import REFRESH_S
from cute_logger.commands.cli.transfer import rounds, targets
from cute_logger.commands.cli.transfer.importing import ImportRun
from cute_logger.common.partitioners import Partitioner, partition_of
from cute_logger.common.partitions import number_of
from support.command import Finished, cute_here
from support.extent import beyond_sample, extent
from support.seeds import seeds
from support.waiting import until

from ....node.conftest import cluster  # noqa: F401
from ....node.topics.twins import fail_over

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(60)]
COMPACTED = {"cleanup.policy": "compact"}
ROOT = "root-token-of-these-tests-0123456789"
Row = tuple[str | None, object]


class Topic:
    """The topic `t`, with a client and commands for its node."""

    def __init__(self, log: AsyncClient, url: str) -> None:
        self.log = log
        self.url = url

    async def create(self, partitions: int = 4, **config: str) -> None:
        await self.log.create_stream("t", config, partitions=partitions)

    async def run(self, text: bytes, *words: str, code: int = 0, name: str = "t") -> Finished:
        done = await cute_here("import", name, *words, "--server", self.url, stdin=text)
        assert done.code == code, done.stderr
        return done

    async def rows(self) -> list[Row]:
        records = await self.log.read("t", consistency="linearizable")
        return [(each.key and each.key.decode(), each.value.decode()) for each in records]

    async def misplaced(self, partitions: int = 4, partitioner: Partitioner = "murmur2") -> int:
        records = await self.log.read("t", consistency="linearizable")
        return sum(
            number_of(each.stream) != partition_of(each.key, partitions, partitioner)
            for each in records
        )


@pytest.fixture
async def topic(node: Any) -> AsyncIterator[Topic]:
    async with AsyncClient(node.config.http_url) as log:
        yield Topic(log, node.config.http_url)


def lines(rows: Iterable[Row]) -> bytes:
    return "".join(json.dumps({"key": k, "value": str(v)}) + "\n" for k, v in rows).encode()


def export(partitions: int, partitioner: Partitioner | None = "murmur2") -> bytes:
    """Return the lines of a topic that has `KEYS`; without a partitioner, they take turns."""
    text = ""
    for at, key in enumerate(KEYS):
        number = partition_of(key.encode(), partitions, partitioner) if partitioner else at
        text += (
            json.dumps({"stream": f"old@{number % partitions}", "key": key, "value": "v"}) + "\n"
        )
    return text.encode()


@asynccontextmanager
async def import_run(topic: Topic) -> AsyncIterator[ImportRun]:
    """Yield an import that the test feeds, and end its input after the block."""
    async with AsyncClient(topic.url) as log:
        run = ImportRun(log, "t", lambda count, size: None)
        with run.report_on_failure():
            yield run
            await run.send(is_last=True)


def by_key(rows: Iterable[Row]) -> dict[str | None, list[str]]:
    values = defaultdict(list)
    for key, value in rows:
        values[key].append(str(value))
    return values


@contextmanager
def failing_appends(numbers: Container[int], *, is_stored: bool = False) -> Iterator[None]:
    """Fail the appends with these numbers, before or after they are stored."""
    produce, counter = AsyncClient.produce, count()

    async def produce_or_fail(*arguments: Any, **options: Any) -> Any:
        if next(counter) not in numbers:
            return await produce(*arguments, **options)
        if is_stored:
            await produce(*arguments, **options)
        await asyncio.sleep(0.1)  # the other appends are stored meanwhile
        raise OSError("broken off")

    with mock.patch.object(AsyncClient, "produce", produce_or_fail):
        yield


@pytest.mark.quick
@pytest.mark.parametrize(
    ("config", "is_csv"), [(COMPACTED, False), beyond_sample({"partitioner": "crc32"}, True)]
)
async def test_keys_go_to_their_partitions_once(topic: Topic, config, is_csv: bool) -> None:
    await topic.create(**config)
    await topic.log.produce("t", "first", key=KEYS[0])
    rows = [(key, value) for value in "ab" for key in KEYS]
    csv = "".join(f"{key},{value}\n" for key, value in [("key", "value"), *rows]).encode()
    text, words = (csv, ["--rows"]) if is_csv else (lines(rows), [])
    with failing_appends(range(4, 120)):  # one for each partition is enough
        assert (await topic.run(text, *words)).stdout == b"imported 120 records\n"
    assert b"skipped 120" in (await topic.run(text, *words)).stdout
    assert by_key(await topic.rows()) == by_key([(KEYS[0], "first"), *rows])
    assert await topic.misplaced(4, config.get("partitioner", "murmur2")) == 0


@pytest.mark.parametrize("seed", seeds(extent(2, 30)))
async def test_import_resumes_whatever_the_route_and_the_pauses(
    topic: Topic, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random = Random(seed)
    partitions = 1 + seed % 3
    await topic.create(partitions, partitioner="murmur2")
    rows = [(random.choice([None, *KEYS[:9]]), random.randrange(3)) for _ in range(60)]
    for failing in [*(random.sample(range(8), 2) for _ in range(4)), [], []]:
        for module in rounds, targets:
            monkeypatch.setattr(module, "BATCH_RECORDS", 6)
        with suppress(OSError), failing_appends(failing, is_stored=random.random() < 0.3):
            async with import_run(topic) as run:
                for line in lines(rows).splitlines():
                    await run.add(line)
                    if random.random() < 0.1:
                        await run.send()
        for key, values in by_key(await topic.rows()).items():
            assert values == by_key(rows)[key][: len(values)]
        partitions += random.randrange(2)
        settings = {"partitioner": random.choice(["murmur2", "crc32"])}
        await topic.log.alter_stream("t", settings, partitions=partitions)
    assert by_key(await topic.rows()) == by_key(rows)
    assert (run.count, run.duplicate_count) == (60, 60)


@pytest.mark.parametrize("other_value", [beyond_sample(None), "other"])
async def test_import_that_began_in_the_first_partition_is_resumed(
    topic: Topic, monkeypatch: pytest.MonkeyPatch, other_value: str | None
) -> None:
    """An import that routed nothing has the batches and keys of one by the partition's name."""
    for module in rounds, targets:
        monkeypatch.setattr(module, "BATCH_RECORDS", 20)
    await topic.create()
    rows = [(key, "v") for key in KEYS]
    earlier = [rows[0], (KEYS[1], other_value)] if other_value else []
    await topic.run(lines(earlier), name="t@0")
    await topic.run(lines(rows[:25]), name="t@0")
    assert b"imported 35 records, and skipped 25" in (await topic.run(lines(rows))).stdout
    assert by_key(await topic.rows()) == by_key(earlier + rows)


@pytest.mark.parametrize("second", [(KEYS[1], "other"), beyond_sample((KEYS[3], "v"))])
async def test_other_input_with_the_same_first_line_is_appended_whole(topic: Topic, second) -> None:
    await topic.create()
    first, other = [(KEYS[0], "v"), (KEYS[1], "v")], [(KEYS[0], "v"), second]
    for rows in first, other, other, first:
        await cute_here("import", "t", "--server", topic.url, stdin=lines(rows))
    assert by_key(await topic.rows()) == by_key(first + other)


@pytest.mark.parametrize("partitions", [4, 5])
async def test_input_that_ends_within_an_interrupted_round_is_refused(topic, partitions) -> None:
    await topic.create()
    rows = [(key, "v") for key in KEYS]
    with failing_appends([1, 2]):
        await topic.run(lines(rows), code=1)
    await topic.log.alter_stream("t", partitions=partitions)
    for end in 30, 6:  # the shorter one ends with lines that were not stored
        assert "Use its own input" in (await topic.run(lines(rows[:end]), code=1)).stderr
    await topic.run(lines(rows))
    assert by_key(await topic.rows()) == by_key(rows)


async def test_shorter_input_with_another_line_is_appended_whole(topic: Topic) -> None:
    await topic.create()
    first = [(key, "v") for key in KEYS]
    other = [first[0], ("new", "v"), *first[1:30]]
    for rows in first, other:
        await topic.run(lines(rows))
    assert by_key(await topic.rows()) == by_key(first + other)


async def test_records_are_recognized_however_their_lines_spell_them(topic: Topic) -> None:
    await topic.create(**COMPACTED, partitioner="murmur2")
    shapes = [
        {"key": 7, "value": {"a": 1.50}, "timestamp": "2026-01-31T12:00:00Z"},
        {"key_b64": "/w==", "value": None, "headers": {"traceparent": "x"}},
        {"key": "", "value_b64": "YQ==", "headers": {"cute-not-before": "2030-01-31T12:00:00Z"}},
        {"key": "a", "value": "", "header_list": [["h", {"b64": "YQ=="}], ["h", None], ["", ""]]},
        {"key": "b", "value": "", "header_list": [["h", {"b64": "YQ=="}]]},
        {"topic": "old", "partition": 0, "key": "c", "payload": "v", "headers": ["h", "ü"]},
    ]
    text = "\n".join(map(json.dumps, shapes)).encode()
    await topic.run(text)
    assert b"skipped 6" in (await topic.run(text)).stdout


async def test_two_imports_at_once_store_each_record_once(topic: Topic) -> None:
    await topic.create()
    rows = [(key, "v") for key in KEYS]

    async def run_import(delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        async with import_run(topic) as run:
            for line in lines(rows).splitlines():
                await run.add(line)

    produce, delays = AsyncClient.produce, iter([0, 0.5, 0.5, 0.5])

    async def produce_late(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(next(delays, 0))
        return await produce(*arguments, **options)

    with mock.patch.object(AsyncClient, "produce", produce_late):
        await asyncio.gather(run_import(0), run_import(0.2))
    assert by_key(await topic.rows()) == by_key(rows)


@pytest.mark.parametrize("partitions", [1, beyond_sample(2)])
async def test_running_import_follows_added_partitions(topic: Topic, partitions: int) -> None:
    await topic.create(partitions)
    rows = [(key, value) for value in "ab" for key in KEYS]
    async with import_run(topic) as run:
        for number, line in enumerate(lines(rows).splitlines()):
            if number == len(KEYS):
                await topic.log.alter_stream("t", partitions=4)
                await asyncio.sleep(REFRESH_S)
            await run.add(line)
    assert b"skipped 120" in (await topic.run(lines(rows))).stdout
    assert by_key(await topic.rows()) == by_key(rows)
    for record in await topic.log.read("t"):
        expected = partition_of(record.key, partitions if record.value == b"a" else 4)
        assert number_of(record.stream) == expected


async def test_repeated_import_notices_a_key_that_changed_after_growth(topic: Topic) -> None:
    await topic.create(2)
    text = lines((key, "v") for key in KEYS)
    await topic.run(text)
    await topic.log.alter_stream("t", partitions=4)
    await topic.run(text)
    key = next(each for each in KEYS if partition_of(each.encode(), 4) == 3)
    await topic.log.produce("t", "newer", key=key)
    assert "1 of the input's keys" in (await topic.run(text, code=1)).stderr
    await topic.run(text, "--again")
    newest = await topic.log.get("t", key)
    assert (newest.value, newest.stream, len(await topic.rows())) == (b"v", "t@3", len(KEYS) + 2)


async def test_removed_records_are_reported_or_imported_again(topic: Topic) -> None:
    await topic.create()
    rows = [(key, "v") for key in KEYS]
    await topic.run(lines(rows))
    await topic.log.trim("t@1", 2)
    assert "2 of the records are not in t" in (await topic.run(lines(rows), code=1)).stderr
    for _ in range(2):
        await topic.run(lines(rows), "--again")
        assert len(await topic.rows()) == 2 * len(rows) - 2
    for info in await topic.log.streams("t"):
        await topic.log.trim(info.name, info.high_watermark)
    for _ in range(2):
        await topic.run(lines(rows))
        assert by_key(await topic.rows()) == by_key(rows)


async def test_trimmed_import_with_another_route_is_refused(topic: Topic) -> None:
    await topic.create(2)
    text = lines((key, "v") for key in KEYS)
    await topic.run(text)
    await topic.log.trim("t@1", 2)
    await topic.log.alter_stream("t", partitions=3)
    assert "--again" in (await topic.run(text, code=1)).stderr
    assert len(await topic.rows()) == len(KEYS) - 2


async def test_import_that_was_compacted_is_recognized(topic: Topic) -> None:
    await topic.create(**COMPACTED, **{"max.compaction.lag.ms": "50"})
    rows = [(key, value) for value in "ab" for key in KEYS[:9]]
    await topic.run(lines(rows))

    async def is_compacted() -> bool:
        return len(await topic.rows()) == 9

    await until(is_compacted)
    assert b"skipped 18" in (await topic.run(lines(rows))).stdout
    rows[-1] = rows[-1][0], "c"
    assert (await topic.run(lines(rows))).stdout == b"imported 18 records\n"


@pytest.mark.parametrize(
    "source", [export(2), beyond_sample(export(7, "crc32"))], ids=["fewer", "more"]
)
async def test_compacted_topic_gets_each_key_in_its_partition(topic: Topic, source: bytes) -> None:
    await topic.create(**COMPACTED, partitioner="murmur2")
    with failing_appends([1, 2]):
        await topic.run(source, code=1)
    assert (await topic.run(source)).stderr == ""
    await topic.log.alter_stream("t", {"cleanup.policy": "delete"})
    assert b"skipped 60" in (await topic.run(source)).stdout
    assert (len(await topic.rows()), await topic.misplaced()) == (len(KEYS), 0)


@pytest.mark.parametrize(
    "source",
    [beyond_sample(export(8)), export(4, "crc32"), export(4, None)],
    ids=["twice", "same", "no hash"],
)
async def test_compacted_topic_without_a_partitioner_gets_an_exact_copy(topic, source) -> None:
    await topic.create(**COMPACTED)
    await topic.run(source)
    named = {each["key"]: each["stream"] for each in map(json.loads, source.splitlines())}
    stored = {each.key.decode(): number_of(each.stream) for each in await topic.log.read("t")}
    assert stored == {key: number_of(name) % 4 for key, name in named.items()}
    assert "partitioner" not in (await topic.log.stream("t")).config


@pytest.mark.parametrize(
    "source",
    [export(2), export(4, None) + export(4), *map(beyond_sample, [export(1), export(6, "crc32")])],
    ids=["fewer", "split", "one", "more"],
)
async def test_input_that_would_split_keys_is_refused_at_the_start(
    topic: Topic, monkeypatch: pytest.MonkeyPatch, source: bytes
) -> None:
    monkeypatch.setattr(targets, "BATCH_RECORDS", 1)
    await topic.create(**COMPACTED)
    assert "partitioner=HASH" in (await topic.run(source, code=1)).stderr
    assert await topic.rows() == []
    await topic.log.alter_stream("t", {"partitioner": "crc32"})
    await topic.run(source)
    assert await topic.misplaced(4, "crc32") == 0


async def test_input_with_another_hash_than_the_topics_keys_is_refused(topic: Topic) -> None:
    await topic.create(**COMPACTED)
    for key in (f"other-{number}" for number in range(12)):
        await topic.log.produce(
            await topic.log.partition("t", key, partitioner="crc32"), "v", key=key
        )
    assert "where crc32 sends them" in (await topic.run(export(4), code=1)).stderr
    assert len(await topic.rows()) == 12


@pytest.mark.parametrize(("partitions", "code"), [(4, 0), (2, 1)])
async def test_import_that_kept_partitions_continues_while_they_fit(
    topic, partitions, code
) -> None:
    await topic.create()
    source = export(partitions)
    await topic.run(source.splitlines(keepends=True)[0])
    await topic.log.alter_stream("t", COMPACTED | {"partitioner": "murmur2"})
    await topic.run(source, code=code)
    assert len(await topic.rows()) == (1 if code else len(KEYS))


@pytest.mark.parametrize(("partitions", "batch_records"), [(1, 1000), (2, 1)])
async def test_import_that_merged_partitions_is_refused_after_growth(
    topic: Topic, monkeypatch: pytest.MonkeyPatch, partitions: int, batch_records: int
) -> None:
    monkeypatch.setattr(targets, "BATCH_RECORDS", batch_records)
    await topic.create(partitions)
    dump = b"".join(sorted(export(4).splitlines(keepends=True))[::5])
    await topic.run(dump)
    before = await topic.rows()
    await topic.log.alter_stream("t", partitions=4)
    assert "into other partitions" in (await topic.run(dump, code=1)).stderr
    assert await topic.rows() == before


async def test_lines_with_and_without_partitions_keep_each_keys_order(topic: Topic) -> None:
    await topic.create()
    text = export(4, None) + lines((key, "w") for key in KEYS) + export(3, None)
    with failing_appends([5]):
        await topic.run(text, code=1)
    for _ in range(2):
        await topic.run(text)
        assert by_key(await topic.rows()) == {key: ["v", "w", "v"] for key in KEYS}


@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
async def test_import_resumes_through_a_follower_after_a_failover(cluster) -> None:  # noqa: F811
    url, rows = cluster[1].config.http_url, [(key, "v") for key in KEYS]
    async with AsyncClient([each.config.http_url for each in cluster], token=ROOT) as root:
        topic = Topic(root, url)
        await topic.create()
        token = await root.create_token("loader", "write", streams=["t"], groups=[])
        words = "import", "t", "--server", url
        with failing_appends([1, 2]):
            assert (await cute_here(*words, stdin=lines(rows), CUTE_TOKEN=token)).code == 1
        await fail_over(cluster)
        done = await cute_here(*words, stdin=lines(rows), CUTE_TOKEN=token)
        assert done.code == 0, done.stderr
        assert (by_key(await topic.rows()), await topic.misplaced()) == (by_key(rows), 0)


async def test_by_key_refuses_another_hash_for_a_compacted_topic(topic: Topic) -> None:
    await topic.create(**COMPACTED, partitioner="murmur2")
    done = await topic.run(export(2), "--by-key", "--partitioner=crc32", code=1)
    assert ("Omit --partitioner" in done.stderr, await topic.rows()) == (True, [])


async def test_keyed_line_must_name_its_partition_if_keys_belong_to_none(topic: Topic) -> None:
    await topic.create(**COMPACTED, partitioner="none")
    for words in [], ["--by-key"]:
        done = await topic.run(lines([("a", "v")]), *words, code=1)
        assert "must name its partition" in done.stderr
    await topic.run(export(2) + export(3, None))
    assert len(await topic.rows()) == 2 * len(KEYS)
