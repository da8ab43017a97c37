"""`cute stream alter --partitions`: its preview, its question and its refusals."""

from __future__ import annotations

import asyncio
import json
import re
import shlex

import click
import pytest
from confluent_kafka import Consumer

from cute_logger.client import AsyncClient, Client
from cute_logger.commands.cli.shared import changes
from support.terminal import seen
from support.waiting import until

pytestmark = [pytest.mark.real, pytest.mark.slow]


async def count(client: AsyncClient) -> int:
    return len(await client.streams("orders"))


async def effects(shell, total: int) -> dict:
    done = await shell(f"stream alter orders --partitions {total} --dry-run --json")
    (stream,) = json.loads(done.stdout)["streams"]
    return stream["effects"]


async def test_without_a_terminal_the_change_needs_yes(client, shell) -> None:
    await client.create_stream("orders")
    line = "stream alter orders --partitions 3"
    unasked, preview = await shell(line), await shell(f"{line} --dry-run --yes")
    assert (unasked.code, unasked.stdout) == (2, b"")
    assert "pass --yes to add 2 partitions to orders" in unasked.stderr
    assert (preview.code, preview.stdout.decode()) == (0, "orders:\n  partitions: 1 → 3\n")
    assert await count(client) == 1

    done = await shell(f"{line} --yes --json")
    assert json.loads(done.stdout)["partitions"] == ["orders@0", "orders@1", "orders@2"]
    for each in (unasked, preview, done):
        assert re.findall("warning: orders: (.*)", each.stderr) == [
            "adding partitions cannot be undone"
        ]
        assert "could not check" not in each.stderr

    repeated = await shell(f"{line} --json")
    assert (repeated.code, repeated.stdout) == (0, done.stdout)
    assert repeated.stderr == "orders: no change\n"
    assert await effects(shell, 3) is None


@pytest.mark.parametrize(
    ("partitions", "has_records", "expected"),
    [
        (1, True, ["keys move", "calls with"]),
        (2, True, ["keys move", "programs that"]),
        (2, False, ["programs that"]),
    ],
)
async def test_preview_names_only_what_applies(
    client, shell, partitions, has_records, expected
) -> None:
    await client.create_stream("orders", partitions=partitions)
    if has_records:
        await client.produce("orders", "a")
    text = (await shell("stream alter orders --partitions 3 --dry-run")).stderr
    assert re.findall(r"warning: orders: (\w+ \w+)", text) == ["adding partitions", *expected]


async def test_preview_misses_no_index_that_all_partitions_have(client, shell) -> None:
    await client.create_stream("orders")
    await client.create_index("orders", "by-key", "key")
    found = await effects(shell, 2)
    assert (found["missing_indexes"], found["is_upgrading"]) == ([], False)


@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
@pytest.mark.parametrize(
    ("old", "new"), [("compact", "compact"), ("delete", "compact"), ("compact", "delete")]
)
async def test_compacted_stream_with_records_is_refused(client, shell, option, old, new) -> None:
    await client.create_stream("orders", {"cleanup.policy": old}, partitions=2)
    await client.produce("orders@1", "a", key="k")
    before = await client.streams()
    done = await shell(f"stream alter orders --partitions 3 --config cleanup.policy={new} {option}")
    assert (done.code, done.stdout) == (1, b"")
    assert "topics.md#copying-to-another-number-of-partitions" in done.stderr
    assert await client.streams() == before


async def test_question_follows_the_warnings(client, shell, monkeypatch) -> None:
    await client.create_stream("orders", partitions=2)
    monkeypatch.setattr(changes, "can_prompt", lambda: True)
    declined = await shell("stream alter orders --partitions 3", b"n\n")
    warnings, question, _ = declined.stderr.partition("Add 1 partition to orders?")
    assert (declined.code, await count(client)) == (130, 2)
    assert question
    assert "cannot be undone" in warnings
    assert (await shell("stream alter orders --partitions 3", b"y\n")).code == 0
    assert await count(client) == 3


async def test_stream_recreated_during_the_question_is_kept(
    client, shell, url, monkeypatch
) -> None:
    def recreate(*_, **__) -> None:
        with Client([url]) as other:
            other.delete_stream("orders")
            other.create_stream("orders")

    await client.create_stream("orders")
    monkeypatch.setattr(changes, "can_prompt", lambda: True)
    monkeypatch.setattr(click, "confirm", recreate)
    done = await shell("stream alter orders --partitions 3")
    assert (done.code, await count(client)) == (1, 1)
    assert "expected id" in done.stderr


async def test_preview_names_the_groups_that_read_some_partitions(client, shell) -> None:
    await client.create_stream("orders", partitions=4)
    await client.create_stream("orders-eu")
    for name in ("orders", "orders@1", "orders@2"):
        await client.produce(name, "a")
    positions = {
        "first": ["orders@0"],
        "some": ["orders@1", "orders@2"],
        "all-with-records": ["orders@0", "orders@1", "orders@2"],
        "whole-log": ["@orders"],
        "wildcard": ["@ord*"],
        "pinned-log": ["@orders@0,orders@1,orders@2"],
        "elsewhere": ["orders-eu"],
    }
    for group, streams in positions.items():
        for stream in streams:
            await client.commit_offset(group, stream, 0)
    assert (await effects(shell, 6))["partial_groups"] == {
        "first": ["orders@0"],
        "some": ["orders@1", "orders@2"],
        "pinned-log": ["orders@0", "orders@1", "orders@2"],
    }
    text = (await shell("stream alter orders --partitions 6 --dry-run")).stderr
    assert "group first has read only orders@0:" in text


