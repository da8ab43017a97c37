"""A key's jobs across the partitions of a topic, in the state machine."""

from __future__ import annotations

from operator import is_
from random import Random
from typing import Any

import pytest

from cute_logger.replication.engine.upkeep.state_size import JOB_BYTES, ORDERED_KEY_BYTES, StateSize
from cute_logger.replication.levels import ONE_LOG
from cute_logger.replication.model.types import JobCounts, LeasedJobs, ReturnedJobs
from cute_logger.replication.state.commands import (
    AddPartitions,
    AlterStream,
    ForgetOffset,
    JobRun,
    OfferJobs,
    OfferTopicJobs,
    WorkJobs,
)
from cute_logger.replication.state.jobs import jobs_wake_key
from cute_logger.replication.state.jobs.queue import JobQueue
from support.applied import lower
from support.extent import extent
from support.group_feed import GroupFeed, saved
from support.seeds import seeds

NAMES = "s", "s@1", "s@2"
HOUR_MS = 3_600_000


class TopicFeed(GroupFeed):
    def grow(self) -> None:
        self(AddPartitions("s", len(NAMES), self.now))

    def queue(self, name: str) -> JobQueue:
        return self.machine.groups.jobs.find("g", name)

    def run(self, name: str, key: int, delay_ms: int = 0, *, skipped: int = 0) -> JobRun:
        """Return the next record of a partition."""
        at = skipped + (self.queue(name).read_to if self.queue(name) else 0)
        return JobRun(name, self.machine.streams[name].id, at, at + 1, [(at, key, delay_ms)])

    def offer(self, *runs: JobRun) -> int:
        return self(OfferTopicJobs("g", [*runs], self.now))

    def offer_alone(self, run: JobRun) -> None:
        self(OfferJobs("g", run.stream, run.stream_id, run.start, run.end, run.records, self.now))

    def work(self, name: str, **parts: Any) -> Any:
        given = {"done": [], "kept": [], "returned": [], "take": 0} | parts
        return self(WorkJobs("g", name, "m", **given, ttl_ms=HOUR_MS, timestamp=self.now))

    def take(self, name: str) -> list[int]:
        return [offset for offset, _ in self.work(name, take=100).jobs]

    def held(self, name: str, offset: int) -> list[LeasedJobs]:
        return [LeasedJobs(self.queue(name).open[offset].lease, [offset])]

    def figures(self, name: str) -> tuple[JobCounts, int, int]:
        """Return a queue's counts, its lag, and its first waiting job."""
        queue, now = self.queue(name), self.machine.groups.time_ms
        return queue.counts(now), queue.lag(queue.read_to, now), queue.first_waiting(now, 0)


@pytest.fixture
def feed() -> TopicFeed:
    made = TopicFeed()
    made.grow()
    return made


def test_job_of_a_plain_stream_holds_only_its_own_key_after_growth() -> None:
    feed = TopicFeed()
    feed.offer_alone(feed.run("s", 7, HOUR_MS))
    feed.grow()
    feed.offer(feed.run("s@1", 7), feed.run("s@1", 8, skipped=1), feed.run("s@1", 0, skipped=2))
    assert feed.take("s@1") == [1, 2]
    assert feed.figures("s@1") == (JobCounts(free=0, taken=2, delayed=0, blocked=1), 0, 1)
    feed.now += HOUR_MS
    assert feed.take("s") == [0]
    assert feed.queue("s@1").describe(feed.machine.groups.time_ms, 0, 1)[0].state == "blocked"
    feed.work("s", done=feed.held("s", 0))
    assert 0 in feed.take("s@1")


def test_held_job_is_a_lag_unless_its_key_is_delayed(feed: TopicFeed) -> None:
    feed.offer(feed.run("s", 7), feed.run("s@1", 7))
    feed.take("s")
    assert feed.figures("s@1")[1:] == (1, 0)
    (held,) = feed.held("s", 0)
    feed.work("s", returned=[ReturnedJobs(held.lease, held.offsets, HOUR_MS, is_tried=True)])
    assert feed.figures("s@1")[1:] == (0, 1)


