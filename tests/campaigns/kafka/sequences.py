"""Seeded sequences of valid and mistaken requests, for the differential test.

A sequence creates a topic with two partitions, and then takes random steps of one family.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from time import time_ns
from typing import Any, Final

from kafka.record.default_records import DefaultRecordBatchBuilder

from support.kafka import of
from support.waiting import DEADLINE_S

from .comparison import VALID, Both, Comparison, errors_in

STEPS: Final = 20
TIME: Final = time_ns() // 1_000_000
"""Recent, or a transaction's marker would begin a new segment in Kafka, at which a Fetch ends."""
WAIT: Final = {"timeout_ms": 60_000}
UNKNOWN_ID: Final = uuid.UUID(int=12345)
MISPLACED: Final = {
    "unknown topic": {"name": "missing", "id": UNKNOWN_ID},
    "unknown partition": {"index": 99},
    "negative partition": {"index": -1},
}
SETTINGS: Final = {
    "retention.ms": ("86400000000", "999999999999"),
    "retention.bytes": ("1000000000", "2000000000"),
    "cleanup.policy": ("compact", "compact,delete"),
    "max.message.bytes": ("2000", "5000000"),
    "compression.type": ("gzip", "zstd", "lz4", "snappy", "uncompressed"),
    "delete.retention.ms": ("0", "1000"),
    "min.compaction.lag.ms": ("1", "60000"),
    "min.cleanable.dirty.ratio": ("0.1", "0.75"),
    "max.compaction.lag.ms": ("60000", "86400000"),
    "segment.ms": ("100000", "3600001"),
    "segment.bytes": ("1048576", "52428800"),
}
ODD_SETTINGS: Final = {
    "unknown setting": ("no.such", "1"),
    "text for a number": ("retention.ms", "soon"),
    "number with spaces": ("retention.ms", " 86400000000 "),
    "word with spaces": ("compression.type", " gzip "),
    "retention.ms=-2": ("retention.ms", "-2"),
    "retention.ms=0": ("retention.ms", "0"),
    "retention.bytes=0": ("retention.bytes", "0"),
    "retention.bytes=-2": ("retention.bytes", "-2"),
    "segment.ms=100": ("segment.ms", "100"),
    "largest segment.bytes": ("segment.bytes", str(2**31 - 1)),
    "largest max.message.bytes": ("max.message.bytes", str(2**31 - 1)),
    "unknown policy": ("cleanup.policy", "shred"),
    "empty policy": ("cleanup.policy", ""),
    "null value": ("retention.ms", None),
    "tuning setting": ("flush.messages", "1"),
    "invalid tuning setting": ("flush.messages", "often"),
    "unclean elections": ("unclean.leader.election.enable", "true"),
    "min.insync.replicas above a majority": ("min.insync.replicas", "2"),
}


def succeeded(response: Both) -> bool:
    return not any(errors_in(response.here))


