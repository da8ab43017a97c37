"""A worker for the queue `jobs`; any number of them may run.

    python job_worker.py URL …

A job is a text, and its result is the text's SHA-256, keyed by the text. The result and the job's
completion are one log entry, so each job has exactly one result, even if a worker dies during a job
and another retries it 5 seconds later.
"""

import sys
from hashlib import sha256

from cute_logger import Client, Record, TxAppend


def work(log: Client) -> None:
    with log.work("jobs", group="workers", ttl=5) as jobs:
        for job in jobs:
            with job:
                text = job.record.value
                jobs.transact(job, [TxAppend("results", Record(sha256(text).digest(), text))])


if __name__ == "__main__":
    with Client(sys.argv[1:]) as log:
        work(log)
