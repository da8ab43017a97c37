"""Sequences of the differential test in which a leader or a partition's owner changes."""

from __future__ import annotations

from typing import Any, Final

from kafka.record import MemoryRecords

from support.kafka import of, one

from .comparison import VALID, Both
from .sequences import TIME, ClassicGroup, Sequence, Transactions

LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3
ELECTIONS: Final = 2
BATCH_RECORDS: Final = 3


class Elections(Sequence):
    """Each term but the last writes one batch. Epochs are compared by the number of their term."""

    async def begin(self) -> None:
        await super().begin()
        self.epochs = [await self.current_epoch()]
        for _ in range(ELECTIONS):
            await self.send(VALID, of(self.name, records=[self.batch(BATCH_RECORDS).here]))
            await self.comparison.elect()
            self.epochs.append(await self.current_epoch())
        self.start = 0
        for time in LATEST, EARLIEST, MAX_TIMESTAMP, *range(TIME, TIME + 10):
            await self.list_offset(time)

    def steps(self) -> list[Any]:
        return [*3 * [self.list_any_offset, self.end_of_epoch, self.fetch], self.trim]

    async def current_epoch(self) -> Both:
        await self.ask("ListOffsets", VALID, **self.listing(LATEST))  # waits for Kafka's leader
        listed = await self.ask("Metadata", VALID, 7, topics=[{"name": self.name}])
        return Both(
            *(
                next(each for each in topic["partitions"] if not each["index"])["leader_epoch"]
                for topic in (listed.kafka["topics"][0], listed.here["topics"][0])
            )
        )

    def compare_terms(self, request: str, epoch: Both) -> None:
        def term_of(side: str) -> str:
            terms = {getattr(each, side): str(term) for term, each in enumerate(self.epochs)}
            return terms.get(getattr(epoch, side), f"epoch {getattr(epoch, side)}")

        terms = Both(term_of("kafka"), term_of("here"))
        self.comparison.expect_same(request, "after elections", "term", terms)

    def listing(self, time: int) -> dict[str, Any]:
        topics = of(self.name, timestamp=time, leader_epoch=-1)
        return {"replica": -1, "isolation": self.random.randrange(2), "topics": topics}

    async def list_offset(self, time: int) -> None:
        version = 7 if time == MAX_TIMESTAMP else self.version("ListOffsets", 4)
        listed = await self.ask("ListOffsets", "after elections", version, **self.listing(time))
        self.compare_terms("ListOffsets", listed["topics"][0]["partitions"][0]["leader_epoch"])

    async def list_any_offset(self) -> None:
        await self.list_offset(
            self.random.choice([LATEST, EARLIEST, TIME + self.random.randrange(10)])
        )

    async def end_of_epoch(self) -> None:
        retained = self.epochs[self.start // BATCH_RECORDS :]
        topics = of(self.name, leader_epoch=self.random.choice(retained))
        version = self.version("OffsetForLeaderEpoch", 2)
        ended = await self.ask(
            "OffsetForLeaderEpoch", "after elections", version, replica=-1, topics=topics
        )
        epoch = ended["topics"][0]["partitions"][0]["leader_epoch"]
        self.compare_terms("OffsetForLeaderEpoch", epoch)

    async def fetch(self) -> None:
        offset = self.random.randrange(self.start, ELECTIONS * BATCH_RECORDS, BATCH_RECORDS)
        place = {"offset": offset, "leader_epoch": self.epochs[-1], "log_start_offset": -1}
        topics = [of(self.name, **place, bytes_max=1 << 20)[0] | {"id": self.id}]
        fetched = await self.read("after elections", topics)
        records = (one(each["topics"])["records"] for each in (fetched.kafka, fetched.here))
        batches = (MemoryRecords(bytes(each)).next_batch() for each in records)
        self.compare_terms("Fetch", Both(*(each.leader_epoch for each in batches)))

    async def trim(self) -> None:
        self.start = (ELECTIONS - 1) * BATCH_RECORDS
        topics = of(self.name, offset=self.start)
        await self.ask("DeleteRecords", VALID, topics=topics, timeout_ms=60_000)


class OpenTransaction(Transactions):
    """A static member's transaction has records and an offset. The member may then restart."""

    async def begin(self) -> None:
        await super().begin()
        await self.send(VALID, of(self.name, records=[self.batch(BATCH_RECORDS).here]))
        member = await self.join()
        places = [{"name": self.name, "partitions": [0]}]
        await self.ask("AddPartitionsToTxn", VALID, **self.who, topics=places)
        data = self.batch(2, (self.producer, 0), is_transactional=True)
        await self.send("in a transaction", of(self.name, records=[data]), **self.who)
        await self.ask("AddOffsetsToTxn", VALID, **self.who)
        offsets = of(self.name, offset=1)
        await self.ask("TxnOffsetCommit", VALID, 3, **self.who | member, topics=offsets)

    async def join(self) -> dict[str, Any]:
        group = ClassicGroup(self.comparison)
        group.who = {"group": self.name, "generation": -1, "member": "", "instance": "a"}
        joined = await self.ask("JoinGroup", VALID, 5, **group.joining())
        group.who |= {"member": joined["member"], "generation": joined["generation"]}
        assignments = [{"member": joined["member"], "assignment": [b"\0" * 10]}]
        await self.ask("SyncGroup", VALID, 3, **group.joining(), assignments=assignments)
        return group.who

    def steps(self) -> list[Any]:
        return [self.list_offset, self.list_offset, self.fetch_offset]

    async def run(self) -> None:
        await super().run()
        case = self.random.choice([VALID, "after a takeover"])
        if case != VALID:
            await self.join()
            await self.fetch_offset(case)
        await self.ask("EndTxn", case, **self.who, commits=True)
        await self.fetch_offset(case)

    async def list_offset(self) -> None:
        time, isolation = self.random.choice([LATEST, EARLIEST]), self.random.randrange(2)
        case = "uncommitted end" if (time, isolation) == (LATEST, 0) else "in a transaction"
        topics = of(self.name, timestamp=time, leader_epoch=-1)
        version = self.version("ListOffsets", 2)
        await self.ask("ListOffsets", case, version, replica=-1, isolation=isolation, topics=topics)

    async def fetch_offset(self, case: str = "in a transaction") -> None:
        group = {"group": self.name, "topics": [{"name": self.name, "partitions": [0]}]}
        only_stable = case != "in a transaction" or self.random.random() < 0.5
        fields = group | {"groups": [group | {"epoch": -1}], "only_stable": only_stable}
        await self.ask("OffsetFetch", case, self.version("OffsetFetch", 7), **fields)