class Sequence:
    """The base of all families: a topic, and the requests that several families send."""

    def __init__(self, comparison: Comparison) -> None:
        self.comparison, self.name, self.random = comparison, comparison.sequence, comparison.random
        self.ask, self.vary, self.version = comparison.ask, comparison.vary, comparison.version

    def steps(self) -> list[Callable[[], Awaitable[object]]]:
        raise NotImplementedError

    async def begin(self) -> None:
        created = await self.create(VALID, self.new_topic(), 7)
        self.id = created["topics"][0]["id"]

    async def run(self) -> None:
        await self.begin()
        for _ in range(STEPS):
            await self.random.choice(self.steps())()

    def new_topic(self) -> dict[str, Any]:
        settings = [{"name": "retention.ms", "value": "999999999999"}]
        counts = {"partition_count": 2, "replica_count": 1, "assignments": []}
        return {"name": self.name, "settings": settings, "only_check": False} | counts

    async def create(self, case: str, topic: dict[str, Any], version: int | None = None) -> Both:
        topics = [topic] * topic.get("times", 1)
        fields = {"topics": topics, "only_check": topic["only_check"], "ignored": ["settings"]}
        return await self.change("CreateTopics", case, version, **fields)

    async def change(
        self, request: str, case: str, version: int | None = None, **fields: Any
    ) -> Both:
        """Send a request to the controller, and wait until Kafka's broker has applied it.

        The broker applies changes in order, so this makes another one and waits for that.
        """
        response = await self.ask(request, case, version, **WAIT, **fields)
        kafka, mark = self.comparison.kafka, str(10_000 + len(self.comparison.sent))
        brokers, name = {"type": 4, "name": ""}, "max.connections"
        changed = brokers | {"settings": [{"name": name, "value": mark, "operation": 0}]}
        await kafka.ask("IncrementalAlterConfigs", resources=[changed], only_check=False)
        asked = {"resources": [brokers | {"settings": [name]}], "wants_synonyms": False}
        async with asyncio.timeout(DEADLINE_S):
            while mark not in str(await kafka.ask("DescribeConfigs", 1, **asked)):
                await asyncio.sleep(0.005)
        return response

    def partition(self, valid: dict[str, Any], cases: dict[str, Any]) -> tuple[str, list[Any]]:
        """Return a case, and a request's `topics` with one partition."""
        place = {"name": self.name, "id": self.id, "index": 0, "leader_epoch": -1}
        case, fields = self.vary(place | valid, MISPLACED | cases)
        return case, [fields | {"partitions": [fields]}]

    def batch(
        self, count: int, producer: tuple[Any, int] | None = None, *, is_transactional: bool = False
    ) -> Both:
        """Return random records; `producer` is the response to InitProducerId, and a sequence."""
        choice = self.random.choice
        records = [
            (
                TIME + choice(range(9)),
                choice([None, b"", b"k"]),
                choice([None, b"", b"v" * 99]),
                choice([[], [("h", b"1"), ("h", None)]]),
            )
            for _ in range(count)
        ]
        codec, built = choice([0, 1]), []
        for side in "kafka", "here":
            identity = -1, -1, -1
            if producer is not None:
                given = getattr(producer[0], side)
                identity = given["producer_id"], given["producer_epoch"], producer[1]
            builder = DefaultRecordBatchBuilder(2, codec, is_transactional, *identity, 1 << 24)
            for number, record in enumerate(records):
                builder.append(number, *record)
            built.append(bytes(builder.build()))
        return Both(*built)

    async def send(self, case: str, topics: list[Any], **fields: Any) -> Both:
        fields = {"acks": topics[0].get("acks", -1), "topics": topics} | WAIT | fields
        return await self.ask("Produce", case, self.version("Produce", 3), **fields)

    async def read(self, case: str, topics: list[Any], **fields: Any) -> Both:
        limits = {"wait_ms": 0, "bytes_min": 0, "bytes_max": 1 << 20}
        usual = {"replica": -1, "isolation": 1, "session": 0, "forgotten": [], "rack": ""}
        return await self.ask("Fetch", case, topics=topics, **limits, **usual, **fields)

    async def fetch_offsets(self, when: str = "") -> None:
        topics = [{"name": self.name, "partitions": [0, 1]}]
        case, group = self.vary(
            {"group": self.name, "topics": topics, "epoch": -1},
            {
                f"all topics{when}": {"topics": None},
                "unknown group": {"group": "missing"},
                "unknown topic": {"topics": [{"name": "missing", "partitions": [0]}]},
                "group id with a space": {"group": "no such"},
            },
        )
        version = self.version("OffsetFetch", 2 if group["topics"] is None else 1)
        await self.ask("OffsetFetch", case, version, **group, groups=[group], only_stable=True)


