"""The fixture's faults that reach a program: unknown outcomes, stale reads, kills and freezes."""

from __future__ import annotations

import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import httpx
import pytest
from confluent_kafka import KafkaException, Producer

from cute_logger import Client, OutcomeUnknown, TxAppend, Unchanged
from cute_logger.replication.engine.health.reports import LAG_S
from cute_logger.testing import CuteCluster, Program
from support.extent import sampled
from support.waiting import DEADLINE_S, until_blocking

LOCAL = {"consistency": "local"}

pytestmark = pytest.mark.slow

TIMEOUT_S = 1.0
LOSSES = pytest.mark.parametrize(("fault", "copies"), [("lose_responses", 1), ("lose_appends", 0)])


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CuteCluster]:
    folder = tmp_path_factory.mktemp("cute")
    with CuteCluster(folder) as cluster:
        yield cluster
    logs = [log.read_text() for log in folder.glob("n?/*.log")]
    assert len(logs) == 3
    assert "Traceback" not in "".join(logs)


@pytest.fixture
def cluster(shared: CuteCluster) -> Iterator[CuteCluster]:
    yield shared
    try:
        shared.heal()
        shared.check_faults()
    finally:
        shared.clear()


@pytest.fixture
def log(cluster: CuteCluster) -> Client:
    return cluster.client()


@pytest.fixture
def name(log: Client) -> str:
    """The name of a new stream, and of its group."""
    return log.create_stream(f"orders-{time.monotonic_ns()}").name


def values(log: Client, stream: str) -> list[bytes | None]:
    log.produce("other", "passes, and follows all earlier appends", create=True)
    return [record.value for record in log.read(stream)]


def http(method: str, url: str, stream: str, **options: Any) -> httpx.Response:
    url += f"/v1/streams/{stream}/records"
    return httpx.request(method, url, timeout=DEADLINE_S, trust_env=False, **options)


def kafka_producer(cluster: CuteCluster, settings: dict[str, object]) -> Producer:
    servers = ",".join(cluster.urls).replace("http://", "")
    return Producer({"bootstrap.servers": servers, **settings})


# ---- unknown outcomes


@LOSSES
def test_unknown_outcome_outlasts_the_retries_of_python_and_http(
    cluster: CuteCluster, log: Client, name: str, fault: str, copies: int
) -> None:
    log.produce(name, "first")
    getattr(cluster, fault)(name)
    with pytest.raises(OutcomeUnknown):
        log.produce(name, "plain", timeout=TIMEOUT_S)
    with pytest.raises(OutcomeUnknown):
        log.transact([TxAppend(name, "tx")], timeout=TIMEOUT_S)
    with pytest.raises(OutcomeUnknown):
        log.produce(name, "if", key="k", only_if=Unchanged("k", since=0), timeout=3 * TIMEOUT_S)
    for url in cluster.urls:
        body = {"records": [{"value": "http"}]}
        response = http("POST", url, name, json=body, headers={"Idempotency-Key": "k"})
        assert response.status_code == 504
    stored = [b"first", *copies * [b"plain", b"tx", b"if", b"http"]]
    assert values(log, name) == stored
    cluster.heal()
    log.produce(name, "last")
    assert values(log, name) == [*stored, b"last"]


@LOSSES
def test_fault_of_the_first_partition_spares_the_others(
    cluster: CuteCluster, log: Client, name: str, fault: str, copies: int
) -> None:
    log.create_stream(topic := f"{name}-topic", partitions=2)
    getattr(cluster, fault)(f"{topic}@0")
    log.produce(f"{topic}@1", "passes")
    with pytest.raises(OutcomeUnknown):
        log.produce(f"{topic}@0", "a", timeout=TIMEOUT_S)
    assert values(log, f"{topic}@0") == copies * [b"a"]


@LOSSES
def test_unknown_outcome_outlasts_the_retries_of_kafka(
    cluster: CuteCluster, log: Client, name: str, fault: str, copies: int
) -> None:
    log.create_stream(topic := f"{name}-topic", partitions=2)
    getattr(cluster, fault)(topic)
    errors: list[Any] = []
    producer = kafka_producer(cluster, {"retries": 2})
    producer.produce(topic, b"a", partition=1, on_delivery=lambda error, _: errors.append(error))
    producer.flush(DEADLINE_S)
    assert "TIMED_OUT" in errors[0].name()
    assert values(log, f"{topic}@1") == 3 * copies * [b"a"]


