"""The recipe of `docs/change-feed.md` keeps the tables equal while its processes are killed."""

from __future__ import annotations

import re
import shutil
import sqlite3
import sys
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from random import Random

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


@pytest.mark.beyond_sample
@pytest.mark.skipif(
    not (java.is_installed() and programs()), reason="needs Java 17, Maven and PostgreSQL"
)
def test_tables_end_equal(cute_cluster: CuteCluster, tmp_path: Path) -> None:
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
    standalone = java.command(
        "org.apache.kafka.connect.cli.ConnectStandalone", "worker.properties", "shop.properties"
    )
    connect = partial(java.running, standalone, tmp_path / "connect.log")
    consume = partial(java.running, [sys.executable, "-c", consumer], tmp_path / "consumer.log")
    log, random = cute_cluster.client(), Random(SEED)

    def change_rows() -> None:
        for _ in range(50):
            source.execute(random.choice(CHANGES), [random.randrange(60)])

    def are_equal() -> bool:
        time.sleep(1)  # reading both tables is costly
        query = "SELECT id, name, CAST(price AS text) FROM products ORDER BY id"
        with (
            closing(sqlite3.connect(tmp_path / "copy.db")) as copy,
            suppress(sqlite3.OperationalError),
        ):
            return copy.execute(query).fetchall() == source.execute(query).fetchall()
        return False

    options = ["-h", "127.0.0.1", "-c", "wal_level=logical"]
    with (
        postgres(programs(), port=port, options=options),
        psycopg.connect(host="127.0.0.1", port=port, user="postgres", autocommit=True) as source,
    ):
        source.execute(sql)
        source.execute(FILL, [ROWS])
        with connect():
            until_blocking(
                lambda: any(each.name == STREAM and each.high_watermark for each in log.streams())
            )
        assert log.stream(STREAM).high_watermark < ROWS, "the snapshot was not interrupted"
        source.execute("DELETE FROM products WHERE id = 1 OR id > 2000")
        with connect(), consume():
            until_blocking(are_equal)
            change_rows()
            killed = cute_cluster.kill_leader()
            change_rows()
            until_blocking(are_equal)
            cute_cluster.restart(killed)
            change_rows()
        change_rows()
        with connect(), consume():
            until_blocking(are_equal)
            source.execute("TRUNCATE products")
            source.execute(FILL, [50])
            cute_cluster.kill_leader()
            change_rows()
            until_blocking(are_equal)