@pytest.mark.parametrize("event", ["done", "moved", "forgotten", "free keys"])
def test_release_wakes_the_workers_of_the_held_job(feed: TopicFeed, event: str) -> None:
    feed.offer(feed.run("s", 7), feed.run("s@1", 7))
    assert feed.take("s@1") == []
    feed.machine.changed.clear()
    match event:
        case "done":
            feed.work("s", done=feed.held("s", *feed.take("s")))
        case "moved":
            feed.commit(0)
        case "forgotten":
            feed(ForgetOffset("g", "s", feed.now))
        case "free keys":
            feed(AlterStream("s", {"partitioner": "none"}, feed.now))
    assert jobs_wake_key("g", "s@1") in feed.machine.changed
    assert feed.copy().take("s@1") == feed.take("s@1") == [0]


def test_offer_stops_at_a_full_queue_or_a_gap(feed: TopicFeed, monkeypatch) -> None:
    lower(monkeypatch, "open_jobs", 1)
    assert feed.offer(feed.run("s", 7), feed.run("s", 8, skipped=1), feed.run("s@1", 8)) == 1
    assert feed.offer(feed.run("s@2", 8, skipped=1), feed.run("s@1", 8)) == 0
    assert feed.take("s@1") == []


def test_trim_of_held_jobs_passes_over_their_keys_jobs_once(feed: TopicFeed, monkeypatch) -> None:
    for name in ["s"] * 50 + ["s@1"] * 50 + ["s@2"]:
        feed.offer(feed.run(name, 7))
    compared = []
    monkeypatch.setattr(JobQueue, "__eq__", lambda *both: compared.append(1) or is_(*both))
    feed.queue("s@1").refresh(feed.now, 50)
    assert len(compared) <= 101
    assert (feed.take("s@1"), feed.take("s@2")) == ([], [])
    feed.queue("s").refresh(feed.now, 50)
    assert feed.take("s@2") == [0]


def test_counted_size_includes_the_keys_that_have_turns(feed: TopicFeed) -> None:
    feed.offer(feed.run("s", 7), feed.run("s@1", 0), feed.run("s@2", 8))
    assert StateSize(feed.machine).parts()["jobs"] == 3 * JOB_BYTES + 2 * ORDERED_KEY_BYTES


def test_jobs_from_an_earlier_level_go_on_and_hold_later_ones() -> None:
    feed = TopicFeed(ONE_LOG - 1)
    feed.grow()
    for name in "s", "s@1":
        feed.offer_alone(feed.run(name, 7))
    assert feed.take("s@1") == [0]
    feed.machine.set_feature_level(ONE_LOG)
    feed.offer(feed.run("s@1", 7))
    feed.work("s@1", done=feed.held("s@1", 0))
    for each in feed.copy(), feed:
        assert (each.take("s@1"), each.take("s")) == ([], [0])
        each.work("s", done=each.held("s", 0))
        assert each.take("s@1") == [1]


@pytest.mark.parametrize("seed", seeds(extent(3, 200)))
def test_only_a_keys_earliest_job_is_available_also_after_a_restart(feed, seed: int) -> None:
    """`feed` runs on, and `restarted` is loaded from a checkpoint now and then."""
    rng, restarted = Random(seed), feed.copy()
    lines: dict[int, list[tuple[str, int]]] = {key: [] for key in (1, 2, 3)}
    for _ in range(120):
        name, key, action = rng.choice(NAMES), rng.choice([*lines]), rng.random()
        if action < 0.45:
            run = feed.run(name, key)
            lines[key].append((name, run.start))
            assert feed.offer(run) == restarted.offer(run) == 1
        elif action < 0.9:
            firsts = {line[0][1]: line for line in lines.values() if line and line[0][0] == name}
            assert feed.take(name) == restarted.take(name) == sorted(firsts)
            for offset, line in firsts.items():
                (held,) = feed.held(name, offset)
                report = {"returned": [ReturnedJobs(held.lease, [offset], 0, is_tried=True)]}
                if rng.random() < 0.7:
                    report = {"done": [held]}
                    del line[0]
                assert feed.work(name, **report).lost == restarted.work(name, **report).lost == []
        elif action < 0.92 and feed.queue(name):
            before = rng.randint(0, feed.queue(name).read_to)
            for each in feed, restarted:
                each.queue(name).refresh(each.machine.groups.time_ms, before)
                each.work(name)
            trimmed = {(name, offset) for offset in range(before)}
            lines = {key: [job for job in lines[key] if job not in trimmed] for key in lines}
        elif action < 0.94:
            for each in feed, restarted:
                each(ForgetOffset("g", name, each.now))
            lines = {key: [job for job in line if job[0] != name] for key, line in lines.items()}
        else:
            assert saved(restarted.machine) == saved(feed.machine)
            restarted = restarted.copy()