@LOSSES
def test_kafka_transaction_meets_the_fault_at_its_commit(
    cluster: CuteCluster, log: Client, name: str, fault: str, copies: int
) -> None:
    getattr(cluster, fault)(name)
    producer = kafka_producer(cluster, {"transactional.id": name})
    producer.init_transactions(DEADLINE_S)
    producer.begin_transaction()
    producer.produce(name, b"a")
    producer.flush(DEADLINE_S)
    with pytest.raises(KafkaException):
        producer.commit_transaction(2 * TIMEOUT_S)
    assert values(log, name) == copies * [b"a"]
    cluster.heal()
    producer.commit_transaction(DEADLINE_S)
    assert values(log, name) == [b"a"]


@LOSSES
def test_seconds_count_from_the_first_append_of_an_idempotent_producer(
    cluster: CuteCluster, log: Client, name: str, fault: str, copies: int
) -> None:
    producer = kafka_producer(cluster, {"enable.idempotence": True})
    getattr(cluster, fault)(name, seconds=1)
    time.sleep(1)
    began = time.monotonic()
    producer.produce(name, b"a")
    assert producer.flush(DEADLINE_S) == 0
    assert time.monotonic() - began >= 1
    assert values(log, name) == [b"a"]


def test_later_loss_replaces_the_earlier(cluster: CuteCluster, log: Client, name: str) -> None:
    for lose in (cluster.lose_appends, cluster.lose_responses):
        lose(name)
        body = {"records": [{"value": lose.__name__}]}
        assert http("POST", cluster.urls[0], name, json=body).status_code == 504
    assert values(log, name) == [b"lose_responses"]


@pytest.mark.parametrize(
    ("fault", "copies", "symptom"),
    [
        ("lose_responses", 1, "reset"),
        ("lose_responses", 1, "silence"),
        ("lose_appends", 0, "reset"),
    ],
)
def test_http_gets_no_response_at_any_node(
    cluster: CuteCluster, log: Client, name: str, fault: str, copies: int, symptom: str
) -> None:
    getattr(cluster, fault)(name, http=symptom)
    body = '{"records": [{"value": "a"}]}'
    connections = [
        HTTPConnection(url[len("http://") :], timeout=DEADLINE_S) for url in cluster.urls
    ]
    for connection in connections:
        connection.request(
            "POST", f"/v1/streams/{name}/records", body, {"Content-Type": "application/json"}
        )
    until_blocking(lambda: values(log, name) == 3 * copies * [b"a"])
    if symptom == "silence":
        assert select.select([each.sock for each in connections], [], [], 0.5)[0] == []
        cluster.heal()
    for connection in connections:
        with closing(connection), pytest.raises(ConnectionResetError, match="reset by peer"):
            connection.getresponse()
    assert values(log, name) == 3 * copies * [b"a"]


def test_first_append_of_python_is_retried_despite_http_silence(
    cluster: CuteCluster, log: Client, name: str
) -> None:
    cluster.lose_responses(name, http="silence")
    with Client(cluster.url(cluster.leader)) as new, pytest.raises(OutcomeUnknown) as caught:
        new.produce(name, "a", timeout=3 * TIMEOUT_S)
    assert "because of the test's lose_responses" in str(caught.value)
    assert values(log, name) == [b"a"]


# ---- stale reads


def test_program_gets_the_leaders_address_last(cluster: CuteCluster) -> None:
    leader = cluster.leader
    program = cluster.run("sh", "-c", "echo $CUTE_SERVER")
    program.wait()
    assert program.output.strip().split(",")[2:] == [cluster.url(leader)]


def test_held_followers_stay_behind_and_fit(cluster: CuteCluster, log: Client, name: str) -> None:
    def counts() -> list[int]:
        responses = [
            http("GET", cluster.url(node), name, params=LOCAL) for node in cluster.followers
        ]
        assert not any("Cute-Unfit" in response.headers for response in responses)
        return [len(response.json()["records"]) for response in responses]

    log.produce(name, "old")
    cluster.hold_back()
    receipt = log.produce(name, "new")
    time.sleep(LAG_S + 2)
    assert counts() == [1, 1]
    reader = cluster.client(read_from="followers")
    assert len(reader.read(name)) == 1
    assert len(reader.read(name, after=receipt.index)) == 2
    cluster.heal()
    assert counts() == [2, 2]


