"""A topic's name in commands: it covers all partitions, or is refused. Stored names stay bare."""

from __future__ import annotations

import json
from collections.abc import Iterable

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.commands.admin import keys
from cute_logger.common.partitioners import Partitioner, partition_of
from support.command import cute
from support.waiting import DEADLINE_S

pytestmark = [pytest.mark.real, pytest.mark.slow]

NAMES = ["t@0", "t@1", "t@2"]
KEYS = [f"key-{number}" for number in range(40)]


@pytest.fixture(autouse=True)
async def topic(client: AsyncClient) -> None:
    await client.create_stream("t", partitions=3)


async def ends(client: AsyncClient, name: str = "t") -> list[int]:
    return [each.high_watermark for each in await client.streams(name)]


def json_lines(text: bytes) -> list[dict]:
    return [json.loads(line) for line in text.splitlines()]


def export_of(some_keys: Iterable[str], count: int, partitioner: Partitioner) -> bytes:
    """Return the lines of a topic whose producers have used `partitioner`."""
    lines = (
        {"stream": f"old@{partition_of(key.encode(), count, partitioner)}", "key": key, "value": ""}
        for key in some_keys
    )
    return "\n".join(map(json.dumps, lines)).encode()


@pytest.mark.parametrize("partitioner", ["crc32", "fnv1a"])
async def test_produce_follows_the_setting(client, shell, partitioner: Partitioner) -> None:
    await client.alter_stream("t", {"partitioner": partitioner})
    await shell("produce t --key-sep :", "".join(f"{key}:on\n" for key in KEYS).encode())
    await shell(f"produce t --key {KEYS[0]} --tombstone")
    done = await shell(f"produce t --key {KEYS[1]} --value again --idempotency-key once --json")
    records = await client.read("t")
    assert len(records) == len(KEYS) + 2
    for record in records:
        assert record.stream == NAMES[partition_of(record.key, 3, partitioner)]
    assert json.loads(done.stdout)["stream"] == records[-1].stream


async def test_records_without_keys_name_the_first_partition(client, shell) -> None:
    done = await shell("produce t --value v --json")
    assert json.loads(done.stdout)["stream"] == "t@0"
    assert "partitioner" not in (await client.stream("t")).config


async def test_keys_follow_added_partitions(client) -> None:
    router = keys.KeyRouter(client, "t", has_keys=True)
    assert [*(await router.route()).partitions] == NAMES
    await client.alter_stream("t", partitions=4)
    router.discard()
    assert [*(await router.route()).partitions] == [*NAMES, "t@3"]


async def test_atomic_batch_for_several_partitions_is_refused(client, shell) -> None:
    lines = "".join(f"{key}:on\n" for key in KEYS).encode()
    done = await shell("produce t --key-sep : --idempotency-key once", lines)
    assert (done.code, "`cute produce t@0`" in done.stderr) == (1, True)
    assert await ends(client) == [0, 0, 0]


async def test_get_goes_by_commits(client, shell) -> None:
    await client.produce("t@2", "old", key="k", timestamp="2030-01-01T00:00:00Z")
    await client.produce("t@0", "new", key="k", timestamp="2020-01-01T00:00:00Z")
    found = json.loads((await shell("get t k --json")).stdout)
    assert (found["stream"], found["value"]) == ("t@0", "new")
    await client.produce("t@1", Record(None, b"k", timestamp=1))
    assert (await shell("get t k")).code == 1


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("group commit g NAME 1", "cute group commit g t@0 1"),
        ("group commit g NAME 1 --dry-run", "t@0 1"),
        ("stream trim NAME --before 1", "cute stream trim t@0 --before 1"),
        ("stream trim NAME --before 1 --dry-run", "cute stream trim t@0 --before 1 --dry-run"),
        ("get NAME k --as-of 1", "cute get t@0 k --as-of 1"),
        ("search NAME --contains v --after 0", "`cute search t@0`"),
        ("produce NAME --value v --if-offset 2", "`cute produce t@0`"),
        ("group dead-letters NAME", "`cute group dead-letters t@0`"),
        ("group dismiss NAME --all", "`cute group dismiss t@0`"),
        ("group resend NAME", "`cute group resend t@0`"),
    ],
)
async def test_offset_needs_a_partition(client, shell, line: str, advice: str) -> None:
    await client.create_stream("plain")
    for name in "t@0", "plain":
        await client.produce(name, [Record(b"v", b"k")] * 2)
    before = await client.streams("t")
    done = await shell(line.replace("NAME", "t"))
    assert (done.code, done.stdout, advice in done.stderr) == (1, b"", True), done.stderr
    assert (await client.streams("t"), await client.groups()) == (before, [])
    for name in "t@0", "plain@0":
        done = await shell(line.replace("NAME", name))
        assert done.code == 0, done.stderr


