"""Transactions with throttled or delayed writes, on a state machine without a log."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.node.kafka import transactions
from cute_logger.node.kafka.protocol.errors import to_refusal
from cute_logger.node.kafka.transactions import Transactions
from cute_logger.replication.api.open_transactions import OpenTransactions
from cute_logger.replication.errors import DiskFull, Refused, Throttled, TransactionEnded
from cute_logger.replication.model.types import Append
from cute_logger.replication.state.commands import (
    EndTransaction,
    HoldBatch,
    RefuseParts,
    RegisterProducer,
    Tick,
)
from support.group_feed import GroupFeed
from support.waiting import until

pytestmark = pytest.mark.slow

AGAIN, OUT_OF_ORDER = 7, 45
TIMEOUT_MS = 5000
UNLOGGED = pytest.mark.parametrize("throttled", [(HoldBatch,), (HoldBatch, RefuseParts)])


class Leader:
    """A leader with one transactional producer, whose commands are applied at once."""

    def __init__(self) -> None:
        self.feed = feed = GroupFeed()
        self.status = SimpleNamespace(term=1, is_leader=True)
        self._throttled: tuple[type, ...] = ()
        self.logged: list[str] = []
        self.batch_delay: asyncio.Future[None] | None = None
        """A future that batches await before they are applied."""
        log: Any = SimpleNamespace(call=self._call, wall_ms=lambda: feed.now)
        held = OpenTransactions(log, None)
        full = SimpleNamespace(room_bytes=-1, capacity=SimpleNamespace(free_bytes=0))
        held.attach(SimpleNamespace(machine=feed.machine, background=full))
        producers = SimpleNamespace(
            state=feed.machine.producers.transaction, find_batch=lambda stamp, append: None
        )
        replica = SimpleNamespace(open_transactions=held, status=self.status, producers=producers)
        context: Any = SimpleNamespace(live_replica=lambda: replica)
        self.transactions = Transactions(context, asyncio.ensure_future)
        self.producer = feed(RegisterProducer("p", 0, transaction_ms=TIMEOUT_MS))

    async def _call(self, command: Any, timeout_s: float, body_bytes: int = 0) -> Any:
        if self.batch_delay is not None and isinstance(command, HoldBatch):
            await self.batch_delay
        outcome = Throttled("busy") if isinstance(command, self._throttled) else self.feed(command)
        self.logged.append(type(command).__name__)
        await asyncio.sleep(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def open(self) -> None:
        await self.transactions.open(self.producer, 1, self)

    async def commit(self) -> None:
        await self.transactions.commit(self.producer, 1)

    async def send(self, sequence: int, throttled: tuple[type, ...] = (), stream: str = "s") -> int:
        """Send a batch, and return Kafka's error code."""
        self._throttled = throttled
        append = Append(stream, self.feed.batch(b"v").body, 1, 1)
        try:
            await self.transactions.hold(self.producer, sequence, append, 1)
        except Refused as error:
            refusal = to_refusal(error)
            with suppress(Throttled):  # then the leader remembers it
                await self.transactions.refuse(self.producer, [(stream, sequence)], refusal, 1)
            return refusal.number
        finally:
            self._throttled = ()
        return 0

    @property
    def records(self) -> int:
        return self.feed.machine.streams["s"].next_offset


@pytest.fixture
async def leader() -> Leader:
    """A leader whose producer has an open transaction with the batch of sequence 0."""
    made = Leader()
    await made.open()
    assert await made.send(0) == 0
    return made


@UNLOGGED
async def test_no_batch_overtakes_a_throttled_one_after_an_abort(leader: Leader, throttled) -> None:
    await leader.transactions.abort(leader.producer, 1)
    await leader.open()
    assert await leader.send(1, throttled) == AGAIN
    assert [await leader.send(sequence) for sequence in (2, 1, 2)] == [OUT_OF_ORDER, 0, 0]
    await leader.commit()
    assert leader.records == 2


async def test_transaction_waits_while_others_use_the_whole_budget(leader: Leader) -> None:
    held = leader.feed.machine.open_transactions
    others = (64 << 20) - 100 - held.size
    held.size += others
    assert await leader.send(1) == to_refusal(DiskFull("")).number, (
        "neither in memory nor on the disks"
    )
    held.size -= others
    assert await leader.send(1) == 0
    await leader.commit()
    assert leader.records == 2


async def test_timed_out_empty_transaction_accepts_no_writes(leader: Leader) -> None:
    await leader.commit()
    await leader.open()
    async with asyncio.timeout(60):
        while not leader.feed.machine.open_transactions.by_producer:
            await asyncio.sleep(0.005)
    leader.feed.now += TIMEOUT_MS + 1000
    leader.feed(Tick(leader.feed.now))
    assert await leader.send(1) != 0
    for _ in range(2):
        with pytest.raises(TransactionEnded):
            await leader.open()


@UNLOGGED
async def test_late_refusal_does_not_affect_a_committed_transaction(
    leader: Leader, throttled
) -> None:
    await leader.commit()
    leader.status.term += 1
    assert await leader.send(0, throttled) == AGAIN
    await leader.commit()
    with pytest.raises(TransactionEnded):
        await leader.transactions.abort(leader.producer, 1)
    assert leader.records == 1


