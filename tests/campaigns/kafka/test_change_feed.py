"""The recipe of `docs/change-feed.md` keeps the tables equal through kills and upkeep."""

from __future__ import annotations

import json
import re
import shutil
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from urllib.request import urlopen

import psycopg
import pytest

from campaigns.kafka import java
from campaigns.kafka.brokers import servers_of
from cute_logger.testing import CuteCluster
from support.ports import free_ports
from support.postgres import postgres, programs
from support.seeds import SEED
from support.waiting import until_blocking

PAGE = Path(__file__).parents[3] / "docs/change-feed.md"
STREAM = "shop.public.products"
HEARTBEAT_STREAMS = {"shop.heartbeat.shop", "shop.message"}
ROWS = 20_000
"""Enough for a snapshot that can be interrupted."""
FILL = "INSERT INTO products SELECT n, 'é' || n, n / 8.0 FROM generate_series(1, %s::integer) n"
CHANGES = (
    "INSERT INTO products VALUES (%s, NULL, NULL) ON CONFLICT (id) DO UPDATE SET price = NULL",
    "UPDATE products SET price = price + 0.01 WHERE id <= %s",
    "UPDATE products SET id = (SELECT max(id) + 1 FROM products) WHERE id = %s",
    "UPDATE products SET name = (SELECT string_agg(md5(n::text), '')"  # stored out of line
    " FROM generate_series(1, 300) n) WHERE id = %s",
    "DELETE FROM products WHERE id = %s",
)
pytestmark = [
    pytest.mark.beyond_sample,
    pytest.mark.skipif(
        not (java.is_installed() and programs()), reason="needs Java 25, Maven and PostgreSQL"
    ),
]


@dataclass
class Feed:
    """The page's database, and its programs with their files in `folder`."""

    folder: Path
    source: psycopg.Connection
    consumer: str
    status_url: str

    def connect(self) -> AbstractContextManager:
        main = "org.apache.kafka.connect.cli.ConnectStandalone"
        command = java.command(main, "worker.properties", "shop.properties")
        return java.running(command, self.folder / "connect.log")

    def consume(self) -> AbstractContextManager:
        return java.running([sys.executable, "-c", self.consumer], self.folder / "consumer.log")

    def are_equal(self) -> bool:
        time.sleep(1)  # reading both tables is costly
        query = "SELECT id, name, CAST(price AS text) FROM products ORDER BY id"
        with (
            closing(sqlite3.connect(self.folder / "copy.db")) as copy,
            suppress(sqlite3.OperationalError),
        ):
            return copy.execute(query).fetchall() == self.source.execute(query).fetchall()
        return False

    def states(self) -> tuple[str, str]:
        """Return the states of the connector and of its task."""
        time.sleep(0.5)
        with urlopen(self.status_url) as response:
            status = json.load(response)
        return status["connector"]["state"], status["tasks"][0]["state"]

    def wait_for_slot(self) -> None:
        """Wait until Debezium has confirmed all that is in the write-ahead log now."""
        (end,) = self.source.execute("SELECT pg_current_wal_lsn()").fetchone()
        query = "SELECT FROM pg_replication_slots WHERE confirmed_flush_lsn >= %s"
        until_blocking(lambda: time.sleep(0.5) or self.source.execute(query, [end]).rowcount)


@pytest.fixture
def feed(cute_cluster: CuteCluster, tmp_path: Path) -> Iterator[Feed]:
    port, rest_port = free_ports(2)
    addresses = {
        "localhost:8101,localhost:8102,localhost:8103": servers_of(cute_cluster.urls),
        "5432": port,
        "8083": rest_port,
    }
    page = re.sub("|".join(addresses), lambda found: str(addresses[found[0]]), PAGE.read_text())
    sql, worker, connector, consumer = re.findall(r"(?ms)^```\w+\n(.*?)^```$", page)
    (tmp_path / "worker.properties").write_text(worker)
    (tmp_path / "shop.properties").write_text(connector)
    shutil.copytree(java.jars("debezium"), tmp_path / "plugins/debezium")
    options = ["-h", "127.0.0.1", "-c", "wal_level=logical"]
    with (
        postgres(programs(), port=port, options=options),
        psycopg.connect(host="127.0.0.1", port=port, user="postgres", autocommit=True) as source,
    ):
        source.execute(sql)
        (status_url,) = re.findall(r"http://\S+/status", page)
        yield Feed(tmp_path, source, consumer, status_url)


