"""`cute produce --resume`: a run that stops says what is stored, and the next adds the rest."""

from __future__ import annotations

import asyncio
import json
import re
import signal
from collections import defaultdict

import pytest

from cute_logger.client import AsyncClient, OutcomeUnknown
from cute_logger.commands.cli.transfer import produce_batches
from cute_logger.commands.cli.transfer.produce_batches import BatchedRun
from cute_logger.commands.cli.transfer.produce_resume import (
    PartitionPoint,
    ResumePoint,
    parse_resume_point,
)
from support.command import cute, start_cute
from support.scripted_node import Plays, ScriptedNode
from support.waiting import until

pytestmark = pytest.mark.slow

ROWS = [(f"c{number % 11}", str(number)) for number in range(400)]
KEYED = "produce orders --rows --key-field customer --batch 10"
LINES = b"".join(b"%d\n" % number for number in range(40))


def csv_of(rows: list[tuple[str, str]]) -> bytes:
    return "".join(f"{key},{item}\n" for key, item in [("customer", "item"), *rows]).encode()


def point_in(stderr: str) -> str:
    (point,) = re.findall(r"--resume (\S+)$", stderr, re.M)
    return point


def by_key(rows) -> dict[str, list[str]]:
    items = defaultdict(list)
    for key, item in rows:
        items[key].append(item)
    return items


async def stored_rows(client: AsyncClient) -> list[tuple[str, str]]:
    return [(one.key.decode(), one.json()["item"]) for one in await client.read("orders")]


async def stored_lines(client: AsyncClient) -> list[bytes]:
    return [one.value for one in await client.read("orders")]


@pytest.fixture
def lose_answer(monkeypatch: pytest.MonkeyPatch):
    """A function that gives a batch an unknown outcome, before or after the node has stored it."""
    append = AsyncClient._append

    def arrange(number: int, *, is_stored: bool) -> None:
        calls = iter(range(10**6))

        async def failing(self, *arguments):
            if next(calls) != number:
                return await append(self, *arguments)
            if is_stored:
                await append(self, *arguments)
            raise OutcomeUnknown("the answer was lost")

        monkeypatch.setattr(AsyncClient, "_append", failing)

    return arrange


@pytest.mark.real
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_signal_leaves_a_prefix_of_a_topic(client, shell, url, number) -> None:
    await client.create_stream("orders", partitions=3)
    lines = [b'%b:{"item": "%b"}\n' % (key.encode(), item.encode()) for key, item in ROWS]
    process = await start_cute("produce", "orders", "--key-sep=:", "--server", url)
    process.stdin.write(b"".join(lines[:150]) + b"c1:a part of a li")

    async def is_stored() -> bool:
        return len(await stored_rows(client)) == 150

    await until(is_stored)
    process.send_signal(number)
    assert await process.wait() == 128 + number
    stdout, stderr = await process.communicate()
    assert stdout.startswith(b"count=150 ")
    assert b"stored 150 records from the start of the input, and no others" in stderr
    line = f"produce orders --key-sep=: --resume {point_in(stderr.decode())}"
    done = await shell(line, b"".join(lines))
    assert (done.code, done.stderr) == (0, "")
    assert by_key(await stored_rows(client)) == by_key(ROWS)


@pytest.mark.real
async def test_signal_after_the_last_line_advises_no_resumption(client, shell, monkeypatch) -> None:
    await client.create_stream("orders")
    send_portions = BatchedRun._send_portions

    async def interrupted_at_the_end(self, portions, count_more, signals) -> None:
        await send_portions(self, portions, count_more, signals)
        signals._receive(signal.SIGINT)

    monkeypatch.setattr(BatchedRun, "_send_portions", interrupted_at_the_end)
    done = await shell("produce orders", LINES)
    assert (done.code, done.stderr) == (130, "cute: the whole input is stored\n")
    assert await stored_lines(client) == LINES.split()


