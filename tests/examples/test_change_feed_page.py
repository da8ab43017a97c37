"""The consumer of `docs/change-feed.md`. The Kafka campaign runs the whole page with Debezium."""

from __future__ import annotations

import re
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

from cute_logger.testing import CuteCluster
from support.waiting import until_blocking

PAGE = Path(__file__).parents[2] / "docs/change-feed.md"
STREAM = "shop.public.products"


def test_consumer_copies_a_stream_with_settings(cute_cluster: CuteCluster, tmp_path: Path) -> None:
    (program,) = re.findall(r"(?ms)^```python\n(.*?)^```$", PAGE.read_text())
    program = re.sub(r"localhost:8101[\w:,]*", ",".join(cute_cluster.urls), program)
    log = cute_cluster.client()
    log.create_stream(STREAM, {"max.message.bytes": "4MiB"})
    row = {"id": 1, "name": "pear", "price": "1.5"}
    log.produce(STREAM, json={"after": row, "source": {"snapshot": "false"}, "op": "c"})

    def is_copied() -> bool:
        assert consumer.poll() is None
        with closing(sqlite3.connect(tmp_path / "copy.db")) as copy, suppress(sqlite3.Error):
            return copy.execute("SELECT * FROM products").fetchall() == [(*row.values(),)]
        return False

    with subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path) as consumer:
        try:
            until_blocking(is_copied)
        finally:
            consumer.kill()
