"""The Kafka pages: the guide's programs run as printed, and the reference lists every request."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from kafka.admin import KafkaAdminClient

from benchmarks.kafka.clients import CLIENTS, FOLDER, KAFKAJS_VERSION, NODE_MODULES, available
from campaigns.kafka.java import POM
from cute_logger.node.kafka.protocol.messages import MESSAGES
from cute_logger.testing import CuteCluster
from support.skips import require_programs

DOCS = Path(__file__).parents[2] / "docs"
PAGE, MOVING = (DOCS / "kafka.md").read_text().split("\n## Moving from Kafka\n")
PROGRAMS = re.findall(r"^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
DEADLINE_S = 60
LOSE_A_RESPONSE = """
const { prototype } = require("node:net").Socket, { write } = prototype;
prototype.write = function (data, ...rest) {
  if (Buffer.isBuffer(data) && data.includes("figs")) {
    prototype.write = write;
    this.removeAllListeners("data").once("data", () => this.destroy(new Error("response lost")));
  }
  return write.call(this, data, ...rest);
};
"""
"""JavaScript that breaks the connection once the record is stored, as a dying leader may."""


def test_kafka_guide_programs_run(cute_cluster: CuteCluster) -> None:
    address = cute_cluster.urls[0].removeprefix("http://")
    producing, consuming, _, creating, packing, placing = (
        [sys.executable, "-P", "-W", "ignore", "-c", program.replace("localhost:8101", address)]
        for program in PROGRAMS
    )
    done = subprocess.run(producing, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stdout == "both are there, or neither\n"
    done = subprocess.run(creating, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stdout == "0\n"
    subprocess.run(placing, timeout=DEADLINE_S, check=True)
    for command, told in ((consuming, "0 0 b'two apples'\n"), (packing, "packing two apples\n")):
        with subprocess.Popen(
            [*command[:1], "-u", *command[1:]], stdout=subprocess.PIPE, text=True
        ) as reading:
            assert reading.stdout is not None
            assert told in reading.stdout
            reading.terminate()


def test_kafka_copier_is_exactly_once_across_rebalance_and_failover(
    cute_cluster: CuteCluster,
) -> None:
    nodes = ",".join(url.removeprefix("http://") for url in cute_cluster.urls)
    program = PROGRAMS[2].replace("localhost:8101", nodes)
    log, sent, deadline = cute_cluster.client(), [], time.monotonic() + 2 * DEADLINE_S
    log.create_stream("orders", partitions=2)
    log.create_stream("copies")
    admin = KafkaAdminClient(bootstrap_servers=nodes.split(","))

    def feed_until(condition: Callable[[], bool]) -> None:
        while not condition():
            assert time.monotonic() < deadline
            sent.append(b"%d" % len(sent))
            log.produce(("orders", "orders@1")[len(sent) % 2], sent[-1])
            time.sleep(0.05)

    def copied() -> list[bytes | None]:
        return [record.value for record in log.read_iter("copies", consistency="linearizable")]

    def member_count() -> int:
        group = admin.describe_groups(["copier"])["copier"]
        return len(group["members"]) if group["group_state"] == "Stable" else 0

    with ExitStack() as stack:
        for count in (1, 2):
            copier = stack.enter_context(subprocess.Popen([sys.executable, "-P", "-c", program]))
            stack.callback(copier.kill)
            feed_until(lambda count=count: member_count() == count and bool(copied()))
        admin.close()  # it would leak its socket to the dead node
        cute_cluster.restart(cute_cluster.kill_leader())
        enough = len(sent) + 10
        feed_until(lambda: len(sent) == enough)
        while set(copied()) != set(sent):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        assert len(copied()) == len(sent)


def test_kafka_javascript_example_retries_without_a_duplicate(cute_cluster: CuteCluster) -> None:
    require_programs("npm")
    assert "kafkajs" in available()  # installs it
    (program,) = re.findall(r"^```js\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    address = cute_cluster.urls[0].removeprefix("http://")
    done = subprocess.run(
        ["node", "-e", LOSE_A_RESPONSE + program.replace("localhost:8101", address)],
        env=os.environ | {"NODE_PATH": str(NODE_MODULES)},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    assert "response lost" in done.stderr
    assert done.stdout == "0\n", done.stderr
    stored = cute_cluster.client().read_iter("orders", consistency="linearizable")
    assert [record.value for record in stored] == [b"figs"]


def test_the_reference_has_every_request() -> None:
    table = (DOCS / "reference" / "kafka.md").read_text()
    rows = re.findall(r"^\| (\d+) \| (\w+) \| (\d+)(?:–(\d+))? \|$", table, re.MULTILINE)
    told = [(int(key), name, int(first), int(last or first)) for key, name, first, last in rows]
    assert told == [(each.key, each.name, each.oldest, each.newest) for each in MESSAGES.values()]


def test_moving_guide_moves_a_group_to_the_end(cute_cluster: CuteCluster) -> None:
    log = cute_cluster.client()
    (program,) = re.findall(r"^```python\n(.*?)^```$", MOVING, re.MULTILINE | re.DOTALL)
    log.create_stream("orders", partitions=2)
    log.produce("orders", ["a", "b"])
    log.produce("orders@1", "c")
    program = program.replace("localhost:8101", cute_cluster.urls[0].removeprefix("http://"))
    program = program.replace("billing", "moved")  # an earlier test's member may still be in it
    subprocess.run([sys.executable, "-P", "-c", program], timeout=DEADLINE_S, check=True)
    offsets = {each.stream: each.offset for each in log.group("moved").streams}
    assert offsets == {"orders@0": 2, "orders@1": 1}


def test_tested_clients_are_those_of_the_campaign() -> None:
    section = (DOCS / "reference/kafka.md").read_text().split("\n## ")[1]
    listed = dict(re.findall(r"([\w-]+)\s(\d+\.\d+\.\d+)", section))
    maven = dict(re.findall(r"<([\w-]+)\.version>(\d+\.\d+\.\d+)", POM.read_text()))
    pins = {
        **dict(re.findall(r"(\S+)==(\S+)", (DOCS.parent / "constraints.txt").read_text())),
        **dict(re.findall(r"/([\w-]+) v(\S+)", (FOLDER / "with_go/go.mod").read_text())),
        "java": maven["kafka"],
        "kafkajs": KAFKAJS_VERSION,
        "kcat": listed["kcat"],  # the operating system's
    }
    libraries = {re.sub("-(848|defaults)$", "", name) for name in CLIENTS}
    assert listed == {name: pins[name.lower()] for name in libraries} | {
        "tools": maven["kafka"],
        "spring-kafka": maven["spring-kafka"],
        "Flink": maven["flink"],
        "Debezium": maven["debezium"],
    }
