"""The programs that own a partition, a lease or a position, and how each is started.

Every program turns its Nth input into the number N, so one check fits all results.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final

from benchmarks.kafka.clients import FOLDER as KAFKA_CLIENTS
from benchmarks.tools.report import BUILD
from campaigns.kafka import java
from cute_logger.testing.cluster import CUTE

PROGRAMS: Final = Path(__file__).with_name("programs")
SESSION_S: Final = 4
"""The session timeout of Kafka's groups, in both protocols."""
HEARTBEAT_S: Final = 1
START: Final = "start"
"""The moment that is chosen by counting a new instance's requests, whatever they are."""
_ANY: Final = "(?!ApiVersions).*"
_TRANSACTION: Final = (
    "AddPartitionsToTxn",
    "Produce",
    "AddOffsetsToTxn",
    "TxnOffsetCommit",
    "EndTxn",
)
_KAFKA_MOMENTS: Final = {START: _ANY} | {
    name: name for name in ("Heartbeat", "Fetch", *_TRANSACTION)
}
_LEASE_MOMENTS: Final = {START: _ANY, "renewal": ".*/lease"}
_RENAMED: Final = {
    "client.software.name": "Warehouse",
    "client.software.version": "25.3",
    "client.id": "rdkafka",
}


@dataclass(frozen=True)
class Owner:
    """A program with its settings."""

    program: str
    moments: Mapping[str, str]
    """Patterns of the requests at which it can be interrupted, by the names that cases use."""
    start_requests: int
    """About as many requests as it sends up to its first result."""
    settings: Mapping[str, object] | None = field(default=None)
    """Settings of Kafka's clients; None for other programs."""

    @property
    def is_kafka(self) -> bool:
        return self.settings is not None

    @property
    def has_transactional_id(self) -> bool:
        """True if the user chooses that id; Kafka Streams makes one up for each instance."""
        return self.is_kafka and self.program != "streams"

    @property
    def is_installed(self) -> bool:
        needed = {"java": ["javac", "mvn"], "streams": ["javac", "mvn"], "franz-go": ["go"]}
        return all(map(shutil.which, needed.get(self.program, [])))

    def command(self, address: str, name: str, instance: str, **settings: object) -> list[str]:
        """Return the command of an instance, after building the program if necessary."""
        if self.program == "ship":
            words = ["ship", f"{name}-out", "input.log", "--follow", f"--field=writer={instance}"]
            return [*CUTE, *words, f"--server=http://{address}"]
        if self.settings is None:
            script = str(PROGRAMS / "with_client.py")
            return [sys.executable, script, self.program, address, name, instance]
        words = [f"{setting}={value}" for setting, value in {**self.settings, **settings}.items()]
        return [*_built(self.program), address, name, instance, *words]


def _kafka_owner(program: str, membership: str = "", **more: object) -> Owner:
    moments, settings = dict(_KAFKA_MOMENTS), {"auto.offset.reset": "earliest", **more}
    if membership == "848":
        moments["Heartbeat"] = "ConsumerGroupHeartbeat"
        settings["group.protocol"] = "consumer"
    else:
        settings["session.timeout.ms"] = SESSION_S * 1000
        settings["heartbeat.interval.ms"] = HEARTBEAT_S * 1000
    if program == "librdkafka":  # its consumer asks every second; the others ask only after errors
        moments["Metadata"] = "Metadata"
    if membership == "static":
        settings["group.instance.id"] = "only"
    return Owner(program, moments, 20, settings)


OWNERS: Final[Mapping[str, Owner]] = {
    "consumer": Owner("consumer", _LEASE_MOMENTS | {"commit": "PUT .*/offset"}, 12),
    "consumer-transact": Owner("copier", _LEASE_MOMENTS | {"transact": "POST /v1/tx"}, 12),
    "worker": Owner("worker", {START: _ANY, "take": "POST .*/jobs", "transact": ".*/tx"}, 8),
    "ship": Owner("ship", {START: _ANY, "transact": "POST /v1/tx"}, 12),
    **{
        f"{program}-{membership}".rstrip("-"): _kafka_owner(program, membership)
        for program in ("java", "franz-go", "librdkafka")
        for membership in ("", "848", "static")
    },
    "librdkafka-renamed": _kafka_owner("librdkafka", **_RENAMED),
    "streams": _kafka_owner("streams"),
    "streams-static": _kafka_owner("streams", "static"),
}
"""Names that end in -848 use Kafka's consumer protocol, and -static ones are static members."""


@cache
def _built(program: str) -> list[str]:
    if program == "librdkafka":
        return [sys.executable, str(PROGRAMS / "with_librdkafka.py")]
    if program == "franz-go":  # in the module that pins the benchmarks' version
        binary = BUILD / "takeover-copier"
        subprocess.run(
            ["go", "build", "-gcflags=all=-N -l", "-o", binary, PROGRAMS / "copier.go"],
            cwd=KAFKA_CLIENTS / "with_go",
            env=os.environ | {"CGO_ENABLED": "0"},
            check=True,
        )
        return [str(binary)]
    source = PROGRAMS / ("Counter.java" if program == "streams" else "Copier.java")
    return java.compiled(source, options=(*java.FRUGAL, "-Xmx128m", "-XX:-UsePerfData"))
