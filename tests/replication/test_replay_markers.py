"""A replay by the rules of an older feature level has the cluster's records up to the first marker.

Seeded histories run with small limits, and with several entries in flight. Replays begin at many
checkpoints, without the sections that 0.7.0 does not read.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from cute_logger.replication.engine.replay_markers import ReplayMarkers
from cute_logger.replication.levels import FIRST_LEVEL, NEWEST_LEVEL
from cute_logger.replication.model.group_metadata import Committer, GroupMetadata, MemberRow
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.replication.state import machine as machine_module
from cute_logger.replication.state import producers, transactions
from cute_logger.replication.state.commands import (
    AppendBatch,
    Command,
    CommitOffset,
    CreateStream,
    CreateToken,
    DeleteToken,
    EndTransaction,
    HoldBatch,
    HoldOffsets,
    InitCluster,
    PutGroup,
    RaiseLevel,
    RefuseParts,
    RegisterProducer,
    Tick,
    Transact,
    decode_commands,
    encode_commands,
)
from cute_logger.replication.state.envelope import RELEASED_LEVEL, wrap
from cute_logger.replication.state.kafka import open_transactions
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.sections import Snapshot, restore
from cute_logger.replication.state.tokens import Token
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.log.log import LogState
from support.applied import Applied, lower
from support.extent import extent
from support.replicas import MakeCluster
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000
STREAMS = ("s", "t")
MEMBERS = ("m" * 100, "n" * 100)
REPLAYS_MAX = 4


def checkpoint_of(machine: StateMachine) -> list[bytes]:
    logs = {
        stream.id: LogState(
            stream.log_start_offset,
            stream.next_offset,
            tuple((row.base_offset, row.size_bytes) for row in stream.segments.rows()),
        )
        for stream in machine.with_staging_streams()
    }
    return list(Snapshot(machine).sections(logs))


def contents_of(machine: StateMachine) -> tuple[Any, ...]:
    """Return the records' checksums, the offsets, the tokens, and the ids that are issued next."""
    chains = [(stream.next_offset, stream.chain) for stream in machine.streams.values()]
    position = machine.groups.find("g", "s")
    next_ids = machine.next_stream_id, machine.producers.next_id
    return chains, position and position.offset, machine.tokens.dump(), next_ids