@pytest.mark.real
@pytest.mark.parametrize("partitions", [1, 3])
async def test_nothing_follows_a_refused_row_until_it_is_corrected(client, shell, partitions):
    await client.create_stream("orders", {"max.message.bytes": 200}, partitions=partitions)
    wrong = [*ROWS[:205], (ROWS[205][0], "x" * 300), *ROWS[206:]]
    failed = await shell(f"{KEYED} --json", csv_of(wrong))
    assert failed.code == 1
    assert f"stored {len(await stored_rows(client))} rows" in failed.stderr
    assert ("in total, from the start of each" in failed.stderr) == (partitions > 1)
    point = point_in(failed.stderr)
    assert json.loads(failed.stdout)["resume"] == point
    assert point.startswith("200-") == (partitions == 1)
    again = await shell(f"{KEYED} --resume {point}", csv_of(wrong))
    assert again.code == 1
    assert (await shell(f"{KEYED} --resume {point_in(again.stderr)}", csv_of(ROWS))).code == 0
    assert by_key(await stored_rows(client)) == by_key(ROWS)


@pytest.mark.real
@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("options", ["", "--compression zstd"])
async def test_unknown_outcomes_are_settled(client, shell, lose_answer, is_stored, options):
    await client.create_stream("orders", partitions=3)
    line = f"{KEYED} {options}"
    for number in (0, 0, 1, 7):  # the second and third may hit a batch that is sent again
        lose_answer(number, is_stored=is_stored)
        failed = await shell(line, csv_of(ROWS * 3))
        if failed.code == 0:
            break
        assert failed.code == 3
        line = f"{KEYED} {options} --resume {point_in(failed.stderr)}"
    else:
        lose_answer(-1, is_stored=False)
        assert (await shell(line, csv_of(ROWS * 3))).code == 0
    assert "--resume" in line
    assert by_key(await stored_rows(client)) == by_key(ROWS * 3)


@pytest.mark.real
async def test_resumed_run_follows_added_partitions(client, shell, lose_answer, monkeypatch):
    monkeypatch.setattr("cute_logger.commands.cli.transfer.lines.CHUNK_BYTES", 500)
    await client.create_stream("orders", partitions=2)
    lose_answer(0, is_stored=True)
    monkeypatch.setattr("cute_logger.commands.cli.transfer.produce_batches._UNFLUSHED_BYTES_MAX", 0)
    failed = await shell(KEYED, csv_of(ROWS))
    assert (await shell("stream alter orders --partitions 5 --yes")).code == 0
    done = await shell(f"{KEYED} --json --resume {point_in(failed.stderr)}", csv_of(ROWS))
    assert {"orders@2", "orders@3", "orders@4"} & json.loads(done.stdout)["partitions"].keys()
    assert by_key(await stored_rows(client)) == by_key(ROWS)


@pytest.mark.real
async def test_invalid_line_stops_at_a_point(client, shell, monkeypatch) -> None:
    monkeypatch.setattr("cute_logger.commands.cli.transfer.lines.CHUNK_BYTES", 100)
    await client.create_stream("orders")
    lines = [b'{"id": %d}' % number for number in range(50)]
    failed = await shell("produce orders --key-field id", b"\n\n".join([*lines[:40], b"{"]))
    point = point_in(failed.stderr)
    assert (failed.code, int(point.partition("-")[0])) == (1, len(await stored_lines(client)))
    await shell(f"produce orders --key-field id --resume {point}", b"\n\n".join(lines))
    assert await stored_lines(client) == lines


@pytest.mark.real
async def test_other_input_is_refused(client, shell, lose_answer) -> None:
    await client.create_stream("orders")
    lose_answer(0, is_stored=True)
    line = f"produce orders --resume {point_in((await shell('produce orders', LINES)).stderr)}"
    other, short = await shell(line, LINES.replace(b"7", b"x")), await shell(line, LINES[:10])
    assert (other.code, "has sent other records to orders" in other.stderr) == (1, True)
    assert (short.code, "the input ends after 5 records" in short.stderr) == (1, True)
    assert (await shell("produce orders --resume 41", LINES)).code == 1
    assert (await shell(line, LINES)).code == 0
    assert await stored_lines(client) == LINES.split()