async def test_preview_names_the_groups_of_a_plain_stream(client, shell, url) -> None:
    await client.create_stream("orders")
    await client.commit_offset("billing", "orders", 0)
    await client.commit_offset("java", "orders", 0)
    address = url.removeprefix("http://")
    consumer = Consumer({"bootstrap.servers": address, "group.id": "java"})
    try:
        consumer.subscribe(["orders"])

        async def is_assigned() -> bool:
            await asyncio.to_thread(consumer.poll, 0.1)
            return bool((await client.group("java")).members)

        await until(is_assigned)
        found = await effects(shell, 2)
        text = (await shell("stream alter orders --partitions 2 --dry-run")).stderr
    finally:
        await asyncio.to_thread(consumer.close)
    assert (found["partial_groups"], found["kafka_groups"]) == ({"billing": ["orders"]}, ["java"])
    assert "cute: orders: the Kafka consumers of java notice" in text


async def test_advised_commands_give_the_new_partitions_their_indexes(client, shell) -> None:
    await client.create_stream("orders", {"cleanup.policy": "compact"}, partitions=2)
    await client.create_index("orders@0", "tags", "value:/tags/*")
    await client.create_index("orders@1", "by-key", "key", kind="bloom")
    done = await shell("stream alter orders --partitions 3 --yes")
    assert done.stderr.count("cute index create") == 2, "only a terminal gets them again"
    assert await client.indexes("orders@2") == []
    for line in re.findall("run: cute (.*)", done.stderr):
        assert (await shell(line)).code == 0
    found = {(each.name, each.on, each.kind) for each in await client.indexes("orders@2")}
    assert found == {("tags", "value:/tags/*", "btree"), ("by-key", "key", "bloom")}


async def test_terminal_ends_with_the_index_commands_in_whole_words(
    client, shell, url, monkeypatch
) -> None:
    monkeypatch.setenv("COLUMNS", "50")
    await client.create_stream("orders", partitions=2)
    await client.create_index("orders@1", "tags", "value:/all my tags/*")
    words = "stream", "alter", "orders", "--partitions", "3", "--yes", "--server", url
    text = await asyncio.to_thread(seen, *words)
    before, _, advice = text.rpartition("to index the new partitions, run:\n")
    assert "retention.ms" in before
    assert advice in before, "the warning has the command in the same form"
    assert max(map(len, advice.splitlines())) <= 50
    program, *arguments = shlex.split(advice.replace("\\\n", ""))
    assert (program, (await shell(shlex.join(arguments))).code) == ("cute", 0)
    assert [each.on for each in await client.indexes("orders@2")] == ["value:/all my tags/*"]


async def test_settings_are_previewed_and_changed_with_the_partitions(client, shell) -> None:
    await client.create_stream("orders")
    await client.produce("orders", ["a", "b", "c"])
    line = "stream alter orders --partitions 2 --config retention.records=1"
    unasked = await shell(line)
    assert "retention.records: -1 → 1" in unasked.stderr
    assert "orders loses up to 2 of 3 records" in unasked.stderr
    assert (await client.stream("orders")).config["retention.records"] == -1
    assert (await shell(f"{line} --yes")).code == 0
    assert [each.config["retention.records"] for each in await client.streams()] == [1, 1]


@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ("orders --partitions 2", 1, "topics.md#copying-to-another-number-of-partitions"),
        ("orders --partitions 0", 2, "--partitions"),
        ("orders --partitions 1001", 2, "--partitions"),
        ("missing --partitions 4", 1, "missing"),
        ("orders@1 --partitions 4", 2, "got the partition orders@1"),
        ("'ord*' --partitions 4", 2, "expected one stream"),
        ("_audit --partitions 4", 2, "system stream"),
        ("orders --partitions 4 --config retention.ms=soon", 2, "retention.ms"),
        (
            "orders --partitions 4 --config immutable=true --config retention.ms=1d",
            1,
            "cannot be altered",
        ),
        ("orders", 2, "'--config' or '--partitions'"),
    ],
)
async def test_refusal_changes_nothing(client, shell, option, arguments, code, words) -> None:
    await client.create_stream("orders", partitions=3)
    before = await client.streams()
    done = await shell(f"stream alter {arguments} {option}")
    assert (done.code, done.stdout) == (code, b"")
    assert words in done.stderr
    assert await client.streams() == before


async def test_other_ways_to_ask_name_the_option(client, shell) -> None:
    await client.create_stream("orders")
    for line, code, words in (
        ("alter orders --config partitions=4", 1, "--partitions N"),
        ("alter orders --config partitions=4 --dry-run", 2, "--partitions N"),
        ("create orders --update --partitions 4", 1, "cute stream alter orders --partitions 4"),
    ):
        done = await shell(f"stream {line}")
        assert (done.code, words in done.stderr) == (code, True), done
    assert await count(client) == 1


async def test_another_hash_gets_a_warning_once_the_topic_has_records(client, shell) -> None:
    await client.create_stream("orders", {"partitioner": "murmur2"}, partitions=3)
    line = "stream alter orders --config partitioner=crc32 --dry-run"
    assert "warning" not in (await shell(line)).stderr
    await client.produce("orders", "v", key="k")
    assert "keys move, and their records stay behind: new records" in (await shell(line)).stderr
    compacted = await shell(f"{line} --config cleanup.policy=compact")
    assert "appends with keys by the topic's name are refused" in compacted.stderr