class History:
    """A leader with random clients, and the older replays that have not met a marker.

    `causes` selects what the clients do beyond ordinary use.
    """

    def __init__(self, seed: int, *causes: str) -> None:
        self.marked = 0
        self.differences = 0
        self._causes = causes
        self._random = Random(seed)
        self._applied = Applied(FIRST_LEVEL)
        self.machine = self._applied.machine
        streams = [CreateStream(name, {}, 0) for name in STREAMS]
        first = [InitCluster("c", 0), RaiseLevel(NEWEST_LEVEL, 0), *streams]
        self._applied(*first)
        self.entries = [encode_commands(first)]
        self._markers = ReplayMarkers(self.machine)
        self._in_flight: deque[list[Command]] = deque()
        self._replays: list[StateMachine] = []
        self._holders: list[tuple[int, int]] = []
        self._tick_at = 0
        self._keys = ["chosen"]
        self._propose(self._register(), self._put_group())
        self._apply_until(0)
        for _ in range(150):
            self._step()
        self._apply_until(0)

    def _step(self) -> None:
        random = self._random
        self._applied.now += 1
        if random.random() < 0.05:  # a new leader, which may have loaded a checkpoint
            self._apply_until(0)
            if random.random() < 0.5:
                sections = checkpoint_of(self.machine)
                self.machine = Applied().machine
                restore(sections, self.machine)
            self._markers = ReplayMarkers(self.machine)
            if "idle" in self._causes:
                self._applied.now += random.choice((4, 8)) * DAY_MS
        kinds: dict[Callable[[], Command], float] = {
            self._register: 3,
            self._append: 4,
            self._transact: 3,
            self._hold_batch: 5,
            self._hold_offsets: 2,
            self._end: 2,
            self._put_group: 1,
            self._token: 0.5,
            self._refuse: 0.2,
        }
        chosen = random.choices([*kinds], [*kinds.values()], k=random.choice((1, 1, 1, 3)))
        self._propose(*(kind() for kind in chosen))
        self._apply_until(random.randrange(4))

    def _propose(self, *commands: Command) -> None:
        entry = [*commands]
        if self._applied.now >= self._tick_at:
            self._tick_at = self._applied.now + 5
            entry.insert(0, Tick(self._applied.now))
        index = self.machine.applied_index + len(self._in_flight) + 1
        marker = self._markers.marker_for(entry, index)
        self._in_flight.append(entry if marker is None else [*entry, marker])

    def _apply_until(self, in_flight: int) -> None:
        while len(self._in_flight) > in_flight:
            entry = self._in_flight.popleft()
            if isinstance(entry[-1], RaiseLevel):
                self.marked += 1
                self._replays.clear()
            elif not self._replays or self._random.random() < 0.2:
                self._begin_replay()
            self.entries.append(encode_commands(entry))
            arguments = len(self.entries), 1, memoryview(self.entries[-1])
            for command, result in zip(entry, self.machine.apply(*arguments), strict=True):
                if isinstance(command, RegisterProducer) and isinstance(result, tuple):
                    self._holders.append(result)
            for replay in self._replays:
                replay.apply(*arguments)
                self.differences += contents_of(replay) != contents_of(self.machine)

    def _begin_replay(self) -> None:
        level = RELEASED_LEVEL - self._random.randrange(2)
        replay = Applied(level).machine
        restore(wrap(checkpoint_of(self.machine), level), replay)
        assert (replay.feature_level, len(replay.producers.fences)) == (level, 0)
        self._replays[REPLAYS_MAX - 1 :] = [replay]

    def _holder(self) -> tuple[int, int]:
        return self._random.choice(self._holders[-self._random.choice((1, 2, 4, 16)) :])

    def _sequence(self, holder: tuple[int, int], stream: str) -> int:
        """Return the producer's next sequence, or now and then its last one."""
        table, stream_id = self.machine.producers, self.machine.streams[stream].id
        sent = table[holder[0]].sent_to(stream_id) if holder[0] in table else ()
        return sent[-1][0] + (self._random.random() < 0.8) if sent else 0

    def _register(self) -> RegisterProducer:
        random = self._random
        name = random.choice("abcdefghijkl" if "names" in self._causes else (None, None, *"ab"))
        held = self._holder() if self._holders and random.random() < 0.2 else None
        return RegisterProducer(name, self._applied.now, held, random.random() < 0.5, 60_000)

    def _append(self) -> AppendBatch:
        holder, stream = self._holder(), self._random.choice(STREAMS)
        stamp = (*holder, self._sequence(holder, stream))
        codec = self._random.choice((0, CODEC_KAFKA))
        return self._applied.batch(b"x", stream=stream, producer=stamp, codec=codec)

    def _transact(self) -> Transact:
        random = self._random
        key = f"{random.choice(('job', 'order'))}-{len(self._keys)}-"
        if random.random() < 0.3:
            known = [old for old in self._keys if "keys" in self._causes or "job" not in old]
            key = random.choice(known[-8:])
        self._keys.append(key)
        append = self._append() if random.random() < 0.2 else self._applied.batch(b"y")
        return Transact([append], [], key, bytes(16), self._applied.now)

    def _hold_batch(self) -> HoldBatch:
        holder, stream = self._holder(), self._random.choice(STREAMS)
        append = self._applied.batch(bytes(self._random.randint(1, 300)), stream=stream)
        return HoldBatch(holder, self._sequence(holder, stream), append, self._applied.now)

    def _hold_offsets(self) -> HoldOffsets:
        now, member = self._applied.now, Committer(self._random.choice(MEMBERS), None, 1)
        commit = CommitOffset("g", "s", now, None, now, may_be_ahead=True, committer=member)
        return HoldOffsets(self._holder(), [commit], now)

    def _refuse(self) -> RefuseParts:
        is_final = self._random.random() < 0.5
        return RefuseParts(self._holder(), [("s", 1)], (1, "no"), is_final, self._applied.now)

    def _end(self) -> EndTransaction:
        return EndTransaction(self._holder(), self._random.random() < 0.8, True, self._applied.now)

    def _put_group(self) -> PutGroup:
        random = self._random
        members, removed, displaced = MEMBERS, None, ()
        if "takeovers" in self._causes:
            members = random.sample(MEMBERS, random.randrange(3))
            removed = random.choice((None, [], [MEMBERS[0]]))
            displaced = random.choice(((), (), MEMBERS[1:]))
        rows = {member: MemberRow(member, None, "", "", 1, 1, {}) for member in members}
        metadata = GroupMetadata(1, is_stable=random.random() < 0.7, members=rows)
        return PutGroup("g", metadata, removed, self._applied.now, displaced)

    def _token(self) -> CreateToken | DeleteToken:
        name, now = self._random.choice("ab"), self._applied.now
        if self._random.random() < 0.3:
            return DeleteToken(name, now)
        digest = self._random.randbytes(32)
        return CreateToken(Token(name, digest, "read", ("*",), ("*",), now + 9, None, None), now)


