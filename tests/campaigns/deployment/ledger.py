"""The comparison of what the writers saw with what the cluster has."""

from __future__ import annotations

import re
import time
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from .containers import Container
from .terminal import wait_for

CLIENTS: Final = ("python", "http", "kafka")


class Outcome(NamedTuple):
    client: str
    value: str
    at: float
    result: str


class Ledger:
    def __init__(self, application: Container) -> None:
        """Start the writers in the container `application`."""
        self.application = replace(application, needs_tests=True)
        self._excused: set[str] = set()
        self.application.start(["python", "-P", str(Path(__file__).with_name("writer.py"))])
        self.wait_for_writes()

    def wait_for_writes(self) -> None:
        now = time.monotonic()
        wait_for(lambda: all(self._times(client, now) for client in CLIENTS), "all writers")

    def errors(self, since: float) -> list[Outcome]:
        return [each for each in self._outcomes() if each.at > since and each.result != "ok"]

    def longest_pauses(self, since: float) -> dict[str, float]:
        """Return each client's longest time without an acknowledgment, in seconds."""
        return {
            client: max(
                end - start for start, end in pairwise([since, *self._times(client, since)])
            )
            for client in CLIENTS
        }

    def check(self, may_lose: tuple[float, float] = (0, 0)) -> str:
        """Check that each acknowledged record is stored once, and return a summary.

        Records may be missing if they were acknowledged in the period `may_lose`.
        """
        acknowledged = {each.value: each.at for each in self._outcomes() if each.result == "ok"}
        result = self.application.run(["cute", "read", "ledger"])
        assert result.returncode == 0, result.stderr
        stored = Counter(re.findall(rf"\b(?:{'|'.join(CLIENTS)})-\d+", result.stdout))
        doubled = [value for value, count in stored.items() if count > 1]
        assert not doubled, f"doubled records: {doubled}"
        missing = acknowledged.keys() - stored.keys()
        start, end = may_lose
        self._excused |= {value for value in missing if start < acknowledged[value] < end}
        assert missing <= self._excused, f"lost records: {sorted(missing - self._excused)}"
        return f"{len(acknowledged)} records, {len(missing)} not in the backup"

    def _times(self, client: str, since: float) -> list[float]:
        own = (each for each in self._outcomes() if each.client == client)
        return [each.at for each in own if each.result == "ok" and each.at > since]

    def _outcomes(self) -> list[Outcome]:
        lines = re.findall(r"outcome (\w+) (\d+) (\S+) (.*)\n", self.application.log.read_text())
        return [Outcome(name, f"{name}-{n}", float(at), result) for name, n, at, result in lines]
