"""`cute backup restore-stream`: a stream is restored, and its groups resume."""

from __future__ import annotations

import asyncio
import json
import re
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer

from cute_logger.client import AsyncClient, Gap, IdempotencyConflict, Record
from cute_logger.client.internal import count_open_letters
from cute_logger.commands.backup import restore_batches, restore_pieces
from cute_logger.commands.backup.restore_batches import BATCH_BYTES, BATCH_RECORDS, BatchEncoder
from cute_logger.replication.model.restores import SPAN_MAX
from cute_logger.storage.batches.record import StoredRecord
from support.archives import following, until_archived
from support.command import cute, cute_here
from support.dead_letters import fail_jobs, states

from ...node.conftest import Node, leading, node_config

pytestmark = pytest.mark.slow


@pytest.fixture
async def client(node: Node):
    async with AsyncClient([node.config.http_url]) as client:
        yield client


@pytest.fixture
def backup(node: Node, tmp_path: Path):
    async def backup(command: str, *words: str, code: int = 0) -> Any:
        words = (command, str(tmp_path / "backups"), *words, "--json")
        run = cute if code else cute_here
        done = await run("backup", *words, CUTE_SERVER=node.config.http_url)
        assert done.code == code, done.stderr
        return done.stderr if code else json.loads(done.stdout)

    return backup


async def work(node: Node, **body: Any) -> dict[str, Any]:
    path = "/v1/groups/mailers/streams/mails/jobs"
    return await node.call("POST", path, status=200, json=body)


async def test_deleted_stream_is_restored_and_its_groups_resume(
    node: Node, client: AsyncClient, backup
) -> None:
    """The stream's first records were trimmed before the backup."""
    await client.create_stream("orders", {"retention.ms": "7d"}, partitions=2)
    await client.create_index("orders@0", "by-key", "key")
    record = Record("é", b"\xff", {"by": "me"}, 1_700_000_000_000)
    await client.produce("orders@0", [*"abcdef", record, "h"])
    await client.produce("orders@1", ["x", "y"])
    await client.trim("orders@0", 3)
    for group, offset in (("billing", 6), ("slow", 0), ("ready", 8)):
        await client.commit_offset(group, "orders@0", offset)
    await client.commit_offset("billing", "orders@1", 1)
    await backup("create")
    await client.delete_stream("orders")
    await backup("create")

    told = await backup("restore-stream", "orders")
    assert told["records"] == 7
    found = [record async for record in client.read_iter("orders@0")]
    assert [each.value.decode() for each in found] == ["d", "e", "f", "é", "h"]
    assert [each.offset for each in found] == [3, 4, 5, 6, 7]
    assert (found[3].key, found[3].headers, found[3].timestamp) == (
        b"\xff",
        {"by": "me"},
        1_700_000_000_000,
    )
    there = await client.stream("orders")
    assert (there.config["retention.ms"], len(there.partitions)) == (604_800_000, 2)
    assert [index.name for index in await client.indexes("orders@0")] == ["by-key"]
    offsets = {
        (group.name, each.stream): (each.offset, each.lease)
        for group in await client.groups()
        for each in group.streams
    }
    assert offsets == {
        ("billing", "orders@0"): (6, None),
        ("billing", "orders@1"): (1, None),
        ("slow", "orders@0"): (0, None),
        ("ready", "orders@0"): (8, None),
    }

    with pytest.raises(Gap):
        async with client.consume("orders@0", group="slow") as orders:
            await anext(orders)

    # Typed again it changes nothing, though a group has gone on.
    await client.commit_offset("billing", "orders@0", 7)
    assert (await backup("restore-stream", "orders"))["records"] == 7
    assert await client.committed_offset("billing", "orders@0") == 7
    assert (await client.stream("orders@0")).high_watermark == 8


async def test_retry_from_before_the_deletion_gets_its_receipt(client: AsyncClient, backup) -> None:
    """The second retry goes to a partition that was added after its original."""
    await client.create_stream("orders")
    first = await client.produce("orders", "a", idempotency_key="first")
    await client.produce("orders@0", "b", idempotency_key="moved")
    await client.alter_stream("orders", partitions=2)
    await backup("create")
    await client.delete_stream("orders")
    await backup("restore-stream", "orders")
    again = await client.produce("orders@0", "a", idempotency_key="first")
    assert (again.duplicate, again.first_offset, again.timestamp) == (True, 0, first.timestamp)
    assert again.stream_id != first.stream_id
    moved = await client.produce("orders@1", "b", idempotency_key="moved")
    assert (moved.duplicate, moved.stream, moved.first_offset) == (True, "orders@0", 1)
    with pytest.raises(IdempotencyConflict):
        await client.produce("orders@0", "other", idempotency_key="first")