class Topics(Sequence):
    def steps(self) -> list[Any]:
        return [
            self.create_again,
            self.create_other,
            self.delete,
            self.grow,
            self.describe,
            self.describe_cluster,
        ]

    async def create_again(self) -> None:
        await self.create(VALID, self.new_topic())

    async def create_other(self) -> None:
        defaults = {"partition_count": -1, "replica_count": -1}
        name = f"{self.name}-{self.random.getrandbits(32)}"
        cases = {
            "only a check": {"only_check": True},
            "default counts": defaults,
            "assignment": defaults | {"assignments": [{"index": 0, "brokers": [1]}]},
            "assignment to an unknown broker": defaults
            | {"assignments": [{"index": 0, "brokers": [9]}]},
            "no partitions": {"partition_count": 0},
            "no replicas": {"replica_count": 0},
            "too many replicas": {"replica_count": 9},
            "invalid name": {"name": self.random.choice(["", ".", "..", "a b", "a@1", "x" * 250])},
            "topic named twice": {"times": 2},
        }
        await self.create(*self.vary(self.new_topic() | {"name": name}, cases))

    async def delete(self) -> None:
        case, topic = self.vary(
            {"name": self.name, "id": uuid.UUID(int=0)},
            {
                "by id": {"name": None, "id": self.id},
                "unknown topic": {"name": "missing"},
                "name of a partition": {"name": f"{self.name}@1"},
            },
        )
        version = 6 if case == "by id" else None
        await self.change("DeleteTopics", case, version, topics=[topic], names=[topic["name"]])

    async def grow(self) -> None:
        case, topic = self.vary(
            {"name": self.name, "partition_count": self.random.randint(1, 4), "only_check": False},
            {"only a check": {"only_check": True}, "unknown topic": {"name": "missing"}},
        )
        await self.change("CreatePartitions", case, topics=[topic], only_check=topic["only_check"])

    async def describe(self) -> None:
        case, topic = self.vary(
            {"name": self.name, "id": uuid.UUID(int=0)},
            {"by id": {"name": None, "id": self.id}, "invalid name": {"name": "a b"}},
        )
        version = 12 if case == "by id" else self.version("Metadata")
        if version < 4:  # these would create the topic
            await self.create_again()
        flags = dict.fromkeys(["may_create", "wants_cluster_operations", "wants_operations"], False)
        await self.ask("Metadata", case, version, topics=[topic], **flags)

    async def describe_cluster(self) -> None:
        case, fields = self.vary(
            {"wants_operations": False}, {"operations": {"wants_operations": True}}
        )
        await self.ask("DescribeCluster", case, **fields)


class Settings(Sequence):
    def steps(self) -> list[Any]:
        return [self.alter, self.check_odd_setting, self.describe_default, self.edit_list]

    def resource(self, name: str, value: str | None, operation: int = 0) -> dict[str, Any]:
        setting = {"name": name, "value": value, "operation": operation}
        return {"type": 2, "name": self.name, "settings": [setting]}

    async def describe(self, case: str, topic: str, name: str) -> None:
        resource = {"type": 2, "name": topic, "settings": [name]}
        await self.ask(
            "DescribeConfigs", case, resources=[resource], wants_synonyms=False, wants_help=False
        )

    async def alter(self) -> None:
        name = self.random.choice(list(SETTINGS))
        valid = self.resource(name, self.random.choice(SETTINGS[name]))
        case, resource = self.vary(valid, {"unknown topic": {"name": "missing"}})
        request = self.random.choice(["AlterConfigs", "IncrementalAlterConfigs"])
        await self.change(request, case, resources=[resource], only_check=False)
        await self.describe(name, resource["name"], name)

    async def check_odd_setting(self) -> None:
        case = self.random.choice(list(ODD_SETTINGS))
        resources = [self.resource(*ODD_SETTINGS[case])]
        await self.ask("IncrementalAlterConfigs", case, resources=resources, only_check=True)

    async def describe_default(self) -> None:
        name = self.random.choice(list(SETTINGS))
        resources = [self.resource(name, None, operation=1)]
        await self.change("IncrementalAlterConfigs", VALID, resources=resources, only_check=False)
        await self.describe(f"default {name}", self.name, name)

    async def edit_list(self) -> None:
        for operation, item in (
            (0, "compact"),
            (2, "delete"),
            (self.random.choice([2, 3]), "delete"),
        ):
            resources = [self.resource("cleanup.policy", item, operation)]
            await self.change(
                "IncrementalAlterConfigs", VALID, resources=resources, only_check=False
            )
        await self.describe(VALID, self.name, "cleanup.policy")


