"""Jobs in the state machine: each record goes to one worker,
or to another if that one times out."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import asdict
from random import Random
from typing import Any

import pytest

from cute_logger.common.removed_jobs import RemovedJobs
from cute_logger.replication.errors import LeaseLost, LimitReached, StreamReplaced, UnknownStream
from cute_logger.replication.model.types import (
    DoneJobs,
    JobCounts,
    LeasedJobs,
    ReturnedJobs,
    TakenJobs,
    TransactionReceipt,
)
from cute_logger.replication.state import jobs
from cute_logger.replication.state.commands import (
    CommitOffset,
    DeleteGroup,
    DeleteStream,
    OfferJobs,
    Transact,
    TrimStream,
    WorkJobs,
)
from cute_logger.replication.state.groups import describe
from cute_logger.replication.state.jobs import queue as job_queue
from cute_logger.replication.state.jobs.removed import RECENT_S
from support.applied import lag_max, lower
from support.extent import extent
from support.group_feed import GroupFeed, saved

pytestmark = pytest.mark.slow

RECORDS = 10


class JobFeed(GroupFeed):
    def __call__(self, *commands: Any) -> Any:
        """Apply the commands, and check the running total on which the limit of jobs depends."""
        results = super().__call__(*commands)
        table = self.machine.groups.jobs
        assert table.open_count == sum(len(opened) for *_, opened in table.dump())
        return results

    def offer(self, *keys: int, start: int = 0, delays: dict[int, int] | None = None) -> Any:
        """Offer records with these keys as jobs, starting at offset `start`."""
        rows = [(at, key, (delays or {}).get(at, 0)) for at, key in enumerate(keys, start)]
        number = self.machine.streams["s"].id
        return self(OfferJobs("g", "s", number, start, start + len(keys), rows, self.now))

    def take(self, count: int = 1, member: str = "m", ttl_ms: int = 1000) -> TakenJobs:
        return self.work(member=member, take=count, ttl_ms=ttl_ms)

    def work(self, **parts: Any) -> Any:
        given = {"member": "m", "done": [], "kept": [], "returned": [], "take": 0, "ttl_ms": 1000}
        return self(WorkJobs("g", "s", **(given | parts), timestamp=self.now))

    def done(self, lease: int | None, *offsets: int) -> TakenJobs:
        return self.work(done=[LeasedJobs(lease or 0, list(offsets))])

    def back(self, lease: int | None, *offsets: int, delay_ms: int = 0, tried: bool = True) -> Any:
        return self.work(returned=[ReturnedJobs(lease or 0, list(offsets), delay_ms, tried)])


@pytest.fixture
def feed() -> JobFeed:
    """A feed with ten records without keys, all offered as jobs."""
    made = JobFeed()
    made.append(*[b"%d" % number for number in range(RECORDS)])
    made.offer(*[0] * RECORDS)
    return made


def test_each_record_is_handed_out_once_and_the_oldest_first(feed: JobFeed) -> None:
    first, second, third = feed.take(4), feed.take(4, "n"), feed.take(4)
    assert first.jobs == [(0, 1), (1, 1), (2, 1), (3, 1)]
    assert [offset for offset, _ in second.jobs + third.jobs] == list(range(4, RECORDS))
    assert (first.lease or 0) < (second.lease or 0) < (third.lease or 0)
    assert (feed.take().jobs, feed.take().lease) == ([], None)


def test_the_groups_offset_is_that_of_the_first_record_that_is_not_done(feed: JobFeed) -> None:
    taken = feed.take(5)
    assert feed.committed() == 0
    assert feed.done(taken.lease, 1, 2).offset == 0
    assert feed.done(taken.lease, 0).offset == feed.committed() == 3
    assert feed.done(taken.lease, 0, 1, 3, 4).lost == []
    assert feed.committed() == 5


def test_a_silent_workers_records_go_to_others(feed: JobFeed) -> None:
    taken = feed.take(3, ttl_ms=1000)
    feed.take(RECORDS, ttl_ms=60_000)
    feed.now += 999
    assert feed.take(3).jobs == []
    feed.now += 1
    again = feed.take(2, "n")
    assert again.jobs == [(0, 2), (1, 2)]
    assert feed.done(taken.lease, 0, 2).lost == [0]  # nobody had taken the last one
    assert feed.done(again.lease, 0, 1).offset == 3


def test_expired_job_has_no_taken_time(feed: JobFeed) -> None:
    feed.take(1, ttl_ms=1000)
    queue = feed.machine.groups.jobs.find("g", "s")
    assert queue is not None
    now = feed.machine.groups.time_ms
    since = [queue.describe(now + later, 0, 1)[0].taken_at for later in (999, 1000)]
    assert since == [feed.now, None]


def test_a_leader_whose_clock_shows_a_time_before_1970_leaves_a_checkpoint() -> None:
    feed = JobFeed()
    feed.now = -1
    feed.append(b"x")
    feed.offer(0)
    assert feed.take().jobs == [(0, 1)]
    assert saved(feed.copy().machine) == saved(feed.machine)


def test_renewal_extends_the_job_lease(feed: JobFeed) -> None:
    taken = feed.take(2)
    feed.take(RECORDS, ttl_ms=60_000)
    feed.now += 900
    assert feed.work(kept=[LeasedJobs(taken.lease or 0, [0])]).lost == []
    feed.now += 900
    assert feed.take(2).jobs == [(1, 2)]
    assert feed.work(kept=[LeasedJobs(taken.lease or 0, [0, 1])]).lost == [1]


def test_completed_job_is_not_lost_after_a_concurrent_renewal(
    feed: JobFeed,
) -> None:
    taken = feed.take(1)
    feed.done(taken.lease, 0)
    assert feed.work(kept=[LeasedJobs(taken.lease or 0, [0])]).lost == []


def test_returned_job_is_redelivered_later_and_counts_only_if_attempted(feed: JobFeed) -> None:
    taken = feed.take(RECORDS)
    feed.back(taken.lease, 0, delay_ms=500)
    feed.back(taken.lease, 1, tried=False)
    assert feed.take(2).jobs == [(1, 1)]
    feed.now += 500
    assert feed.take(2).jobs == [(0, 2)]
    assert feed.done(taken.lease, 0).lost == [0]


def test_only_started_jobs_count_as_attempted(feed: JobFeed) -> None:
    taken = feed.work(take=RECORDS, is_ahead=True)
    assert taken.suspects == []
    feed.done(taken.lease, *range(3, RECORDS))
    feed.now += 1000
    again = feed.work(take=3, is_ahead=True)
    assert (again.jobs, again.suspects) == ([(0, 1), (1, 1), (2, 1)], [0, 1, 2])
    assert feed.work(begun=[LeasedJobs(again.lease, [0])]).lost == []
    feed.back(again.lease, 2, tried=False)
    feed.now += 1000
    third = feed.take(3)
    assert third.jobs == [(0, 3), (1, 1), (2, 1)]  # the first silence counts with the second
    assert third.suspects == [0, 1, 2]
    assert feed.work(begun=[LeasedJobs(again.lease, [1])]).lost == [1]
    feed.back(third.lease, 0)
    assert (feed.take(1).suspects, feed.take(1).jobs) == ([], [])


def test_below_level_6_all_jobs_of_a_silent_worker_count_as_attempted() -> None:
    feed = JobFeed(level=5)
    feed.append(b"a", b"b")
    feed.offer(0, 0)
    for attempt in (1, 2, 3):
        taken = feed.take(2)
        assert (taken.jobs, taken.suspects) == ([(0, attempt), (1, attempt)], [])
        feed.now += 1000


def test_jobs_of_one_key_are_delivered_one_at_a_time_in_order() -> None:
    feed = JobFeed()
    feed.append(*[b"x"] * 6)
    feed.offer(7, 7, 8, 0, 7, 8)
    taken = feed.take(6)
    assert [offset for offset, _ in taken.jobs] == [0, 2, 3]
    feed.back(taken.lease, 0, delay_ms=100)
    assert feed.take(6).jobs == []  # one that waits is still before the others
    feed.now += 100
    again = feed.take(6)
    assert again.jobs == [(0, 2)]
    feed.done(again.lease, 0)
    assert feed.take(6).jobs == [(1, 1)]
    feed.done(taken.lease, 2)
    assert feed.take(6).jobs == [(5, 1)]


def test_delayed_job_is_delivered_when_due() -> None:
    feed = JobFeed()
    feed.append(b"a", b"b")
    feed.offer(0, 0, delays={0: 5000})
    assert feed.take(2).jobs == [(1, 1)]
    feed.now += 5000
    assert feed.take(1).jobs == [(0, 1)]


def test_overlapping_offers_add_each_job_once_without_gaps(feed: JobFeed) -> None:
    feed.append(b"a", b"b", b"c")
    assert feed.offer(0, start=12) == RECORDS  # those before it never came
    assert feed.offer(0, 0, 0, start=9) == 12
    assert feed.offer(0, 0, start=11) == 13
    assert len(feed.take(100).jobs) == 13


def test_open_jobs_are_limited(feed: JobFeed, monkeypatch: pytest.MonkeyPatch) -> None:
    lower(monkeypatch, "open_jobs", 12)
    feed.append(*[b"x"] * 5)
    assert feed.offer(*[0] * 5, start=10) == 12
    taken = feed.take(100)
    assert len(taken.jobs) == 12
    feed.done(taken.lease, 5)
    assert feed.offer(*[0] * 3, start=12) == 13


def test_no_group_uses_the_job_capacity_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    lower(monkeypatch, "open_jobs_in_all", 12)
    monkeypatch.setattr(jobs, "OPEN_SHARE", 2)
    feed = JobFeed()
    feed.append(*[b"x"] * 20)
    assert feed.offer(*[0] * 20) == 12
    number = feed.machine.streams["s"].id
    rows = [(offset, 0, 0) for offset in range(20)]
    assert feed(OfferJobs("other", "s", number, 0, 20, rows, feed.now)) == 2


def test_trimmed_records_are_no_longer_jobs(feed: JobFeed) -> None:
    taken = feed.take(2)
    feed(TrimStream("s", 4, feed.now))
    assert feed.take(1).jobs == [(4, 1)]
    assert feed.committed() == 4
    assert feed.done(taken.lease, 0, 1).lost == []


def test_commit_resets_the_queue_unless_a_worker_holds_jobs(feed: JobFeed) -> None:
    taken = feed.take(2)
    for refused in (feed.commit(0), feed.acquire("c"), feed(DeleteGroup("g", feed.now))):
        assert isinstance(refused, LeaseLost)
        assert (refused.facts["member"], refused.facts["expires_in_ms"]) == ("m", 1000)
    feed.done(taken.lease, 0, 1)
    assert feed.commit(1).offset == 1
    assert feed.take(1).jobs == []
    assert feed.offer(0, 0, start=1) == 3
    taken = feed.take(1)
    assert taken.jobs == [(1, 1)]


def test_consumer_is_refused_until_no_job_is_open() -> None:
    feed = JobFeed()
    feed.append(b"a", b"b")
    feed.offer(0, 0)
    taken = feed.take(2)
    assert feed.acquire("c").facts["open_jobs"] == 2
    feed.done(taken.lease, 1)
    feed.back(taken.lease, 0)
    assert feed.acquire("c").facts["open_jobs"] == 1
    taken = feed.take(2)
    assert [offset for offset, _ in taken.jobs] == [0]
    feed.done(taken.lease, 0)
    assert feed.acquire("c").offset == 2
    assert isinstance(feed.take(1), LeaseLost)


def test_trimmed_jobs_keep_no_consumer_out(feed: JobFeed) -> None:
    feed(TrimStream("s", feed.machine.streams["s"].next_offset, feed.now))
    assert feed.acquire("c").member == "c"


def test_consumer_erases_open_jobs_at_level_9(feed: JobFeed) -> None:
    feed.machine.set_feature_level(9)
    taken = feed.take(1)
    assert feed.acquire("c").facts["member"] == "m"
    feed.back(taken.lease, 0)
    assert feed.acquire("c").offset == 0
    assert feed.machine.groups.jobs.find("g", "s") is None


def test_a_consumer_with_a_lease_keeps_workers_out() -> None:
    feed = JobFeed()
    feed.append(b"a")
    feed.acquire("c", 1000)
    assert isinstance(feed.offer(0), LeaseLost)
    assert isinstance(feed.take(), LeaseLost)
    feed.now += 1000
    feed.offer(0)
    assert feed.take().jobs == [(0, 1)]


def test_jobs_are_deleted_with_their_stream(feed: JobFeed) -> None:
    number = feed.machine.streams["s"].id
    feed.take(2)
    feed(DeleteStream("s", feed.now))
    assert "g" not in feed.machine.groups
    assert isinstance(feed.take(), UnknownStream)
    feed.machine.streams["s"] = feed.machine.streams["t"]
    offer = OfferJobs("g", "s", number, 0, 1, [(0, 0, 0)], feed.now)
    assert isinstance(feed(offer), StreamReplaced)


def test_lag_counts_due_and_unassigned_jobs(feed: JobFeed) -> None:
    def seen() -> tuple[int, JobCounts | None]:
        groups, stream = feed.machine.groups, feed.machine.streams["s"]
        found = describe(groups, "g", stream, groups.find("g", "s"), feed.now, 0)
        assert lag_max(feed.machine, groups.now(feed.now)) == found.lag
        return found.lag, found.jobs

    taken = feed.take(RECORDS)
    assert seen() == (0, JobCounts(0, RECORDS, 0, 0))
    feed.done(taken.lease, *range(1, RECORDS))
    feed.back(taken.lease, 0, delay_ms=5000)
    assert seen() == (0, JobCounts(0, 0, 1, 0))
    feed.append(*[b"x"] * 7)
    assert seen() == (7, JobCounts(0, 0, 1, 0))  # no worker has come to them
    feed.offer(1, 1, 2, 2, 0, start=RECORDS, delays={10: 9000})
    assert seen() == (5, JobCounts(2, 0, 2, 2))  # behind a delayed one of its key none is due
    feed.take(1)
    assert seen() == (4, JobCounts(1, 1, 2, 2))
    feed.commit(RECORDS, group="reader")
    assert lag_max(feed.machine, 0) == 7
    feed.commit(RECORDS + 7, group="reader")
    feed.now += 5000
    assert seen() == (6, JobCounts(3, 0, 1, 2))  # also before anything is applied


def test_group_positions_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    lower(monkeypatch, "positions", 1)
    feed = JobFeed()
    feed.append(b"a")
    feed.commit(0, group="h")
    assert isinstance(feed.take(), LimitReached)


def test_job_output_is_atomic_with_its_completion(feed: JobFeed) -> None:
    taken = feed.take(2)
    lease = taken.lease or 0

    def transact(*offsets: int) -> Any:
        jobs = [DoneJobs("g", "s", lease, list(offsets))]
        return feed(Transact([feed.batch(b"made", stream="t")], [], None, b"", feed.now, jobs))

    assert isinstance(transact(0), TransactionReceipt)
    assert feed.committed() == 1
    refused = transact(1, 0)
    assert isinstance(refused, LeaseLost)
    assert refused.facts == {"offset": 0, "part": "jobs", "part_index": 0}
    assert feed.machine.streams["t"].next_offset == 1


def test_transaction_cannot_both_complete_a_job_and_reset_its_queue(feed: JobFeed) -> None:
    taken = feed.take(2, ttl_ms=10)
    feed.now += 10  # nobody else has them, so a commit may go over them
    commit = CommitOffset("g", "s", 0, None, feed.now)
    jobs = [DoneJobs("g", "s", taken.lease or 0, [0])]
    refused = feed(Transact([], [commit], None, b"", feed.now, jobs))
    assert isinstance(refused, LeaseLost)
    assert feed.take(2).jobs == [(0, 2), (1, 2)]


def random_step(rng: Random, taken: TakenJobs | None, read_to: int) -> Callable[[JobFeed], Any]:
    """Perform a random action of a worker or the leader, and advance the time."""
    lease = taken.lease if taken else None
    offsets = [offset for offset, _ in taken.jobs if rng.random() < 0.7] if taken else []
    count, delay_ms, is_tried = rng.randrange(6), rng.randrange(900), rng.random() < 0.5
    keys = [rng.randrange(4) for _ in range(min(count, 40 - read_to))]
    kept = LeasedJobs(lease or 0, offsets)
    (step,) = rng.choices(
        [
            lambda feed: feed.take(count),
            lambda feed: feed.offer(*keys, start=read_to),
            lambda feed: feed.done(lease, *offsets),
            lambda feed: feed.back(lease, *offsets, delay_ms=delay_ms, tried=is_tried),
            lambda feed: feed.work(kept=[kept]),
        ],
        [2, 1, 1, 1, 1],
    )
    passed_ms = rng.randrange(600)

    def pass_time(feed: JobFeed) -> Any:
        feed.now += passed_ms
        return step(feed)

    return pass_time


def test_checkpoint_has_the_full_job_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """After any worker actions, a node that starts from a checkpoint behaves like the others."""
    monkeypatch.setattr(jobs, "ROWS_PER_SECTION", 3)
    for seed in range(extent(100, 300)):
        rng = Random(seed)
        feed, leases = JobFeed(), list[TakenJobs]()
        feed.append(*[b"x"] * 40)
        read_to = 0
        for _ in range(60):
            copy = feed.copy() if rng.random() < 0.2 else None
            step = random_step(rng, rng.choice(leases) if leases else None, read_to)
            outcomes = [step(each) for each in ([feed, copy] if copy else [feed])]
            assert [repr(each) for each in outcomes] == [repr(outcomes[0])] * len(outcomes)
            if isinstance(outcomes[0], TakenJobs) and outcomes[0].jobs:
                leases.append(outcomes[0])
            if isinstance(outcomes[0], int):
                read_to = outcomes[0]
            queue, now = feed.machine.groups.jobs.find("g", "s"), feed.machine.groups.time_ms
            if queue is not None:
                states = Counter(job.state for job in queue.describe(now + 50, 0, 40))
                assert states == Counter(asdict(queue.counts(now + 50)))
            if copy:
                assert saved(feed.machine) == saved(copy.machine)
                feed = copy if rng.random() < 0.5 else feed


def test_stale_queue_entries_do_not_accumulate(feed: JobFeed) -> None:
    taken = feed.take(RECORDS, ttl_ms=60_000)
    for _ in range(500):
        feed.work(kept=[LeasedJobs(taken.lease or 0, list(range(RECORDS)))], ttl_ms=60_000)
    queue = feed.machine.groups.jobs.find("g", "s")
    assert queue is not None
    assert queue._later_count + len(queue._free) <= jobs.ROWS_PER_SECTION + 3 * RECORDS


def test_rebuilt_queue_still_blocks_the_later_jobs_of_a_key() -> None:
    feed = JobFeed()
    feed.append(b"first", b"second")
    feed.offer(7, 7)
    taken = feed.take(2)
    for _ in range(job_queue.STALE_MAX + 10):  # each leaves a stale entry
        assert feed.work(kept=[LeasedJobs(taken.lease, [0])], take=1).jobs == []
    feed.done(taken.lease, 0)
    assert feed.take(2).jobs == [(1, 1)]


def test_job_that_a_renewal_has_made_due_twice_is_handed_out_once(feed: JobFeed) -> None:
    taken = feed.take(1)
    feed.work(kept=[LeasedJobs(taken.lease, [0])])
    feed.now += 1000
    assert feed.take(2).jobs == [(0, 2), (1, 1)]


def test_removed_jobs_are_reported_once_to_workers_and_the_operator(feed: JobFeed, caplog) -> None:
    reports = feed.machine.groups.jobs.removed
    feed.done(feed.take(2).lease, 1)
    feed(TrimStream("s", 3, feed.now))
    feed.take(1)
    reports.report_to_both(RemovedJobs("g", "s", "trimmed", 5, 6, 1))
    removed = RemovedJobs("g", "s", "trimmed", 0, 6, 3)
    reports.flush(0, is_leader=True)
    assert (caplog.messages, [*reports.recent.values()]) == ([str(removed)], [removed])
    assert reports.totals["trimmed"] == 3
    assert [reports.take_for_workers("g", "s") for _ in range(2)] == [[removed], []]

    reports.report_to_workers(removed)
    reports.flush(RECENT_S, is_leader=False)
    assert (reports.take_for_workers("g", "s"), reports.recent) == ([], {})

    reports.report_to_both(removed)
    feed(DeleteStream("s", feed.now))
    assert (reports.take_for_workers("g", "s"), reports.recent) == ([], {})


def test_long_queue_of_one_key_is_trimmed_from_its_head() -> None:
    """Removing a list's head moves all other items,
    which stalls apply for seconds at 200,000 jobs."""
    feed = JobFeed()
    feed.append(*[b"x"] * 200)
    feed.offer(*[7] * 200)
    queue = feed.machine.groups.jobs.find("g", "s")
    assert isinstance(queue._lines[7], deque)
    feed(TrimStream("s", 150, feed.now))
    assert feed.take(5).jobs == [(150, 1)]


def test_long_backlog_is_not_recounted_for_every_query(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_queue, "COUNTED_AT_ONCE", 5)
    monkeypatch.setattr(job_queue, "COUNTED_PER_MS", 1)
    feed = JobFeed()
    feed.offer(*[0] * RECORDS)
    queue = feed.machine.groups.jobs.find("g", "s")
    now = feed.machine.groups.now(feed.now)
    assert (queue.counts(now).free, queue.lag(RECORDS, now)) == (RECORDS, RECORDS)
    feed.take(2)
    assert (queue.counts(now).free, queue.lag(RECORDS + 1, now)) == (RECORDS, RECORDS + 1)
    assert queue.counts(now + RECORDS).free == RECORDS - 2
