"""The replicated state for Kafka clients: sequences, transactions,
partitions and committed offsets."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.errors import (
    BeyondHighWatermark,
    InvalidRequest,
    OutOfOrderSequence,
    ProducerExpired,
    ProducerFenced,
    StreamExists,
    TransactionEnded,
)
from cute_logger.replication.state.commands import (
    AddPartitions,
    AlterStream,
    CommitOffset,
    CreateStream,
    DeleteStream,
    ForgetOffset,
    MarkTransaction,
    RegisterProducer,
    Transact,
)
from cute_logger.replication.state.producers import (
    KAFKA_EPOCH_MAX,
    WINDOW_BATCHES,
    TransactionState,
)
from cute_logger.replication.state.sections import Snapshot, restore
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.log.state import LogState
from support.applied import Applied, lag_max, lower
from support.kafka_batches import kafka_batch


@pytest.fixture
def applied() -> Applied:
    applied = Applied()
    applied(CreateStream("s", {}, 0), CreateStream("t", {}, 0))
    return applied


def register(applied: Applied, name: str | None = None, **fields: Any) -> Any:
    return applied(RegisterProducer(name, 0, **fields))


def send(applied: Applied, stamp: tuple[int, int, int], count: int = 1, stream: str = "s") -> Any:
    """Apply a Kafka batch, and return its receipt or its refusal."""
    body = kafka_batch([(1, None, b"v", [])] * count)
    append = applied.batch(*[b"v"] * count, stream=stream, producer=stamp, codec=CODEC_KAFKA)
    return applied(type(append)(**{**fields_of(append), "body": body}))


def fields_of(command: Any) -> dict[str, Any]:
    return {name: getattr(command, name) for name in command.__struct_fields__}


def test_kafkas_sequence_counts_records(applied: Applied) -> None:
    producer, epoch = register(applied)
    assert send(applied, (producer, epoch, 0), 3).first_offset == 0
    assert send(applied, (producer, epoch, 3), 2).first_offset == 3
    late = send(applied, (producer, epoch, 6))
    assert isinstance(late, OutOfOrderSequence)
    assert late.facts["expected"] == 5
    again = send(applied, (producer, epoch, 0), 3)
    assert (again.first_offset, again.last_offset, again.duplicate) == (0, 2, True)
    assert isinstance(send(applied, (producer, epoch, 0), 2), OutOfOrderSequence)
    assert send(applied, (producer, epoch, 0), stream="t").first_offset == 0
    for number in range(WINDOW_BATCHES):
        assert not send(applied, (producer, epoch, 5 + number)).duplicate
    assert isinstance(send(applied, (producer, epoch, 0), 3), OutOfOrderSequence)


def test_sequence_wraps_around_after_the_maximum(applied: Applied) -> None:
    producer, epoch = register(applied)
    send(applied, (producer, epoch, 0))
    last = 2**31 - 2
    streams = applied.machine.producers._producers[producer].streams
    streams[1] = ((last - 1, streams[1][-1][1]),)
    assert send(applied, (producer, epoch, last), 3).first_offset == 1
    assert send(applied, (producer, epoch, 1)).first_offset == 4


def test_a_producer_takes_its_next_epoch_in_one_stream_earlier_than_in_another(
    applied: Applied,
) -> None:
    producer, epoch = register(applied)
    for stream in ("s", "t"):
        send(applied, (producer, epoch, 0), 2, stream)
    assert isinstance(send(applied, (producer, epoch + 1, 2)), OutOfOrderSequence)
    assert send(applied, (producer, epoch + 1, 0)).first_offset == 2
    assert isinstance(send(applied, (producer, epoch, 2)), ProducerFenced)
    assert send(applied, (producer, epoch, 2), stream="t").first_offset == 2


def test_evicted_producer_gets_an_error_and_continues_with_its_next_epoch(applied: Applied) -> None:
    applied.machine.set_feature_level(5)
    producer, epoch = register(applied)
    del applied.machine.producers._producers[producer]
    for sequence in (0, 9):
        assert isinstance(send(applied, (producer, epoch, sequence)), ProducerExpired)
    assert send(applied, (producer, epoch + 1, 0)).first_offset == 0


def test_unknown_producer_may_start_at_any_sequence_then_must_follow_it(applied: Applied) -> None:
    stranger = 2**63 - 1
    assert send(applied, (stranger, 0, 40), 2).first_offset == 0
    assert send(applied, (stranger, 0, 40), 2).duplicate
    assert isinstance(send(applied, (stranger, 0, 43)), OutOfOrderSequence)
    assert send(applied, (stranger, 0, 7), stream="t").first_offset == 0
    assert register(applied) == (1, 0)


def test_producer_id_in_use_by_an_unknown_client_is_not_assigned(applied: Applied) -> None:
    producer, _ = register(applied, is_kafka=True)
    send(applied, (producer + 1, 0, 40))
    assert register(applied, is_kafka=True) == (producer + 2, 0)


def test_nothing_overtakes_a_new_producers_first_batch(applied: Applied) -> None:
    assert isinstance(send(applied, (*register(applied, is_kafka=True), 3)), OutOfOrderSequence)


def test_producer_sequence_continues_in_a_recreated_stream(applied: Applied) -> None:
    holder = register(applied, is_kafka=True)
    for stream in ("s", "t"):
        send(applied, (*holder, 0), 2, stream)
    applied(DeleteStream("s", 0), CreateStream("s", {}, 0))
    assert send(applied, (*holder, 2)).first_offset == 0
    for stream in ("s", "t"):
        assert isinstance(send(applied, (*holder, 9), stream=stream), OutOfOrderSequence)


def test_after_a_fork_a_producer_skips_what_was_lost_once(applied: Applied) -> None:
    holder = register(applied, is_kafka=True)
    send(applied, (*holder, 0), 2)
    applied.machine.fork(applied.machine.applied_index + 1, 2, 0)
    assert send(applied, (*holder, 0), 2).duplicate
    assert isinstance(send(applied, (*holder, 1)), OutOfOrderSequence)
    assert send(applied, (*holder, 50)).first_offset == 2
    assert isinstance(send(applied, (*holder, 60)), OutOfOrderSequence)
    assert send(applied, (*holder, 60), stream="t").first_offset == 0


def test_no_transaction_appears_committed_or_continues_after_a_fork(applied: Applied) -> None:
    holder = register(applied, "till", is_kafka=True)
    applied(MarkTransaction(holder, True, 0))
    commit(applied, holder)
    applied.machine.fork(applied.machine.applied_index + 1, 2, 0)
    assert applied.machine.producers.transaction(holder) is not TransactionState.COMMITTED
    assert isinstance(applied(MarkTransaction(holder, True, 0)), TransactionEnded)
    assert (
        applied(MarkTransaction(holder, False, 0), MarkTransaction(holder, True, 0)) == [None] * 2
    )


def test_each_cluster_gives_kafkas_producers_ids_of_its_own(applied: Applied) -> None:
    """This includes inherited transactional ids: the old cluster may have issued later epochs."""
    applied.machine.cluster_id = "old"
    old, _ = register(applied, "till", is_kafka=True)
    assert register(applied, "till", is_kafka=True) == (old, 1)
    applied.machine.cluster_id = "new"
    assert register(applied, "till", is_kafka=True, held=(old, 1)) == (old, 2)
    new, _ = register(applied, "till", is_kafka=True)
    assert 2**32 < abs(new - old) < max(new, old) < 2**53
    assert isinstance(register(applied, "till", is_kafka=True, held=(old, 2)), ProducerFenced)
    applied.machine.set_feature_level(5)
    assert register(applied, is_kafka=True) == (3, 0)


def test_kafkas_producers_write_to_any_number_of_streams(
    applied: Applied, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower(monkeypatch, "producer_streams", 1)
    holder = register(applied, is_kafka=True)
    assert [send(applied, (*holder, 0), stream=name).count for name in "st"] == [1, 1]
    assert applied.machine.producers.most_streams() == (0, 0), "nobody is warned of a limit"


def test_a_name_fences_and_only_its_holder_can_renew_it(applied: Applied) -> None:
    first = register(applied, "till")
    second = register(applied, "till")
    assert second == (first[0], first[1] + 1)
    assert isinstance(register(applied, "till", held=first), ProducerFenced)
    third = register(applied, "till", held=second)
    assert third == (first[0], first[1] + 2)
    assert register(applied, "till", held=second) == third, "its answer was lost"
    assert isinstance(send(applied, (*second, 0)), ProducerFenced)
    assert send(applied, (*third, 0)).first_offset == 0


def test_epochs_fit_kafkas_field(applied: Applied) -> None:
    applied.machine.set_feature_level(5)
    producer, _ = register(applied, "till")
    applied.machine.producers._producers[producer].epoch = KAFKA_EPOCH_MAX
    assert register(applied, "till") == (producer + 1, 0)
    assert isinstance(send(applied, (producer, KAFKA_EPOCH_MAX, 5)), ProducerExpired)


def commit(applied: Applied, producer: tuple[int, int], offset: int = 0) -> Any:
    part = applied.batch(b"v", stream="s")
    place = CommitOffset("g", "t", offset, None, applied.now)
    return applied(Transact([part], [place], None, b"", applied.now, producer=producer))


def test_a_transaction_is_committed_once(applied: Applied) -> None:
    producer = register(applied, "till")
    assert isinstance(commit(applied, producer), TransactionEnded)
    assert applied(MarkTransaction(producer, True, 0)) is None
    assert isinstance(applied(MarkTransaction(producer, True, 0)), TransactionEnded)
    assert commit(applied, producer).appends[0].first_offset == 0
    refused = commit(applied, producer)
    assert (refused.facts["state"], applied.machine.streams["s"].next_offset) == ("COMMITTED", 1)
    assert isinstance(applied(MarkTransaction(producer, False, 0)), TransactionEnded)


def test_aborted_or_fenced_transaction_is_never_committed(applied: Applied) -> None:
    producer = register(applied, "till")
    applied(MarkTransaction(producer, True, 0))
    for _ in range(2):
        assert applied(MarkTransaction(producer, False, 0)) is None
    assert isinstance(commit(applied, producer), TransactionEnded)
    applied(MarkTransaction(producer, True, 0))
    register(applied, "till")
    for refused in (commit(applied, producer), applied(MarkTransaction(producer, True, 0))):
        assert isinstance(refused, ProducerFenced)
    assert applied.machine.streams["s"].next_offset == 0
    assert "g" not in applied.machine.groups


def test_partitions_are_made_altered_and_deleted_together(applied: Applied) -> None:
    made, is_new = applied(CreateStream("Orders", {"a": 1}, 0, 3))
    assert (made.name, is_new) == ("Orders", True)
    streams = applied.machine.streams
    assert list(streams)[2:] == ["Orders", "Orders@1", "Orders@2"]
    assert applied(CreateStream("Orders", {"a": 1}, 0))[1] is False
    assert isinstance(applied(CreateStream("Orders", {"a": 1}, 0, 2)), StreamExists)
    assert isinstance(applied(CreateStream("x@1", {}, 0)), InvalidRequest)

    applied(AlterStream("Orders", {"a": 2}, 0))
    assert applied(AddPartitions("Orders", 4, 0)) == 4
    assert isinstance(applied(AddPartitions("Orders", 3, 0)), InvalidRequest)
    assert [streams[name].config["a"] for name in list(streams)[2:]] == [2, 2, 2, 2]

    for command in (AlterStream("Orders@1", {"a": 3}, 0), DeleteStream("Orders@1", 0)):
        assert isinstance(applied(command), InvalidRequest)
    assert applied(DeleteStream("Orders", 0)) is None
    assert list(streams) == ["s", "t"]


def test_committed_offset_keeps_its_metadata(applied: Applied) -> None:
    applied(CommitOffset("g", "s", 0, None, 0, None, "a note", 7))
    position = applied.machine.groups.find("g", "s")
    assert (position.metadata, position.leader_epoch) == ("a note", 7)
    for _ in range(2):
        assert applied(ForgetOffset("g", "s", 0)) is None
    assert "g" not in applied.machine.groups


def test_kafkas_clients_may_be_ahead_of_the_end(applied: Applied) -> None:
    assert isinstance(applied(CommitOffset("g", "s", 42, None, 0)), BeyondHighWatermark)
    assert applied(CommitOffset("g", "s", 42, None, 0, may_be_ahead=True)).lag == 0
    assert lag_max(applied.machine, 0) == 0


def test_checkpoint_has_the_full_kafka_state(applied: Applied) -> None:
    producer = register(applied, "till", held=None)
    producer = register(applied, "till", held=producer)
    applied(MarkTransaction(producer, True, 0))
    applied(CommitOffset("g", "s", 0, None, 0, None, "a note", 7))
    applied(CommitOffset("g", "t", -2, None, 0), CreateStream("u", {}, 0), DeleteStream("u", 0))
    applied.machine.fork(9, 2, 0)
    logs = {stream.id: LogState() for stream in applied.machine.streams.values()}
    restored = Applied()
    restore(Snapshot(applied.machine).sections(logs), restored.machine)
    assert restored.machine.producers.dump() == applied.machine.producers.dump()
    assert restored.machine.groups.dump() == applied.machine.groups.dump()
    assert restored.machine.first_epochs == applied.machine.first_epochs
    assert restored.machine.streams["s"].epochs == applied.machine.streams["s"].epochs
