"""Kafka Streams, Spring Kafka, Kafka's tools and MirrorMaker work through a killed leader."""

from __future__ import annotations

import re
import subprocess
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from campaigns.kafka import java
from campaigns.kafka.brokers import apache_kafka, servers_of
from cute_logger import Client, Record, UnknownStream
from cute_logger.testing import CuteCluster
from support.skips import needs_programs
from support.waiting import DEADLINE_S, until_blocking

pytestmark = [
    pytest.mark.beyond_sample,
    needs_programs("java", "mvn"),
]
FOLDER = Path(__file__).parent
WORDS = [b"%d" % (number % 10) for number in range(100)]
PATIENCE_S = 400.0
"""On a busy machine MirrorMaker starts for minutes, and it takes two more to move a group."""


def wait_for(log: Client, stream: str, count: int, deadline_s: float = DEADLINE_S) -> list[Record]:
    """Return the records of a stream once it has `count` of them."""

    def has_enough() -> bool:
        time.sleep(0.2)
        with suppress(UnknownStream):
            return log.stream(stream).records >= count
        return False

    until_blocking(has_enough, deadline_s)
    return list(log.read_iter(stream, consistency="linearizable"))


def feed_through_failover(cluster: CuteCluster, output: str, before: int = 0) -> list[Record]:
    """Append `WORDS`, and kill the leader while a program turns each into a record of `output`."""
    log = cluster.client()
    for number, word in enumerate(WORDS):
        log.produce("words", word)
        if number == 0:
            wait_for(log, output, before + 1)
        if number == len(WORDS) // 2:
            killed = cluster.kill_leader()
    records = wait_for(log, output, before + len(WORDS))
    cluster.restart(killed)
    return records


def test_streams_counts_exactly_once(cute_cluster: CuteCluster, tmp_path: Path) -> None:
    """Later runs start on the state of a clean stop, on that of a crash, and without any."""
    for stream in "words", "counts":
        cute_cluster.client().create_stream(stream, partitions=2 if stream == "words" else 1)
    counts: list[Record] = []
    for run, state in enumerate(("kept", "kept", "kept", "new")):
        words = java.command(FOLDER / "CountWithStreams.java", servers_of(cute_cluster.urls), state)
        with java.running(words, tmp_path / "streams.log") as streams:
            counts = feed_through_failover(cute_cluster, "counts", len(counts))
            if run == 0:
                streams.terminate()
                streams.wait(DEADLINE_S)
    for word in set(WORDS):
        assert [int(each.value) for each in counts if each.key == word] == [*range(1, 41)]


def test_spring_copies_exactly_once(cute_cluster: CuteCluster, tmp_path: Path) -> None:
    cute_cluster.client().create_stream("words")
    words = java.command(FOLDER / "CopyWithSpring.java", servers_of(cute_cluster.urls))
    with java.running(words, tmp_path / "spring.log"):
        assert [each.value for each in feed_through_failover(cute_cluster, "copies")] == WORDS


def test_tools_manage_topics_groups_and_settings(cute_cluster: CuteCluster) -> None:
    def run(tool: str, arguments: str, *, is_supported: bool = True) -> str:
        at = "--bootstrap-server", servers_of(cute_cluster.urls)
        if tool == "ConfigCommand":
            words = java.command(f"kafka.admin.{tool}", *at, *arguments.split(), profile="broker")
        else:
            words = java.command(f"org.apache.kafka.tools.{tool}", *at, *arguments.split())
        done = subprocess.run(
            words, capture_output=True, text=True, timeout=DEADLINE_S, check=False
        )
        assert done.returncode == 0 or not is_supported, done.stdout + done.stderr
        return done.stdout if is_supported else done.stdout + done.stderr

    log, groups = cute_cluster.client(), "consumer.group.ConsumerGroupCommand"
    run("TopicCommand", "--create --topic t --partitions 2 --replication-factor 3")
    log.produce("t", "first")
    cute_cluster.kill_leader()
    run("TopicCommand", "--alter --topic t --partitions 3")
    run("ConfigCommand", "--alter --topic t --add-config retention.ms=7200000")
    assert "retention.ms=7200000" in run("ConfigCommand", "--describe --topic t")
    assert "PartitionCount: 3" in run("TopicCommand", "--describe --topic t")
    run(groups, "--group g --topic t --reset-offsets --to-earliest --execute")
    assert re.search(r"g +t +0 +0 +1 +1 ", run(groups, "--describe --group g"))
    assert run(groups, "--list").split() == ["g"]
    assert "successful" in run(groups, "--delete --group g")
    assert "does not support DESCRIBE_ACLS" in run("AclCommand", "--list", is_supported=False)
    run("TopicCommand", "--delete --topic t")
    assert "t" not in run("TopicCommand", "--list").split()