async def test_delayed_job_keeps_its_time(node: Node, client: AsyncClient, backup) -> None:
    await client.create_stream("mails")
    due_ms = time.time_ns() // 1_000_000 + 3_600_000
    await client.produce("mails", Record("later", headers={"cute-not-before": str(due_ms)}))
    await client.produce("mails", "now")
    assert len((await work(node, take=5))["jobs"]) == 1
    await backup("create")
    await client.delete_stream("mails")
    await backup("restore-stream", "mails")
    (job,) = (await work(node, take=5))["jobs"]
    assert (job["record"]["value"], job["attempt"]) == ("now", 1)
    queue = node.replica._engine.machine.groups.jobs.find("mailers", "mails")
    assert queue.open[0].free_at > queue.open[1].free_at + 3_000_000


async def test_workers_repeat_no_job_after_a_stream_restore(
    node: Node, client: AsyncClient, backup
) -> None:
    await client.create_stream("mails")
    await client.produce("mails", [*"abcdef"])
    taken = await work(node, take=5)
    await work(node, done=[{"lease": taken["lease"], "offsets": [0, 2, 4]}])
    await backup("create")
    await client.delete_stream("mails")
    await backup("restore-stream", "mails")
    again = await work(node, take=9)
    assert [job["record"]["value"] for job in again["jobs"]] == ["b", "d", "f"]


@pytest.mark.real
async def test_trimmed_records_are_restored_under_another_name(client: AsyncClient, backup) -> None:
    await client.create_stream("orders")
    await client.produce("orders", [*"abcdef"])
    await client.produce("orders", "g", idempotency_key="not-trimmed")
    await client.commit_offset("billing", "orders", 1)
    await client.commit_offset("ahead", "orders", 5)
    await backup("create")
    await client.trim("orders", 3)
    await backup("create")
    assert "--as NAME" in await backup("restore-stream", "orders", code=2)
    told = await backup("restore-stream", "orders", "--as", "trimmed")
    assert [record.value async for record in client.read_iter("trimmed")] == [b"a", b"b", b"c"]
    assert told["groups"] == [
        {"group": "ahead", "stream": "trimmed", "offset": 3, "open": []},
        {"group": "billing", "stream": "trimmed", "offset": 1, "open": []},
    ]
    assert await client.committed_offset("ahead", "trimmed") == 3
    assert not (await client.produce("trimmed", "g", idempotency_key="not-trimmed")).duplicate


@pytest.mark.real
async def test_dead_letters_keep_their_marks(
    node: Node, client: AsyncClient, backup, tmp_path: Path
) -> None:
    location, server = tmp_path / "backups", {"CUTE_SERVER": node.config.http_url}
    await fail_jobs(client, *"abcdef")
    await backup("create")
    with following(location, tmp_path / "follow.txt", server, "--every=100ms"):
        await until_archived(location, client)
        await client.dismiss("dead", [0, 5])
        for offset in (2, 3):
            await client.resend("dead", offset)
            await client.trim("dead", offset)
        await until_archived(location, client)
    await backup("restore-stream", "dead", "--as", "trimmed")
    assert await states(client, "trimmed") == {0: "dismissed", 1: "open", 2: "resent"}

    await backup("create")
    await client.delete_stream("dead")
    done = await cute_here("backup", "restore-stream", str(location), "dead", **server)
    assert "open dead letters in dead: 1, including any that were resent" in done.stderr
    assert await states(client) == {3: "resent", 4: "open", 5: "dismissed"}


