"""Kafka clients survive leader kills; `make load NAME=kafka-clients` is the long version."""

from __future__ import annotations

from benchmarks.kafka.clients import MUST_BE_0, available, survive
from cute_logger.testing import CuteCluster


def test_kafka_clients_lose_and_duplicate_nothing_on_failover(cute_cluster: CuteCluster) -> None:
    works = survive(cute_cluster, available(), kills=1, every_s=0)
    log = cute_cluster.client()
    for name, work in works.items():
        found = work.judge(log)
        assert found["numbers"] > 0
        assert [found[figure] for figure in MUST_BE_0] == [0, 0], (name, found, work.troubles)
    for name in ("kafka-python", "confluent-kafka-848"):
        assert works[name].joined.numbers.total() == 1, f"{name} joined again"
