"""Kafka Streams, Spring Kafka and Kafka's tools work through a killed leader."""

from __future__ import annotations

import re
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest

from campaigns.kafka import java
from campaigns.kafka.brokers import servers_of
from cute_logger import Client, Record, UnknownStream
from cute_logger.testing import CuteCluster
from support.waiting import DEADLINE_S, until_blocking

pytestmark = [
    pytest.mark.beyond_sample,
    pytest.mark.skipif(not java.is_installed(), reason="needs Java 17 and Maven"),
]
FOLDER = Path(__file__).parent
WORDS = [b"%d" % (number % 10) for number in range(100)]


def wait_for(log: Client, stream: str, count: int) -> list[Record]:
    """Return the records of a stream once it has `count` of them."""

    def has_enough() -> bool:
        time.sleep(0.2)
        with suppress(UnknownStream):
            return log.stream(stream).high_watermark >= count
        return False

    until_blocking(has_enough)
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
    """The second run starts on the state of a killed one, and the third without any."""
    for stream in "words", "counts":
        cute_cluster.client().create_stream(stream, partitions=2 if stream == "words" else 1)
    counts: list[Record] = []
    for state in "kept", "kept", "new":
        words = java.command(FOLDER / "CountWithStreams.java", servers_of(cute_cluster.urls), state)
        with java.running(words, tmp_path / "streams.log"):
            counts = feed_through_failover(cute_cluster, "counts", len(counts))
    for word in set(WORDS):
        assert [int(each.value) for each in counts if each.key == word] == [*range(1, 31)]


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


def test_share_consumer_logs_that_it_is_unsupported(
    cute_cluster: CuteCluster, tmp_path: Path
) -> None:
    tool, log = "org.apache.kafka.tools.consumer.ConsoleShareConsumer", tmp_path / "share.log"
    words = java.command(tool, "--bootstrap-server", servers_of(cute_cluster.urls), "--topic", "t")
    with java.running(words, log):
        until_blocking(lambda: "does not support the share group protocol" in log.read_text())