async def test_marks_in_later_pieces_stay_with_their_letters(
    client: AsyncClient, backup, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fail_jobs(client, *"abc")
    await client.dismiss("dead", [0, 2])
    await backup("create")
    await client.delete_stream("dead")
    monkeypatch.setattr(restore_pieces, "PIECE_ROWS", 1)
    await backup("restore-stream", "dead")
    assert await states(client) == {0: "dismissed", 1: "open", 2: "dismissed"}


async def test_restored_letters_without_any_mark_are_counted_as_open(
    client: AsyncClient, backup
) -> None:
    await fail_jobs(client, *"ab")
    before = await count_open_letters(client)
    await backup("create")
    await client.delete_stream("dead")
    assert await count_open_letters(client) != before
    await backup("restore-stream", "dead")
    assert await count_open_letters(client) == before


async def test_restore_between_backups_warns_of_missing_marks(
    client: AsyncClient, backup, tmp_path: Path
) -> None:
    await fail_jobs(client, "a")
    await backup("create")
    await client.resend("dead", 0)
    await client.produce("jobs", ["b"])
    await backup("create")
    member = ("--data", str(tmp_path / "new"), "--id", "n1", "--cluster", "n1=127.0.0.1:1")
    done = await cute_here(
        "backup", "restore", str(tmp_path / "backups"), *member, "--until=jobs:1"
    )
    assert "dead letters of dead that were resent or dismissed after" in done.stderr


async def test_trimmed_partition_is_restored(client: AsyncClient, backup) -> None:
    await client.create_stream("clicks", partitions=2)
    await client.produce("clicks", [*"ab"])
    await client.produce("clicks@1", [*"xyz"])
    await backup("create")
    await client.trim("clicks@1", 2)
    assert (await backup("restore-stream", "clicks", "--as", "trimmed"))["records"] == 2
    assert [record.value async for record in client.read_iter("trimmed@1")] == [b"x", b"y"]


def split_into_batches(records: list[StoredRecord]) -> list[list[StoredRecord]]:
    rounds = restore_batches.split_into_rounds((0, record) for record in records)
    return [batch.records for batches in rounds for batch in batches]


def test_restore_holds_a_bounded_size_for_all_partitions() -> None:
    value = bytes(BATCH_BYTES // 2)
    records = ((n, StoredRecord(0, 0, None, value, {})) for n in range(100))
    sizes = [len(batches) for batches in restore_batches.split_into_rounds(records)]
    assert sizes == [32, 32, 32, 4]


def test_restore_batches_fit_the_body_limit() -> None:
    """Nodes refuse larger bodies, so a large record is sent alone, and headers count too."""
    sizes = [10, BATCH_BYTES // 2, 10, 8 * BATCH_BYTES, 10]
    records = [StoredRecord(at, 0, None, b"", {"h": "x" * size}) for at, size in enumerate(sizes)]
    found = [[record.offset for record in batch] for batch in split_into_batches(records)]
    assert found == [[0, 1, 2], [3], [4]]


def test_restore_batches_fit_the_record_limit() -> None:
    records = [StoredRecord(at, 0, None, b"", {}) for at in range(BATCH_RECORDS + 1)]
    assert [len(batch) for batch in split_into_batches(records)] == [BATCH_RECORDS, 1]


def test_batches_cover_holes_that_no_single_batch_can() -> None:
    offsets = [5, 6, 9, 3 * SPAN_MAX, 3 * SPAN_MAX + 2]
    encoder = BatchEncoder(0, 2, 0)
    batches = [
        *encoder.encode([StoredRecord(offset, 0, None, b"", {}) for offset in offsets]),
        *encoder.skip_to(5 * SPAN_MAX),
    ]
    ends = [each.base_offset + each.span for each in batches]
    assert [each.base_offset for each in batches] == [2, *ends[:-1]]
    assert (ends[-1], sum(each.count for each in batches)) == (5 * SPAN_MAX, 5)
    assert max(each.span for each in batches) == SPAN_MAX


@pytest.mark.real
async def test_kafka_producer_may_keep_running_without_automatic_creation(
    node: Node, client: AsyncClient, backup
) -> None:
    node.context.config = replace(node.context.config, kafka_auto_create_topics=False)
    await client.create_stream("orders")
    server = ":".join(map(str, node.config.http))
    producer = Producer({"bootstrap.servers": server, "enable.idempotence": True, "log_level": 0})
    producer.produce("orders", "old")
    assert await asyncio.to_thread(producer.flush, 60) == 0
    await backup("create")
    await client.delete_stream("orders")
    producer.produce("orders", "new")
    listed = await asyncio.to_thread(producer.list_topics, "orders", 60)
    assert listed.topics["orders"].error is not None
    assert (await backup("restore-stream", "orders"))["records"] == 1
    assert await asyncio.to_thread(producer.flush, 60) == 0
    assert [each.value async for each in client.read_iter("orders")] == [b"old", b"new"]


async def test_as_many_other_records_do_not_pass_for_a_finished_restore(
    node: Node, client: AsyncClient, backup, tmp_path: Path
) -> None:
    await client.produce("orders", "old", create=True)
    await backup("create")
    await client.delete_stream("orders")
    await client.produce("orders", "new", create=True)
    words = ("backup", "restore-stream", str(tmp_path / "backups"), "orders")
    done = await cute_here(*words, CUTE_SERVER=node.config.http_url)
    assert (done.code, "with other records" in done.stderr) == (1, True)


@pytest.mark.real
async def test_restore_does_not_touch_a_stream_with_other_records(
    client: AsyncClient, backup
) -> None:
    await client.create_stream("orders")
    await client.produce("orders", [*"abc"])
    await backup("create")
    await client.delete_stream("orders")
    await client.create_stream("orders")
    await client.produce("orders", "new")
    assert "with other records" in await backup("restore-stream", "orders", code=1)
    assert (await client.stream("orders")).high_watermark == 1
    assert "no backup" in await backup("restore-stream", "other", code=1)


@pytest.mark.real
async def test_restore_distinguishes_streams_with_the_same_name(
    client: AsyncClient, backup, tmp_path: Path
) -> None:
    """Each stream was backed up twice, and once more after its deletion."""
    for values in ("abcde", "", "xyz", "n"):
        await client.create_stream("orders")
        await backup("create")
        if values:
            await client.produce("orders", [*values])
        await backup("create")
        await client.delete_stream("orders")
        await backup("create")
    min((tmp_path / "backups/backups").iterdir()).write_bytes(b"damaged")
    told = await backup("restore-stream", "orders", code=2)
    choices = re.findall(r"--until (\S+)  (\d+) records", told)
    assert [count for _, count in choices] == ["1", "3", "5"]
    assert not await client.streams("orders")
    assert (await backup("restore-stream", "orders", "--until", choices[2][0]))["records"] == 5


@pytest.mark.real
@pytest.mark.parametrize("config", [{}, {"retention.ms": "3d"}])
async def test_name_conflict_explains_how_to_restore_the_old_stream(
    client: AsyncClient, backup, config: dict[str, str]
) -> None:
    await client.create_stream("orders", config)
    await client.create_index("orders", "by-key", "key")
    await client.produce("orders", [*"abc"])
    old = await backup("create")
    await client.delete_stream("orders")
    await client.create_stream("orders")
    await client.produce("orders", "new")
    await backup("create")
    told = await backup("restore-stream", "orders", code=1)
    assert f"--until {old['time']}" in told
    assert "--as NAME" in told
    assert not await client.indexes("orders")


@pytest.mark.real
async def test_another_cluster_that_has_the_stream_is_named(
    client: AsyncClient, backup, tmp_path: Path
) -> None:
    await backup("create")
    async with (
        leading(node_config(tmp_path / "other")) as other,
        AsyncClient([other.config.http_url]) as its,
    ):
        await its.create_stream("orders")
        await its.produce("orders", "a")
        theirs = (await backup("create", "--server", other.config.http_url))["cluster_id"]
    assert f"--cluster-id {theirs}" in await backup("restore-stream", "orders", code=1)
    assert (await backup("restore-stream", "orders", "--cluster-id", theirs))["records"] == 1


async def test_finished_restore_reports_groups_without_moving_them(
    node: Node, client: AsyncClient, backup, tmp_path: Path
) -> None:
    """One consumer has resumed; another was rewound to rebuild its state."""
    await client.create_stream("orders", partitions=2)
    await client.produce("orders@0", [*"abcd"])
    for group in ("billing", "table"):
        await client.commit_offset(group, "orders@0", 2)
    await client.commit_offset("billing", "orders@1", 0)
    await backup("create")
    await client.delete_stream("orders")
    await backup("restore-stream", "orders")
    assert await client.committed_offset("table", "orders@0") == 2
    await client.commit_offset(
        "table", "orders@0", (await client.stream("orders@0")).log_start_offset
    )
    await client.commit_offset("billing", "orders@0", 3)
    for name in ("orders@0", "orders@1"):
        await client.lease("billing", name)

    words = ("backup", "restore-stream", str(tmp_path / "backups"), "orders")
    done = await cute_here(*words, CUTE_SERVER=node.config.http_url)
    assert done.code == 0, done.stderr
    for told in (b"nothing was changed", b"billing\torders@0\t3\t1\n", b"table\torders@0\t0\t4\n"):
        assert told in done.stdout
    async with client.consume("orders", group="table") as orders:
        assert (await anext(orders)).value == b"a"


REFUSING = {
    "size": ({"max.message.bytes": "6MiB"}, {"max.message.bytes": 100}, b"x" * (5 << 20)),
    "no key": ({}, {"cleanup.policy": "compact", "retention.records": 0}, b"x"),
}


@pytest.mark.parametrize("case", REFUSING)
async def test_records_that_the_later_settings_refuse_are_restored(
    client: AsyncClient, backup, case: str
) -> None:
    first, later, value = REFUSING[case]
    await client.create_stream("orders", first, partitions=2)
    await client.produce("orders@0", "a", key="k")
    await client.produce("orders@1", value)
    config = (await client.alter_stream("orders", later)).config
    await backup("create")
    await client.delete_stream("orders")
    assert (await backup("restore-stream", "orders"))["records"] == 2
    assert [each.value for each in await client.read("orders@1")] == [value]
    assert (await client.stream("orders")).config == config

    altered = (await client.alter_stream("orders", {"cleanup.policy": "delete", **first})).config
    await backup("restore-stream", "orders")
    assert (await client.stream("orders")).config == altered


async def test_record_above_another_clusters_size_limit_is_restored(
    client: AsyncClient, backup, tmp_path: Path
) -> None:
    value = bytes(9 << 20)
    await client.create_stream("orders", {"max.message.bytes": "10MiB"})
    await client.produce("orders", value)
    await client.alter_stream("orders", {"max.message.bytes": 100})
    await backup("create")
    async with (
        leading(node_config(tmp_path / "other")) as other,
        AsyncClient([other.config.http_url]) as its,
    ):
        await backup("restore-stream", "orders", "--server", other.config.http_url)
        assert [each.value for each in await its.read("orders")] == [value]


@pytest.mark.real
async def test_group_on_a_matching_pattern_needs_the_option(
    node: Node, client: AsyncClient, backup, tmp_path: Path
) -> None:
    receipt = await client.produce("orders-1", [*"abc"], create=True)
    for group, position in (("billing", "@orders-*"), ("shipping", "@parcels-*")):
        await client.commit_offset(group, position, receipt.index)
    await backup("create")
    await client.delete_stream("orders-1")
    assert (await backup("restore-stream", "orders-1", "--as", "old"))["pattern_groups"] == []

    refusal = await backup("restore-stream", "orders-1", code=1)
    assert "billing (@orders-*)\n--even-if-repeated" in refusal
    machine = node.replica._engine.machine
    assert ("orders-1" in machine.streams, machine.restores.by_name) == (False, {})

    words = ("backup", "restore-stream", str(tmp_path / "backups"), "orders-1", "--json")
    done = await cute_here(*words, "--even-if-repeated", CUTE_SERVER=node.config.http_url)
    assert "warning: group billing reads orders-*" in done.stderr
    assert "shipping" not in done.stderr
    named = json.loads(done.stdout)["pattern_groups"]
    assert named == [{"group": "billing", "stream": "@orders-*"}]
    assert (await backup("restore-stream", "orders-1"))["records"] == 3, "a repeat changes nothing"


async def test_backup_warns_that_it_lacks_later_commits(
    node: Node, client: AsyncClient, backup, tmp_path: Path
) -> None:
    await client.produce("orders", [*"ab"], create=True)
    await client.commit_offset("billing", "orders", 1)
    made = await backup("create")
    await client.commit_offset("billing", "orders", 2)
    await client.delete_stream("orders")
    words = ("backup", "restore-stream", str(tmp_path / "backups"), "orders")
    done = await cute_here(*words, CUTE_SERVER=node.config.http_url)
    assert "later commits are missing, so records may be delivered again to billing" in done.stderr
    exact = "--as=then", f"--until={made['time']}"
    assert (await cute_here(*words, *exact, CUTE_SERVER=node.config.http_url)).stderr == ""