class Records(Sequence):
    async def begin(self) -> None:
        await super().begin()
        self.producer = await self.ask("InitProducerId", VALID, transaction_ms=60_000)
        self.last = self.batch(2, (self.producer, 0))
        await self.send(VALID, of(self.name, index=1, records=[self.last]))
        self.next_sequence = 2
        self.bounds = [0]
        """Offsets of the first partition at which a batch begins or ends."""

    def steps(self) -> list[Any]:
        return [
            self.produce,
            self.produce,
            self.produce_once,
            self.fetch,
            self.list_offsets,
            self.trim,
            self.end_of_epoch,
        ]

    async def produce(self) -> None:
        count = self.random.randint(1, 4)
        data = self.batch(count).here
        cases = {
            "acks=1": {"acks": 1},
            "acks=2": {"acks": 2},
            "wrong checksum": {"records": [data[:17], b"\0\0\0\0", data[21:]]},
            "truncated batch": {"records": [data[:-1]]},
            "no batch": {"records": []},
            "two batches": {"records": [data, data]},
        }
        if succeeded(await self.send(*self.partition({"records": [data]}, cases))):
            self.bounds.append(self.bounds[-1] + count)

    async def produce_once(self) -> None:
        case, fields = self.vary(
            {"records": [self.batch(2, (self.producer, self.next_sequence))]},
            {
                "retry": {"records": [self.last]},
                "gap in the sequence": {"records": [self.batch(1, (self.producer, 999))]},
                "overlapping sequence": {
                    "records": [self.batch(2, (self.producer, self.next_sequence - 1))]
                },
            },
        )
        topics = of(self.name, index=1, **fields)
        await self.send(case, topics)
        if case == "gap in the sequence":
            await self.send("retry of a gap", topics)
        if case == VALID:
            self.last, self.next_sequence = fields["records"][0], self.next_sequence + 2

    async def fetch(self) -> None:
        valid = {
            "offset": self.random.choice(self.bounds),
            "log_start_offset": -1,
            "bytes_max": 1 << 20,
        }
        cases = {
            "beyond the end": {"offset": 999},
            "negative offset": {"offset": -5},
            "limit of one byte": {"bytes_max": 1},
            "idempotent records": {"index": 1, "offset": 0},
            "future leader epoch": {"leader_epoch": 2**31 - 1, "offset": self.bounds[-1]},
        }
        await self.read(*self.partition(valid, cases))

    async def list_offsets(self) -> None:
        cases = {
            "largest timestamp": {"timestamp": -3, "index": 1},
            "future leader epoch": {"leader_epoch": 2**31 - 1},
        }
        time = self.random.choice([-1, -2, 0, TIME + self.random.randrange(10)])
        case, topics = self.partition({"timestamp": time}, cases)
        version = 7 if case == "largest timestamp" else None
        await self.ask("ListOffsets", case, version, replica=-1, isolation=1, topics=topics)

    async def trim(self) -> None:
        cases = {
            "to the end": {"offset": -1},
            "beyond the end": {"offset": 999},
            "negative offset": {"offset": -5},
        }
        case, topics = self.partition({"offset": self.random.choice(self.bounds)}, cases)
        await self.ask("DeleteRecords", case, topics=topics, **WAIT)

    async def end_of_epoch(self) -> None:
        listed = await self.ask("Metadata", VALID, 7, topics=[{"name": self.name}])
        epoch = listed["topics"][0]["partitions"][0]["leader_epoch"]
        cases = {"future epoch": {"leader_epoch": 2**31 - 1}, "no epoch": {"leader_epoch": -1}}
        case, topics = self.partition({"leader_epoch": epoch, "index": 1}, cases)
        version = self.version("OffsetForLeaderEpoch", 2)
        await self.ask("OffsetForLeaderEpoch", case, version, replica=-1, topics=topics)


