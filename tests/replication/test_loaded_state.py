"""A state from a checkpoint shares equal values, as the state that wrote the checkpoint did."""

import msgspec

from cute_logger.replication.state.jobs.queue import JobQueue, OpenJob


def test_jobs_of_one_lease_share_its_values() -> None:
    jobs = {key: OpenJob(key, 90_000, 1, 7_000, "worker-1", 60_000) for key in (1, 2)}
    encoded = msgspec.msgpack.encode(jobs)
    queue = JobQueue(3)
    queue.load(msgspec.msgpack.decode(encoded, type=dict[int, OpenJob]).items())
    assert queue.open == jobs
    for name in ("free_at", "lease", "member", "taken_at"):
        assert getattr(queue.open[1], name) is getattr(queue.open[2], name)