@pytest.mark.real
@pytest.mark.parametrize("partitions", [1, 3])
async def test_changed_rows_and_options_are_refused(client, shell, partitions: int) -> None:
    for name in "orders", "other":
        await client.create_stream(name, {"max.message.bytes": 200}, partitions=partitions)
    failed = await shell(KEYED, csv_of([*ROWS[:205], (ROWS[205][0], "x" * 300), *ROWS[206:]]))
    line, stored = f"{KEYED} --resume {point_in(failed.stderr)}", await stored_rows(client)
    for words, rows in [
        (line, [("c0", "new"), *ROWS]),
        (line, [*ROWS[1:], ROWS[0]]),
        (line, sorted(ROWS)),
        (line.replace("customer", "item"), ROWS),
        (line.replace("orders", "other"), ROWS),
    ]:
        done = await shell(words, csv_of(rows))
        assert (done.code, "differ from those" in done.stderr) == (1, True), done.stderr
    assert (await stored_rows(client), await client.read("other")) == (stored, [])
    assert (await shell(line, csv_of(ROWS))).code == 0
    assert by_key(await stored_rows(client)) == by_key(ROWS)


@pytest.mark.real
async def test_no_partition_gets_records_before_all_stored_ones_are_checked(client, shell) -> None:
    await client.create_stream("orders", partitions=2)
    checked = PartitionPoint(count=30_000, checksum=1)
    point = ResumePoint(partitions=(PartitionPoint(), checked))
    lines = b"".join(b"%d:%b\n" % (number, bytes(20)) for number in range(70_000))
    done = await shell(f"produce orders --key-sep=: --resume {point.text}", lines)
    assert (done.code, "orders@1 differ from those" in done.stderr) == (1, True), done.stderr
    assert not await client.read("orders", limit=1)


@pytest.mark.real
async def test_refused_row_that_gets_another_key_is_not_skipped(client, shell) -> None:
    await client.create_stream("orders", {"max.message.bytes": 200}, partitions=3)
    home = await client.partition("orders", "c0")
    other, *_ = [key for key, _ in ROWS[:11] if await client.partition("orders", key) != home]
    failed = await shell(KEYED, csv_of([*ROWS[:205], ("c0", "x" * 300), *ROWS[205:]]))
    line, corrected = f"{KEYED} --resume {point_in(failed.stderr)}", (other, "x")
    refused = await shell(line, csv_of([*ROWS[:205], corrected, *ROWS[205:]]))
    assert (refused.code, "to the end of the input" in refused.stderr) == (1, True)
    assert (await shell(line, csv_of([*ROWS, corrected]))).code == 0
    assert by_key(await stored_rows(client)) == by_key([*ROWS, corrected])


@pytest.mark.real
async def test_input_that_does_not_reach_the_stored_records_is_refused(
    client, shell, monkeypatch
) -> None:
    monkeypatch.setattr(produce_batches, "_UNCHECKED_BYTES_MAX", 100)
    await client.create_stream("orders", partitions=2)
    key, *_ = [key for key, _ in ROWS[:11] if await client.partition("orders", key) == "orders@0"]
    point = ResumePoint(partitions=(PartitionPoint(), PartitionPoint(count=1)))
    done = await shell(f"{KEYED} --resume {point.text}", csv_of([(key, "x")] * 100))
    assert await client.read("orders") == []
    assert (done.code, "has stored in orders@1." in done.stderr) == (1, True), done.stderr


@pytest.mark.real
async def test_short_input_leaves_a_point_for_unknown_outcomes(client, shell, lose_answer) -> None:
    await client.create_stream("orders", partitions=3)
    home = await client.partition("orders", "c0")
    other, *_ = [key for key, _ in ROWS[:11] if await client.partition("orders", key) != home]
    rows = [("c0", "first"), (other, "second")]
    lose_answer(0, is_stored=True)
    failed = await shell(KEYED, csv_of(rows[1:]))
    lose_answer(0, is_stored=True)
    short = await shell(f"{KEYED} --resume {point_in(failed.stderr)}", csv_of(rows[:1]))
    assert "the input ends after 1 record" in short.stderr
    assert (await shell(f"{KEYED} --resume {point_in(short.stderr)}", csv_of(rows))).code == 0
    assert by_key(await stored_rows(client)) == by_key(rows)


@pytest.mark.real
async def test_number_skips_any_records(client, shell) -> None:
    assert (await shell("produce orders --create --resume 38", LINES)).code == 0
    assert await stored_lines(client) == [b"38", b"39"]


@pytest.mark.real
@pytest.mark.parametrize("count", [38, len(ROWS)])
async def test_number_is_refused_for_keys_on_a_topic(client, shell, count: int) -> None:
    await client.create_stream("orders", partitions=3)
    done = await shell(f"{KEYED} --resume {count}", csv_of(ROWS))
    assert (done.code, "Use the point that the earlier run" in done.stderr) == (1, True)
    assert ("stored 38" in done.stderr, await stored_lines(client)) == (False, [])


