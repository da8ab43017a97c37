"""Kafka's consumers: two members that follow all topics, and pipelined commits."""

from __future__ import annotations

from typing import Any

from support.consumer_protocol import Member
from support.kafka import kafka, of, one

from ..model import expect, require
from ..run import SUBSCRIBERS, Run, eventually, operation

GROUP = SUBSCRIBERS
NOT_COORDINATOR = 16
STALE_MEMBER_EPOCH = 113


def _members(run: Run) -> list[Member]:
    """Return the group's two members for the current cluster; a restored cluster gets new ones."""

    async def ask(name: str, **fields: Any) -> dict[str, Any]:
        async with kafka(("127.0.0.1", run.cluster.http[await run.leader()])) as end:
            return await end.ask(name, **fields)

    assignor = run.random.choice(["uniform", "range"])
    members = [Member(ask, GROUP, name, pattern=".*", assignor=assignor) for name in "ab"]
    return run.notes.setdefault(f"{GROUP} in cluster {run.clusters.index(run.cluster)}", members)


@operation(weight=2)
async def kafka_consumer_protocol(run: Run) -> None:
    """Check that the group stabilizes with one owner per partition, and that owners can commit."""
    members, partition = _members(run), await run.partition()
    first, second = members
    if first.epoch and run.random.random() < 0.3:
        run.note("one leaves")
        await first.send(epoch=-1)
        first.epoch, first.owned = 0, set()

    async def describe() -> dict[str, Any]:
        response = await first.ask("ConsumerGroupDescribe", groups=[GROUP], wants_operations=False)
        return response["groups"][0]

    async def settle() -> None:
        for member in members:
            error = await member.heartbeat()
            assert error in (0, NOT_COORDINATOR), member.response
            assert not first.owned & second.owned, "a partition has two owners"
            require(not error, "no coordinator")
        expect("state of the group", (await describe())["state"], "Stable")

    await eventually(settle)
    owners = {
        (topic["name"], index): member
        for each, member in zip(
            sorted((await describe())["members"], key=lambda each: each["member"]),
            members,
            strict=True,
        )
        for topic in each["assignment"]["topics"]
        for index in topic["partitions"]
    }
    missing = {(each.topic, each.number) for each in run.model.partitions} - owners.keys()
    expect("partitions without an owner", missing, set())
    owner, offset = owners[partition.topic, partition.number], run.random.randint(0, partition.end)
    place = partition.topic, partition.number

    async def commit() -> None:
        stale = await owner.commit(*place, offset + 1, generation=owner.epoch + 1)
        expect("commit with a wrong epoch", stale, STALE_MEMBER_EPOCH)
        expect("commit by the owner", await owner.commit(*place, offset), 0)

    await eventually(commit)
    partition.offsets[GROUP] = offset


@operation()
async def kafka_pipelined_commits(run: Run) -> None:
    """Send commits of several topics and an OffsetFetch at once; the last commit must count."""
    group = "pipeliners"
    chosen = [await run.partition() for _ in range(3)]
    partitions = list({partition.topic: partition for partition in chosen}.values())
    commits = [[run.random.randint(0, partition.end) for partition in partitions] for _ in range(8)]
    outsider = {"group": group, "generation": -1, "member": "", "instance": None}
    wanted = [
        {"name": partition.topic, "partitions": [partition.number]} for partition in partitions
    ]

    def topics_at(offsets: list[int]) -> list[dict[str, Any]]:
        topics = []
        for partition, offset in zip(partitions, offsets, strict=True):
            topics += of(partition.topic, index=partition.number, offset=offset, leader_epoch=-1)
        return topics

    async def commit() -> None:
        async with kafka(("127.0.0.1", run.cluster.http[await run.leader()])) as end:
            sent = [end.send("OffsetCommit", **outsider, topics=topics_at(row)) for row in commits]
            sent.append(end.send("OffsetFetch", 5, group=group, topics=wanted))
            responses = [(await end.answer(request))["topics"] for request in sent]
        expect("errors", {one([topic])["error"] for topics in responses for topic in topics}, {0})
        # Not `expect`: a repetition would hide an OffsetFetch that overtakes the commits.
        assert [one([topic])["offset"] for topic in responses[-1]] == commits[-1]

    await eventually(commit)
    for partition, offset in zip(partitions, commits[-1], strict=True):
        partition.offsets[group] = offset