class Offsets(Sequence):
    """A group without members."""

    async def begin(self) -> None:
        await super().begin()
        await self.ask("FindCoordinator", VALID, name=self.name, names=[self.name])
        self.who = {"group": self.name, "generation": -1, "member": ""}
        await self.commit_first()

    async def commit_first(self) -> None:
        topics = of(self.name, index=1, offset=0)
        await self.ask("OffsetCommit", VALID, **self.who, keep_ms=-1, topics=topics)

    def steps(self) -> list[Any]:
        return [
            self.commit,
            self.fetch_offsets,
            self.delete_offsets,
            self.describe,
            self.delete,
            self.list_groups,
        ]

    async def commit(self) -> None:
        valid = {
            "offset": self.random.randrange(99),
            "metadata": self.random.choice([None, "", "é"]),
        }
        cases = {"negative offset": {"offset": -2}, "long metadata": {"metadata": "x" * 4097}}
        case, topics = self.partition(valid, cases)
        await self.ask("OffsetCommit", case, **self.who, keep_ms=-1, topics=topics)

    async def delete_offsets(self) -> None:
        case, topics = self.partition({"group": self.name}, {"unknown group": {"group": "missing"}})
        await self.ask("OffsetDelete", case, group=topics[0]["group"], topics=topics)

    async def list_groups(self) -> None:
        states = self.random.choice([[], ["Stable"], ["empty"], ["Nonsense"]])
        await self.ask(
            "ListGroups", VALID, states=states, types=self.random.choice([[], ["classic"]])
        )

    def groups(self) -> tuple[str, dict[str, Any]]:
        return self.vary({"groups": [self.name]}, {"unknown group": {"groups": ["missing"]}})

    async def describe(self) -> None:
        case, fields = self.groups()
        await self.ask("DescribeGroups", case, **fields, wants_operations=False)

    async def delete(self) -> None:
        case, fields = self.groups()
        if succeeded(await self.ask("DeleteGroups", case, **fields)):
            await self.fetch_offsets()
            await self.commit_first()


class ClassicGroup(Offsets):
    """A group that one member joins and leaves."""

    def steps(self) -> list[Any]:
        if not self.who["member"]:
            return [self.join, self.join, self.describe]
        return [*super().steps(), self.join_wrongly, self.leave, *3 * [self.act_as_member]]

    def joining(self) -> dict[str, Any]:
        subscription = [b"\0\0\0\0\0\1", len(self.name).to_bytes(2), self.name.encode(), b"\0" * 4]
        protocols = [{"name": "range", "metadata": subscription}]
        times = {"session_ms": 600_000, "rebalance_ms": 600_000}
        return self.who | times | {"protocol_type": "consumer", "protocols": protocols}

    async def join(self) -> None:
        version = self.version("JoinGroup")
        fields = self.joining() | {"instance": self.random.choice([None, "a"])}
        joined = await self.ask("JoinGroup", VALID, version, **fields)
        if not succeeded(joined):
            joined = await self.ask(
                "JoinGroup", VALID, version, **fields | {"member": joined["member"]}
            )
        self.who |= {"member": joined["member"], "generation": joined["generation"]}
        assignments = [{"member": joined["member"], "assignment": [b"\0" * 10]}]
        await self.ask(
            "SyncGroup", VALID, **self.joining(), protocol="range", assignments=assignments
        )

    async def join_wrongly(self) -> None:
        cases = {
            "unknown member": {"member": "nobody"},
            "session of 1 ms": {"session_ms": 1},
            "other protocol type": {"member": "", "protocol_type": "connect"},
            "no protocols": {"member": "", "protocols": []},
            "empty group id": {"group": ""},
        }
        case = self.random.choice(list(cases))
        await self.ask("JoinGroup", case, **self.joining() | cases[case])

    async def act_as_member(self) -> None:
        cases = {
            "unknown member": {"member": "nobody"},
            "wrong generation": {"generation": 99},
            "unknown group": {"group": "missing"},
            "no member": {"member": "", "generation": -1},
        }
        case, who = self.vary(self.joining(), cases)
        request = self.random.choice(["Heartbeat", "SyncGroup", "OffsetCommit"])
        fields = {"protocol": "range", "assignments": [], "keep_ms": -1}
        await self.ask(request, case, **who, **fields, topics=of(self.name, offset=1))

    async def leave(self) -> None:
        cases = {"unknown member": {"member": "nobody"}, "unknown group": {"group": "missing"}}
        case, who = self.vary(self.who, cases)
        if succeeded(await self.ask("LeaveGroup", case, **who, members=[who])):
            self.who |= {"member": "", "generation": -1}