def test_only_the_named_follower_is_held(cluster: CuteCluster, log: Client, name: str) -> None:
    held, other = cluster.followers
    cluster.hold_back(held)
    after = {"after": log.produce(name, "new").index}
    assert http("GET", cluster.url(other), name, params=after).json()["records"]
    with pytest.raises(AssertionError, match=rf"never met a request: hold_back\('{held}'\)"):
        cluster.check_faults()
    assert not http("GET", cluster.url(held), name, params=LOCAL).json()["records"]


def test_held_follower_is_stale_after_a_write_through_it(cluster: CuteCluster, name: str) -> None:
    url = cluster.url(cluster.followers[0])
    cluster.hold_back()
    assert http("POST", url, name, json={"records": [{"value": "a"}]}).is_success
    assert http("GET", url, name, params=LOCAL).json()["records"] == []


# ---- programs

PRELUDE = """
import asyncio, os, sys
from cute_logger import AsyncClient, Client
name = sys.argv[1]
def effect(value):
    print("effect", value.decode())
"""
LOOPS = {
    "consumer": """
with Client() as log, log.consume(name, group=name, until_empty=True) as records:
    for record in records:
        effect(record.value)
""",
    "batches": """
with Client() as log, log.consume_log(name, group=name, until_empty=True) as records:
    while batch := records.batch(1):
        effect(batch[0].value)
""",
    "async-consumer": """
async def main():
    async with AsyncClient() as log, log.consume(name, group=name, until_empty=True) as records:
        async for record in records:
            effect(record.value)
asyncio.run(main())
""",
    "worker": """
with Client() as log, log.work(name, group=name, until_empty=True) as jobs:
    for job in jobs:
        with job:
            effect(job.record.value)
        effect(b"late")
""",
    "async-worker": """
async def main():
    async with AsyncClient() as log, log.work(name, group=name, until_empty=True) as jobs:
        async for job in jobs:
            async with job:
                effect(job.record.value)
            effect(b"late")
asyncio.run(main())
""",
}
OTHER_CLIENTS = {
    "http": """
from http.client import HTTPConnection
node = HTTPConnection(os.environ["CUTE_SERVER"].rpartition("/")[2])
effect(b"a")
path = f"/v1/groups/{name}/streams/{name}/offset"
node.request("PUT", path, '{"offset": 1}', {"Content-Type": "application/json"})
effect(node.getresponse().read())
""",
    "kafka": """
from confluent_kafka import Consumer, TopicPartition
servers = os.environ["CUTE_SERVER"].replace("http://", "")
consumer = Consumer({"bootstrap.servers": servers, "group.id": name, "enable.auto.commit": False})
consumer.assign([TopicPartition(name, 0, 0)])
while message := consumer.poll():
    effect(message.value())
    consumer.commit(message, asynchronous=False)
""",
}


def start(cluster: CuteCluster, source: str, name: str, **options: Any) -> Program:
    """Run `source` on the records a, b and c, until its fault."""
    cluster.client().produce(name, ["a", "b", "c"])
    program = cluster.run(sys.executable, "-c", PRELUDE + source, name, **options)
    program.wait_for_fault()
    return program


def effects(program: Program) -> list[str]:
    return [line.split()[1] for line in program.output.splitlines() if line.startswith("effect")]


@pytest.mark.parametrize("loop", LOOPS)
def test_nothing_overtakes_the_commit(cluster: CuteCluster, name: str, loop: str) -> None:
    program = start(cluster, LOOPS[loop], name, kill_at="commit", group=name)
    assert program.exit_code == -signal.SIGKILL
    assert effects(program) == ["a"]


@pytest.mark.parametrize("loop", sampled(LOOPS, ["async-consumer", "worker"]))
def test_program_freezes_with_a_record_in_hand(cluster: CuteCluster, name: str, loop: str) -> None:
    program = start(cluster, LOOPS[loop], name, pause_at="record", skip=1)
    assert {*effects(program)} - {"late"} == {"a"}
    cluster.heal()
    assert program.wait() == 0
    assert {*effects(program)} - {"late"} == {"a", "b", "c"}


@pytest.mark.parametrize("client", OTHER_CLIENTS)
@pytest.mark.parametrize(("moment", "offset"), [("commit", 1), ("before-commit", None)])
def test_any_client_is_killed_at_its_commit(
    cluster: CuteCluster, log: Client, name: str, client: str, moment: str, offset: int | None
) -> None:
    program = start(cluster, OTHER_CLIENTS[client], name, kill_at=moment, group=name)
    assert effects(program) == ["a"]
    assert log.committed_offset(name, name) == offset


