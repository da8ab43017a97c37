"""The FastAPI recipe in two supervised replicas: a redeployment, a hung job, a killed leader."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from cute_logger.testing import CuteCluster
from support.scenarios import DOCS, blocks
from support.waiting import DEADLINE_S, until_blocking

HANDLER = """
import time

def send_mail(job):
    email = job.json()["email"]
    time.sleep(3600 if email == "hung" else 0.3)
    with open("sent", "a") as file:
        file.write(f"{email} {job.attempt}\\n")
"""
CHANGES = {
    "attempts=5": "attempts=2, ttl=300",  # a job that waits for its lease misses every deadline
    "backoff=[10, 60, 600]": "backoff=0",
    "time_limit=60": "time_limit=5",
}


class Replica:
    """A process of the service, with a socket that outlives its restarts."""

    def __init__(self, folder: Path) -> None:
        self.failures: list[int] = []
        self._folder = folder
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._start()

    def _start(self) -> None:
        descriptor = self._listener.fileno()
        command = [sys.executable, "-m", "uvicorn", "service:app", f"--fd={descriptor}"]
        self._process = subprocess.Popen(command, cwd=self._folder, pass_fds=[descriptor])

    def supervise(self) -> None:
        if (code := self._process.poll()) is not None:
            self.failures.append(code)
            self._start()

    def redeploy(self) -> None:
        self._process.terminate()
        self._process.wait(DEADLINE_S)
        self._start()

    def order(self, email: str) -> None:
        with closing(HTTPConnection(*self._listener.getsockname(), DEADLINE_S)) as connection:
            connection.request("POST", f"/orders?email={email}")
            assert connection.getresponse().status == 201

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._listener.close()


@pytest.fixture
def replicas(cute_cluster: CuteCluster, tmp_path: Path) -> Iterator[list[Replica]]:
    recipes = blocks((DOCS / "recipes.md").read_text(), "python")
    (program,) = (each for each in recipes if "def queue_mails" in each)
    for old, new in CHANGES.items():
        assert old in program
        program = program.replace(old, new)
    (tmp_path / "service.py").write_text(program + HANDLER)
    with ExitStack() as stack:
        yield [stack.enter_context(closing(Replica(tmp_path))) for _ in range(2)]


def test_service_sends_each_mail_once_and_gives_up_on_the_hung_one(
    cute_cluster: CuteCluster, replicas: list[Replica], tmp_path: Path
) -> None:
    log, emails = cute_cluster.client(), []

    def place_orders() -> None:
        for replica in replicas * 10:
            emails.append(f"customer-{len(emails)}")
            replica.order(emails[-1])

    def supervise_until(condition: Callable[[], object]) -> None:
        def check() -> object:
            for replica in replicas:
                replica.supervise()
            return condition()

        until_blocking(check)

    for replica in replicas:
        place_orders()
        replica.redeploy()
    place_orders()
    cute_cluster.kill_leader()
    place_orders()
    replicas[0].order("hung")
    supervise_until(lambda: sum(len(replica.failures) for replica in replicas) >= 2)
    place_orders()
    supervise_until(lambda: log.committed_offset("mailers", "mails") == len(emails) + 1)

    assert [code for replica in replicas for code in replica.failures] == [1, 1]
    (letter,) = log.dead_letters("mails.dead")
    assert (letter.record.key, "time limit" in letter.error) == (b"hung", True)
    sent = (tmp_path / "sent").read_text().splitlines()
    assert sorted(sent) == sorted(f"{email} 1" for email in emails)