@pytest.mark.parametrize("was_committed", [True, False])
async def test_partial_transaction_is_not_committed_after_a_restore(
    leader: Leader, was_committed
) -> None:
    """The first half may have gone to the lost cluster;
    adding the partitions again does not help."""
    if was_committed:
        await leader.commit()
    before, machine = leader.records, leader.feed.machine
    machine.fork(machine.applied_index + 1, 2, leader.feed.now)
    leader.status.term += 1
    for _ in range(2):
        with suppress(TransactionEnded):
            await leader.open()
    await leader.send(7)
    with pytest.raises(TransactionEnded):
        await leader.commit()
    assert leader.records == before

    await leader.transactions.abort(leader.producer, 1)
    await leader.open()
    assert await leader.send(8) == 0
    await leader.commit()
    assert leader.records == before + 1


@pytest.fixture
async def committed(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> Leader:
    """A leader whose producer has committed and begun a new transaction that is not logged yet."""
    monkeypatch.setattr(transactions, "BEGIN_S", 600)
    await leader.commit()
    leader.logged.clear()
    await leader.open()
    return leader


async def test_a_small_transaction_takes_two_entries(committed: Leader) -> None:
    assert await committed.send(1) == 0
    await committed.commit()
    assert (committed.logged, committed.records) == (["HoldBatch", "EndTransaction"], 2)


async def start_slow_write(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, sequence: int = 1
) -> asyncio.Task[int]:
    """Begin the next transaction with a write that is still in flight when the begin is due."""
    monkeypatch.setattr(transactions, "BEGIN_S", 0)
    await leader.commit()
    leader.logged.clear()
    leader.batch_delay = asyncio.Future()
    await leader.open()
    write = asyncio.create_task(leader.send(sequence))
    await run_due_timers()
    return write


async def run_due_timers() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


async def test_slow_first_write_needs_no_begin(leader: Leader, monkeypatch) -> None:
    write = await start_slow_write(leader, monkeypatch)
    await leader.open()  # the client adds another partition
    await run_due_timers()
    leader.batch_delay.set_result(None)
    assert await write == 0
    await run_due_timers()
    await leader.commit()
    assert (leader.logged, leader.records) == (["HoldBatch", "EndTransaction"], 2)
    assert not leader.transactions._writes_in_flight


@pytest.mark.parametrize("outcome", ["failed", "cancelled", "duplicate"])
async def test_begin_is_logged_after_a_write_that_began_nothing(
    leader: Leader, monkeypatch, outcome: str
) -> None:
    write = await start_slow_write(leader, monkeypatch, 0 if outcome == "duplicate" else 1)
    if outcome == "failed":
        leader.batch_delay.set_exception(TimeoutError())
    elif outcome == "cancelled":
        write.cancel()
    else:
        leader.batch_delay.set_result(None)
    await asyncio.gather(write, return_exceptions=True)
    await until(lambda: leader.feed.machine.open_transactions.by_producer, "the begin")
    leader.status.term += 1
    await leader.transactions.abort(leader.producer, 1)
    assert leader.feed.machine.producers.transaction(leader.producer).name == "ABORTED"


async def test_postponed_begin_is_not_logged_after_an_abort(leader: Leader, monkeypatch) -> None:
    write = await start_slow_write(leader, monkeypatch)
    await leader.transactions.abort(leader.producer, 1)
    write.cancel()
    await run_due_timers()
    assert leader.logged == ["EndTransaction"]
    assert not leader.transactions._begins


async def test_no_begin_is_logged_after_the_end(leader: Leader, monkeypatch) -> None:
    monkeypatch.setattr(transactions, "BEGIN_S", 0)
    await leader.commit()
    await leader.open()
    await leader.transactions.abort(leader.producer, 1)
    await asyncio.sleep(0.01)
    assert leader.feed.machine.open_transactions.by_producer == {}


@UNLOGGED
@pytest.mark.parametrize("terms", [0, 1])
@pytest.mark.parametrize("stream", ["s", "t"])
async def test_refused_first_write_counts_without_a_logged_begin(
    committed: Leader, throttled, terms: int, stream: str
) -> None:
    committed.status.term += terms
    assert await committed.send(int(stream == "s"), throttled, stream) == AGAIN
    with pytest.raises(TransactionEnded):
        await committed.commit()
    await committed.transactions.abort(committed.producer, 1)


async def test_new_leader_accepts_writes_without_a_logged_begin(committed: Leader) -> None:
    committed.status.term += 1
    assert await committed.send(1) == 0
    await committed.commit()
    assert committed.records == 2


async def test_write_during_an_abort_does_not_join_the_next_transaction(leader: Leader) -> None:
    aborting = asyncio.create_task(leader.transactions.abort(leader.producer, 1))
    await asyncio.sleep(0)
    assert await leader.send(1) != 0
    await aborting
    await leader.open()
    assert await leader.send(2) == 0
    await leader.commit()
    assert leader.records == 1


async def test_an_abort_that_was_throttled_can_be_sent_again(committed: Leader) -> None:
    committed._throttled = (EndTransaction,)
    with pytest.raises(Throttled):
        await committed.transactions.abort(committed.producer, 1)
    committed._throttled = ()
    await committed.transactions.abort(committed.producer, 1)
    assert committed.feed.machine.producers.transaction(committed.producer).name == "ABORTED"


async def test_other_producers_do_not_make_the_leader_forget_an_end(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "_HEARD_MAX", 4)
    await leader.commit()
    for _ in range(10):
        await leader.transactions.open(leader.feed(RegisterProducer("restarting", 0)), 1)
        assert len(leader.transactions._heard) <= 4
    assert await leader.send(1) != 0, "a late batch would join the next transaction"