@pytest.mark.real
@pytest.mark.parametrize("words", ["orders", "orders --key c7", "orders@1 --rows --key-field id"])
async def test_number_skips_records_that_go_to_one_partition(client, shell, words: str) -> None:
    await client.create_stream("orders", partitions=3)
    lines = [b'{"id": %d}' % number for number in range(5)]
    assert (await shell(f"produce {words} --resume 3", b"\n".join(lines))).code == 0
    assert await stored_lines(client) == lines[3:]


@pytest.mark.real
async def test_repeated_headers_do_not_count_as_rows(client, shell) -> None:
    await client.create_stream("orders", {"max.message.bytes": 200})
    wrong = [*ROWS[:205], (ROWS[205][0], "x" * 300), *ROWS[206:]]
    failed = await shell(KEYED, csv_of(wrong[:50]) + csv_of(wrong[50:]))
    assert "stored 200 rows" in failed.stderr
    assert (await shell(f"{KEYED} --resume {point_in(failed.stderr)}", csv_of(ROWS))).code == 0
    assert await stored_rows(client) == ROWS


@pytest.mark.real
async def test_records_after_a_refused_batch_count_as_not_sent(client, shell) -> None:
    await client.create_stream("orders", {"max.message.bytes": 200})
    wrong = LINES.replace(b"\n15\n", b"\n%b\n" % (b"x" * 300))
    done = await shell("produce orders --batch 10 --json", wrong)
    totals = json.loads(done.stdout)
    assert [totals[name] for name in ("count", "refused", "unknown", "not_sent")] == [10, 10, 0, 20]
    assert "10 refused, 0 with unknown outcome, 20 read but not sent" in done.stderr


@pytest.mark.real
async def test_point_of_a_topic_needs_its_partitions(client, shell) -> None:
    await client.create_stream("orders")
    point = ResumePoint(0, (PartitionPoint(1), PartitionPoint(2)))
    done = await shell(f"produce orders --resume {point.text}", LINES)
    assert (done.code, "has written to 2 partitions" in done.stderr) == (1, True)
    assert await stored_lines(client) == []


@pytest.mark.real
async def test_forgotten_run_is_sent_again_only_on_request(node: ScriptedNode) -> None:
    words = "produce", "s", "--server", node.url
    expired = Plays.refuse(409, "producer_expired")
    node.plays = [Plays.hang_up(carry_out=False), expired, expired]
    failed = await cute(*words, stdin=b"a\nb\n")
    refused = await cute(*words, "--resume", point_in(failed.stderr), stdin=b"a\nb\n")
    assert (refused.code, node.values) == (1, [])
    assert "can no longer tell whether it has stored the 2 records" in refused.stderr
    assert (await cute(*words, "--resume", point_in(refused.stderr), stdin=b"a\nb\n")).code == 0
    assert node.values == [b"a", b"b"]


@pytest.mark.real
async def test_sigterm_does_not_wait_out_an_outage(node: ScriptedNode) -> None:
    words = "produce", "s", "--server", node.url
    back = asyncio.Event()
    node.plays = [Plays.after(back)] * 100
    process = await start_cute(*words)
    process.stdin.write(b"a\n")
    await node.wait_for_appends(1)
    process.terminate()
    assert await process.wait() == 3
    stderr = (await process.communicate())[1].decode()
    assert "stored 0 records from the start of the input, and perhaps" in stderr
    back.set()
    assert (await cute(*words, "--resume", point_in(stderr), stdin=b"a\nb\n")).code == 0
    assert node.values == [b"a", b"b"]


@pytest.mark.parametrize("text", ["", "-1", "²", "row 7", "7-1a2b", "eJybxDABAAHKASM", "eJw"])
def test_invalid_point_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="expected a number"):
        parse_resume_point(text)


@pytest.mark.real
@pytest.mark.parametrize("option", ["--key k --tombstone", "--idempotency-key k", "--if-offset 0"])
async def test_single_appends_cannot_be_resumed(shell, option: str) -> None:
    done = await shell(f"produce orders --resume 1 {option}")
    assert (done.code, "--resume cannot be used" in done.stderr) == (2, True)