class ConsumerGroup(Offsets):
    """A group of the consumer protocol, with one member."""

    async def begin(self) -> None:
        await super().begin()
        self.member = {"group": self.name, "member": "m", "epoch": 0, "rebalance_ms": 600_000}
        self.member |= {"topics": [self.name], "owned": []}
        # The servers need different numbers of heartbeats to assign the partitions.
        epochs = []
        for end in self.comparison.kafka, self.comparison.here:
            response = {"epoch": 0, "assignment": None}
            async with asyncio.timeout(DEADLINE_S):
                while not (response["assignment"] or {}).get("topics"):
                    await asyncio.sleep(0.02)
                    fields = self.member | {"epoch": response["epoch"]}
                    response = await end.ask("ConsumerGroupHeartbeat", **fields)
            epochs.append(response["epoch"])
        self.member |= {"epoch": Both(*epochs), "owned": [{"id": self.id, "partitions": [0, 1]}]}
        await self.ask("ConsumerGroupHeartbeat", VALID, **self.member)

    def steps(self) -> list[Any]:
        return [*super().steps(), self.heartbeat, self.heartbeat]

    async def heartbeat(self) -> None:
        cases = {
            "unknown member": {"member": "nobody"},
            "unknown group": {"group": "missing"},
            "unknown assignor": {"assignor": "fair"},
            "join without topics": {"member": "new", "epoch": 0, "topics": None, "owned": []},
            "invalid pattern": {"pattern": "("},
        }
        case, fields = self.vary(self.member, cases)
        await self.ask("ConsumerGroupHeartbeat", case, **fields)

    async def commit(self) -> None:
        cases = {"unknown member": {"member": "nobody"}, "future member epoch": {"generation": 99}}
        case, who = self.vary(self.member | {"generation": self.member["epoch"]}, cases)
        await self.ask("OffsetCommit", case, 9, **who | {"topics": of(self.name, offset=3)})

    async def describe(self) -> None:
        case, fields = self.groups()
        await self.ask("ConsumerGroupDescribe", case, **fields, wants_operations=False)