def lower_limits(patch: pytest.MonkeyPatch, *causes: str) -> None:
    patch.setattr(producers, "EXPIRY_STEP", 4)
    lower(patch, "producer_names", 4)
    if "producers" in causes or "names" in causes:
        patch.setattr(producers, "PRODUCERS_MAX", 8)
    if "pairs" in causes:
        lower(patch, "producer_streams_in_all", 14)
    if "epochs" in causes:
        patch.setattr(producers, "KAFKA_EPOCH_MAX", 5)
        patch.setattr(machine_module, "KAFKA_EPOCH_MAX", 5)
    if "evicted keys" in causes:
        patch.setattr(transactions, "REMEMBERED_PARTS_MAX", 18)
    if "spills" in causes:
        patch.setattr(open_transactions, "MEMORY_BYTES", 1_200)
        patch.setattr(open_transactions, "TRANSACTION_BYTES_MAX", 1_500)
    if "memory" in causes:
        lower(patch, "kafka_transactions", 6_000)


RULES = {
    "idle": ("_uses_fence", "_uses_idle"),
    "producers": ("_uses_displaced",),
    "names": ("_uses_displaced",),
    "pairs": ("_uses_displaced",),
    "epochs": ("_may_change_id",),
    "takeovers": ("_may_take_over",),
    "spills": ("_may_exceed_size",),
    "memory": ("_may_exceed_size",),
    "keys": ("_repeats_key",),
    "evicted keys": ("_repeats_key",),
}
"""The rules without which a replay differs, by cause."""


@pytest.mark.parametrize("cause", RULES)
def test_older_replay_is_equal_up_to_the_first_marker(cause: str) -> None:
    for seed in range(extent(6, 100)):
        causes = cause, *Random(seed).sample([*RULES], seed % 3)
        with pytest.MonkeyPatch.context() as patch:
            lower_limits(patch, *causes)
            assert History(seed, *causes).differences == 0, (seed, causes)


@pytest.mark.parametrize(
    ("cause", "rule"), [(cause, rule) for cause, rules in RULES.items() for rule in rules]
)
@pytest.mark.beyond_sample
def test_comparison_finds_a_missing_rule(
    monkeypatch: pytest.MonkeyPatch, cause: str, rule: str
) -> None:
    lower_limits(monkeypatch, cause)
    monkeypatch.setattr(ReplayMarkers, rule, lambda *arguments, **options: False)
    assert any(History(seed, cause).differences for seed in range(200))


def test_ordinary_history_has_no_marker() -> None:
    for seed in range(extent(4, 50)):
        history = History(seed)
        assert (history.marked, history.differences) == (0, 0)
        assert history.machine.streams["s"].next_offset > 20


def test_beyond_the_single_bound_only_displaced_producers_are_marked() -> None:
    applied = Applied()
    applied(RegisterProducer("early", 0))
    *_, newest = applied(*[RegisterProducer(None, 0)] * producers.PRODUCERS_MAX)
    markers = ReplayMarkers(applied.machine)
    ordinary = [RegisterProducer(None, 0), applied.batch(b"x", producer=(*newest, 0))]
    assert markers.marker_for(ordinary, 3) is None
    assert markers.marker_for([RegisterProducer("early", 7)], 4) == RaiseLevel(NEWEST_LEVEL, 7)
    assert markers.marker_for([Tick(applied.now)], 5) is None, "it would get a wall time"