def test_tables_end_equal(cute_cluster: CuteCluster, feed: Feed) -> None:
    log, source, random = cute_cluster.client(), feed.source, Random(SEED)

    def change_rows() -> None:
        for _ in range(50):
            source.execute(random.choice(CHANGES), [random.randrange(60)])

    source.execute(FILL, [ROWS])
    with feed.connect():
        until_blocking(
            lambda: any(each.name == STREAM and each.high_watermark for each in log.streams())
        )
    assert log.stream(STREAM).high_watermark < ROWS, "the snapshot was not interrupted"
    source.execute("DELETE FROM products WHERE id = 1 OR id > 2000")
    with feed.connect(), feed.consume():
        until_blocking(feed.are_equal)
        change_rows()
        killed = cute_cluster.kill_leader()
        change_rows()
        until_blocking(feed.are_equal)
        cute_cluster.restart(killed)
        change_rows()
    change_rows()
    with feed.connect(), feed.consume():
        until_blocking(feed.are_equal)
        source.execute("TRUNCATE products")
        source.execute(FILL, [50])
        cute_cluster.kill_leader()
        change_rows()
        until_blocking(feed.are_equal)


def test_slot_advances_while_the_table_is_quiet(cute_cluster: CuteCluster, feed: Feed) -> None:
    log, source = cute_cluster.client(), feed.source
    source.execute(FILL, [2])
    source.execute("CREATE DATABASE other")
    with feed.connect(), feed.consume() as consumer:
        until_blocking(feed.are_equal)
        source.execute("CREATE TABLE visits AS SELECT generate_series(1, 10000)")
        feed.wait_for_slot()
        with psycopg.connect(source.info.dsn, dbname="other") as other:
            other.execute("CREATE TABLE visits AS SELECT generate_series(1, 10000)")
        feed.wait_for_slot()
        assert log.stream(STREAM).high_watermark == 2
        source.execute("UPDATE products SET name = 'after heartbeats'")
        until_blocking(feed.are_equal)
        assert (feed.states(), consumer.poll()) == (("RUNNING", "RUNNING"), None)
    limits = {each.name: each.config.get("retention.ms") for each in log.streams()}
    assert limits.pop(STREAM) in (None, -1)
    assert limits == dict.fromkeys(HEARTBEAT_STREAMS, 86_400_000)


def test_upkeep_after_a_large_row_and_a_changed_type(cute_cluster: CuteCluster, feed: Feed) -> None:
    log, source = cute_cluster.client(), feed.source
    source.execute(FILL, [3])
    with feed.consume():
        with feed.connect():
            until_blocking(feed.are_equal)
            source.execute("INSERT INTO products VALUES (4, repeat('x', 2000000), 1)")
            source.execute("INSERT INTO products VALUES (5, 'after the large row', 1)")
            until_blocking(lambda: feed.states() == ("RUNNING", "FAILED"))
        log.alter_stream(STREAM, {"max.message.bytes": "4MiB"})
        with (feed.folder / "worker.properties").open("a") as worker:
            worker.write("producer.max.request.size = 4194304\n")
        with feed.connect():
            until_blocking(feed.are_equal)
            source.execute("ALTER TABLE products ALTER COLUMN price TYPE numeric(9, 2)")
            feed.wait_for_slot()
            assert not feed.are_equal()
        (feed.folder / "connect.offsets").unlink()
        with feed.connect():
            until_blocking(feed.are_equal)