def test_program_freezes_at_its_append(cluster: CuteCluster, log: Client, name: str) -> None:
    source = "for value in b'd', b'e': Client().produce(name, value); effect(value)"
    program = start(cluster, source, name, pause_at="append", stream=name, skip=1)
    assert values(log, name)[3:] == [b"d", b"e"]
    assert effects(program) == ["d"]
    program.resume()
    assert program.wait() == 0
    assert values(log, name)[3:] == [b"d", b"e"]


def test_refused_append_is_no_moment(cluster: CuteCluster, log: Client, name: str) -> None:
    source = "Client().produce(f'{name}-new', 'd', create=True); effect(b'd')"
    program = start(cluster, source, name, kill_at="append", stream=f"{name}-new")
    assert values(log, f"{name}-new") == [b"d"]
    assert effects(program) == []


def test_child_of_a_shell_is_killed_at_a_function(cluster: CuteCluster, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('own')")
    (tmp_path / "app.py").write_text(
        "import sys\n"
        "assert not {'ssl', 'asyncio', 'cute_logger.client'} & {*sys.modules}\n"
        "import asyncio\n"
        "@(lambda function: function)\n"
        "async def send(number):\n"
        "    await asyncio.sleep(0)\n"
        "    print(number)\n"
        "for number in range(5):\n"
        "    asyncio.run(send(number))\n"
    )
    command = ["sh", "-c", '"$0" app.py; echo survived', sys.executable]
    env = {"PYTHONPATH": str(tmp_path)}
    program = cluster.run(*command, cwd=tmp_path, env=env, kill_at="app.py:send", skip=2)
    program.wait_for_fault()
    assert program.output.split() == ["own", "0", "1"]


def test_exit_before_the_moment_is_reported(cluster: CuteCluster, log: Client, name: str) -> None:
    program = cluster.run("sh", "-c", "echo $((6 * 7)); exit 3", kill_at="commit", group=name)
    with pytest.raises(AssertionError, match=r"never reached: .* exited with 3\n42"):
        program.wait_for_fault()
    log.commit_offset(name, name, 0)
    with pytest.raises(AssertionError, match="never met a request: kill_at='commit'"):
        cluster.check_faults()
    cluster.clear()


@pytest.mark.parametrize("state", ["resume", "pause"])
def test_program_ends_when_the_tests_are_killed(tmp_path: Path, state: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(DEADLINE_S)
        child = f"import socket; socket.create_connection({server.getsockname()}).recv(1)"
        tests = (
            "import os, pathlib, sys\n"
            "from cute_logger.testing.program import Program\n"
            f"program = Program([sys.executable, '-c', {child!r}], pathlib.Path('log'))\n"
            f"sys.stdin.read(); program.{state}(); os._exit(0)"
        )
        command = [sys.executable, "-c", tests]
        with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, start_new_session=True):
            connection, _ = server.accept()
        with connection:
            connection.settimeout(DEADLINE_S)
            assert connection.recv(1) == b""


def test_invalid_arguments_name_their_cause(cluster: CuteCluster) -> None:
    for message, call in {
        "unknown node 'n4'": lambda: cluster.url("n4"),
        "expected a follower": lambda: cluster.hold_back(cluster.leader),
        "seconds": lambda: cluster.lose_appends("orders", seconds=-1),
        "http: expected": lambda: cluster.lose_appends("orders", http="slow"),
        "got nothing": cluster.run,
        "unknown moment 'comit'": lambda: cluster.run("true", kill_at="comit"),
        "requires group=": lambda: cluster.run("true", kill_at="commit"),
        "takes no stream=": lambda: cluster.run("true", kill_at="record", stream="orders"),
        "got both": lambda: cluster.run("true", kill_at="record", pause_at="record"),
        "require kill_at": lambda: cluster.run("true", skip=1),
    }.items():
        with pytest.raises(ValueError, match=message):
            call()


def test_faults_outlast_a_failover(cluster: CuteCluster, log: Client, name: str) -> None:
    cluster.lose_responses(name)
    cluster.hold_back()
    cluster.kill_leader()
    (follower,) = cluster.followers
    url = cluster.url(follower)
    assert http("POST", url, name, json={"records": [{"value": "a"}]}).status_code == 504
    assert not http("GET", url, name, params=LOCAL).json()["records"]
    until_blocking(lambda: http("GET", cluster.url(cluster.leader), name).json()["records"])