@pytest.mark.parametrize("is_other_leader", [False, True])
def test_plain_append_is_checked_once_others_have_filled_the_table(
    monkeypatch: pytest.MonkeyPatch, is_other_leader: bool
) -> None:
    lower_limits(monkeypatch, "producers")
    applied = Applied()
    _, early = applied(CreateStream("s", {}, 0), RegisterProducer("early", 0))
    markers = ReplayMarkers(applied.machine)
    for number in range(2, 2 + producers.PRODUCERS_MAX):
        append = applied.batch(b"x", producer=(number, 0, 0))
        if number == 2 or not is_other_leader:
            assert markers.marker_for([append], number) is None
        applied(append)
    assert markers.marker_for([applied.batch(b"x", producer=(*early, 0))], number + 1) is not None


def test_id_from_before_a_restore_is_marked() -> None:
    applied, register = Applied(), RegisterProducer("job", 0, is_kafka=True)
    applied(register)
    assert ReplayMarkers(applied.machine).marker_for([register], 2) is None
    applied.machine.cluster_id = "restored"
    assert ReplayMarkers(applied.machine).marker_for([register], 2) is not None


def test_idle_producer_is_marked_only_if_a_sweep_can_precede_it() -> None:
    applied, register = Applied(), RegisterProducer("job", 0)
    applied(register)
    tick, newcomer = Tick(applied.now + 8 * DAY_MS), RegisterProducer(None, 0)
    assert ReplayMarkers(applied.machine).marker_for([tick, register], 2) is None
    assert ReplayMarkers(applied.machine).marker_for([tick, newcomer, register], 2) is not None


def test_no_marker_while_an_older_member_holds_the_level() -> None:
    applied, register = Applied(RELEASED_LEVEL), RegisterProducer("job", 0)
    applied(register)
    entry = [Tick(applied.now + 8 * DAY_MS), RegisterProducer(None, 0), register]
    assert ReplayMarkers(applied.machine).marker_for(entry, 2) is None


async def test_new_leader_marks_the_retry_of_an_entry_that_it_has_not_applied(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    former = await cluster.leader()
    await until(lambda: former.status.cluster().feature_level == NEWEST_LEVEL)
    name, successor = next(item for item in cluster.running.items() if item[1] is not former)
    engine = successor.writes._engine
    await until(lambda: engine.machine.feature_level == NEWEST_LEVEL)
    engine.machine.ready = lambda: False
    command = Transact([Applied().batch(b"x")], [], "job-1-", bytes(16), 1)
    await former.writes.call(command, DEADLINE_S)
    await until(lambda: former.writes._engine.hand_off_leadership(name))
    await until(lambda: engine.core.is_leader)
    retry = asyncio.create_task(successor.writes.call(command, DEADLINE_S))
    await until(lambda: engine.batcher.held_bytes and not engine._log_writer.is_flushing)
    engine._iterate()
    engine.machine.ready = engine.machine.backlog.has_room
    receipt = await retry
    assert receipt.duplicate
    log = await successor.backups.log(receipt.index, 0, digest=False)
    entries = [decode_commands(payload[1:]) for _, payload in log.entries if payload[:1] == COMMAND]
    last_commands = [entry[-1] for entry in entries if command in entry]
    assert last_commands == [command, RaiseLevel(NEWEST_LEVEL, 1)]


def test_marker_changes_no_state() -> None:
    states = []
    for commands in ([], [RaiseLevel(NEWEST_LEVEL, 2**50)]):
        machine = History(0, "idle").machine
        machine.apply(machine.applied_index + 1, 1, memoryview(encode_commands(commands)))
        states.append(checkpoint_of(machine))
    assert states[0] == states[1]


async def test_applied_commands_are_not_kept(make_cluster: MakeCluster) -> None:
    """An idle or former leader would hold the records of its last burst."""
    leader = await (await make_cluster(1)).leader()
    engine, append = leader.writes._engine, Applied().batch(b"x")
    await leader.writes.call(append, DEADLINE_S)
    assert all(append not in entry.commands for entry in engine._markers._in_flight)