@pytest.mark.parametrize(
    "line",
    ["read NAME", "export NAME", "search NAME --contains t@", "count NAME"],
)
async def test_first_partition_is_read_like_any_other(client, shell, line: str) -> None:
    for name in NAMES:
        await client.produce(name, name, timestamp="2026-01-31T12:00:00Z")
    first, second = [(await shell(line.replace("NAME", name))).stdout for name in NAMES[:2]]
    assert first == second.replace(b"t@1", b"t@0") != b""


async def test_time_moves_and_trims_all_partitions(client, shell) -> None:
    for name in NAMES:
        await client.produce(name, ["a", "b"])
    await client.commit_offset("g", "t@0", 1)
    moved = json.loads((await shell("group commit g t latest --json")).stdout)["positions"]
    assert [(each["stream"], each["old_offset"], each["offset"]) for each in moved] == [
        ("t@0", 1, 2),
        ("t@1", None, 2),
        ("t@2", None, 2),
    ]
    await client.commit_offset("g", "t@0", 1)
    trimmed = json.loads((await shell("stream trim t --before latest --yes --json")).stdout)
    assert trimmed["log_start_offsets"] == dict.fromkeys(NAMES, 2)
    assert trimmed["streams"][0]["loss"]["unread"] == {"g": 1}


async def test_export_has_stored_names_and_either_form_resumes(client, shell) -> None:
    for name in NAMES:
        await client.produce(name, "v", key="k")
    await client.create_stream("copy", partitions=3)
    exported = (await shell("export t")).stdout
    assert [each["stream"] for each in json_lines(exported)] == ["t", "t@1", "t@2"]
    assert [each["stream"] for each in json_lines((await shell("read t --json")).stdout)] == NAMES
    for lines in exported, exported.replace(b'"t"', b'"t@0"'):
        assert (await shell("import copy", lines)).code == 0
        assert await ends(client, "copy") == [1, 1, 1]


async def test_import_refuses_the_receipt_of_another_partition(client, shell) -> None:
    line = b'{"value": "v"}\n'
    await shell("import t@1", line)
    await client.alter_stream("t", partitions=4)
    done = await shell("import t@3", line)
    assert (done.code, "has used only t@1" in done.stderr) == (1, True)


@pytest.mark.parametrize(("count", "key_count"), [(2, 40), (7, 40), (4, 6)])
async def test_import_by_key_checks_the_hash_of_its_input(
    client, shell, monkeypatch, count, key_count
) -> None:
    # A stall would pass for a pause, at which the import appends before it has seen all keys.
    monkeypatch.setattr("cute_logger.commands.cli.transfer.lines.PAUSE_S", DEADLINE_S)
    lines = export_of(KEYS[:key_count], count, "crc32")
    done = await shell("import t --by-key", lines)
    assert (done.code, "cute stream alter t --config partitioner=crc32" in done.stderr) == (1, True)
    assert await ends(client) == [0, 0, 0]
    assert "partitioner" not in (await client.stream("t")).config
    await shell("stream alter t --config partitioner=crc32")
    assert (await shell("import t --by-key", lines)).code == 0
    placed = {record.key.decode(): record.stream for record in await client.read("t")}
    assert placed == {k: NAMES[partition_of(k.encode(), 3, "crc32")] for k in KEYS[:key_count]}


async def test_import_by_key_fixes_the_default_partitioner(client, shell) -> None:
    assert (await shell("import t --by-key", export_of(KEYS, 5, "murmur2"))).code == 0
    assert (await client.stream("t")).config["partitioner"] == "murmur2"


async def test_shipper_uses_first_partitions(client, url, tmp_path) -> None:
    await client.create_stream("t.positions", {"cleanup.policy": "compact"}, partitions=3)
    path = tmp_path / "app.log"
    for count, name in enumerate(["t", "t@0", "t"], 1):
        with path.open("a") as file:
            file.write(f"line {count}\n")
        done = await cute("ship", name, str(path), "--server", url)
        assert (done.code, await ends(client)) == (0, [count, 0, 0]), done.stderr
    assert (await cute("ship", "t", "-", "--server", url, stdin=b"from a pipe\n")).code == 0
    assert await ends(client) == [4, 0, 0]
    assert (await ends(client, "t.positions"))[1:] == [0, 0]