class Transactions(Sequence):
    """Transactions that commit write the first partition, and those that abort the second."""

    async def begin(self) -> None:
        await super().begin()
        for kind in 0, 1:
            version = self.version("FindCoordinator", 1)
            await self.ask("FindCoordinator", VALID, version, type=kind, name="x", names=["x"])
        await self.register()
        await self.register()  # so that the epoch 0 is a former one

    def steps(self) -> list[Any]:
        return [
            self.register,
            self.register_wrongly,
            self.transact,
            self.intrude,
            self.list_transactions,
            self.fetch_offsets,
        ]

    async def register(self) -> None:
        self.who: dict[str, Any] = {"transactional_id": self.name, "group": self.name}
        self.producer = await self.ask("InitProducerId", VALID, **self.who, transaction_ms=600_000)
        self.who |= {name: self.producer[name] for name in ("producer_id", "producer_epoch")}
        self.sequences = [0, 0]

    async def register_wrongly(self) -> None:
        cases = {
            "timeout of 0": {"transaction_ms": 0},
            "timeout of an hour": {"transaction_ms": 3_600_000},
            "empty id": {"transactional_id": ""},
            "future epoch": {"producer_epoch": 99},
        }
        case = self.random.choice(list(cases))
        fields = self.who | {"transaction_ms": 600_000} | cases[case]
        await self.ask("InitProducerId", case, self.version("InitProducerId", 3), **fields)

    async def transact(self) -> None:
        index = self.random.randrange(2)
        case, topics = (
            self.partition({"index": index}, {})
            if self.random.random() < 0.2
            else (VALID, [{"name": self.name, "index": index}])
        )
        topics[0]["partitions"] = [topics[0]["index"]]
        await self.ask("AddPartitionsToTxn", case, **self.who, topics=topics)
        data = self.batch(2, (self.producer, self.sequences[index]), is_transactional=True)
        self.sequences[index] += 2
        for _ in range(self.random.randint(1, 2)):
            await self.send(
                "in a transaction", of(self.name, index=index, records=[data]), **self.who
            )
        if self.random.random() < 0.5:
            await self.ask("AddOffsetsToTxn", VALID, **self.who)
            offsets = of(self.name, offset=self.random.randrange(99))
            await self.ask("TxnOffsetCommit", VALID, **self.who, topics=offsets)
            await self.fetch_offsets(" in a transaction")
        await self.list_transactions()
        await self.describe_producers(index)
        await self.ask("EndTxn", VALID, **self.who, commits=not index)
        case, end = self.vary(
            {"commits": not index}, {"opposite of the last end": {"commits": bool(index)}}
        )
        await self.ask("EndTxn", case, **self.who, **end)
        topics = of(self.name, offset=0, log_start_offset=-1, bytes_max=1 << 20)
        await self.read("after a transaction", [topics[0] | {"id": self.id}])

    async def list_transactions(self) -> None:
        cases = {
            "open": {"states": ["Ongoing"]},
            "ended": {"states": ["CompleteCommit", "CompleteAbort"]},
            "unknown state": {"states": ["ongoing"]},
            "unknown producer": {"producer_ids": [2**40]},
            "open for a day": {"states": ["Ongoing"], "duration_ms": 86_400_000},
            "pattern": {"pattern": "Trans.*"},
            "pattern for a prefix": {"pattern": "Trans"},
            "invalid pattern": {"pattern": "("},
        }
        case, fields = self.vary({"states": [], "producer_ids": [self.who["producer_id"]]}, cases)
        await self.ask("ListTransactions", case, **fields)

    async def describe_producers(self, index: int) -> None:
        case, (topic,) = self.partition({"index": index}, {})
        topics = [{"name": topic["name"], "partitions": [topic["index"]]}]
        await self.ask("DescribeProducers", case, topics=topics)

    async def intrude(self) -> None:
        cases = {
            "former epoch": {"producer_epoch": 0},
            "unknown producer": {"producer_id": 2**40},
            "other transactional id": {"transactional_id": "missing"},
        }
        case = self.random.choice(list(cases))
        request = self.random.choice(["AddPartitionsToTxn", "AddOffsetsToTxn", "EndTxn"])
        topics = [{"name": self.name, "partitions": [0]}]
        await self.ask(request, case, **self.who | cases[case], topics=topics, commits=True)


FAMILIES: Final = (Topics, Settings, Records, Offsets, ClassicGroup, ConsumerGroup, Transactions)