def test_share_consumer_logs_that_it_is_unsupported(
    cute_cluster: CuteCluster, tmp_path: Path
) -> None:
    tool, log = "org.apache.kafka.tools.consumer.ConsoleShareConsumer", tmp_path / "share.log"
    words = java.command(tool, "--bootstrap-server", servers_of(cute_cluster.urls), "--topic", "t")
    with java.running(words, log):
        until_blocking(lambda: "does not support the share group protocol" in log.read_text())


def send_orders(producer: Producer, numbers: range, *, commits: bool = True) -> None:
    producer.begin_transaction()
    for number in numbers:
        producer.produce(
            "orders", "x", str(number), partition=1, headers={"till": "7"}, timestamp=1 + number
        )
    producer.flush(DEADLINE_S)
    (producer.commit_transaction if commits else producer.abort_transaction)(DEADLINE_S)


def billing_at(servers: str) -> closing[Consumer]:
    return closing(Consumer({"bootstrap.servers": servers, "group.id": "billing", "log_level": 0}))


def committed_by(consumer: Consumer) -> int:
    time.sleep(1)
    return consumer.committed([TopicPartition("orders", 1)], DEADLINE_S)[0].offset


def test_mirror_maker_recipe_moves_a_topic_and_a_group(
    cute_cluster: CuteCluster, tmp_path: Path
) -> None:
    page = (FOLDER.parents[2] / "docs/kafka.md").read_text()
    (recipe,) = re.findall(r"(?ms)^```properties\n(.*?)^```$", page)
    log, ours = cute_cluster.client(), servers_of(cute_cluster.urls)
    with apache_kafka(tmp_path / "kafka", 3) as old, billing_at(old.servers) as old_group:
        at = {"bootstrap.servers": old.servers, "log_level": 0}
        admin, producer = AdminClient(at), Producer(at | {"transactional.id": "till"})
        topic = NewTopic("orders", 2, 3, config={"cleanup.policy": "compact"})
        admin.create_topics([topic])["orders"].result(DEADLINE_S)
        producer.init_transactions(DEADLINE_S)
        send_orders(producer, range(500))
        send_orders(producer, range(9000, 9200), commits=False)
        old_group.commit(offsets=[TopicPartition("orders", 1, 1)], asynchronous=False)

        recipe = recipe.replace("kafka-1:9092", old.servers)
        (tmp_path / "mirror.properties").write_text(recipe.replace("n1:8101,n2:8101,n3:8101", ours))
        words = java.command("org.apache.kafka.connect.mirror.MirrorMaker", "mirror.properties")
        with java.running(words, tmp_path / "mirror.log"), billing_at(ours) as new_group:
            wait_for(log, "orders@1", 500, PATIENCE_S)
            for first in range(500, 1000, 50):
                send_orders(producer, range(first, first + 50))
                if first == 700:
                    cute_cluster.kill_leader()
            wait_for(log, "orders@1", 1000, PATIENCE_S)
            _, end = old_group.get_watermark_offsets(TopicPartition("orders", 1), DEADLINE_S)
            order_990 = TopicPartition("orders", 1, end - 11)  # the last offset is a commit marker
            old_group.commit(offsets=[order_990], asynchronous=False)
            until_blocking(lambda: committed_by(new_group) >= 890, PATIENCE_S)
            assert committed_by(new_group) <= 990
            new_group.assign([TopicPartition("orders", 1, 0)])
            copies = new_group.consume(log.stream("orders@1").high_watermark, DEADLINE_S)
    assert log.stream("orders").config["cleanup.policy"] == "compact"
    assert [(int(each.key()), each.headers(), each.timestamp()[1]) for each in copies] == [
        (number, [("till", b"7")], 1 + number) for number in range(1000)
    ]
