"""Keep each customer's total in `shop.db`. Further copies wait as standbys.

The database stores its offset with the totals, so each order counts once. To rebuild it, stop this
program and delete the file. An offset belongs to one partition, so the program refuses a topic.
"""

import sqlite3
from contextlib import closing, suppress
from itertools import chain

from cute_logger import Client, LeaseLost, Record

SCHEMA = """
    CREATE TABLE IF NOT EXISTS totals (customer TEXT PRIMARY KEY, cents INTEGER);
    CREATE TABLE IF NOT EXISTS progress (stream TEXT PRIMARY KEY, stream_id TEXT, next INTEGER);
"""


def check_stream(db: sqlite3.Connection, stream_id: str | None) -> None:
    """Exit if the stream was recreated or restored: the stored offset does not apply to it."""
    with db:
        db.execute("INSERT OR IGNORE INTO progress VALUES ('orders', ?, 0)", [stream_id])
    if db.execute("SELECT stream_id FROM progress").fetchone() != (stream_id,):
        raise SystemExit("the stream of orders was replaced: delete shop.db to rebuild it")


def next_offset(db: sqlite3.Connection) -> int:
    return int(db.execute("SELECT next FROM progress").fetchone()[0])


def add_order(db: sqlite3.Connection, record: Record) -> None:
    db.execute(
        "INSERT INTO totals VALUES (:customer, :cents)"
        " ON CONFLICT (customer) DO UPDATE SET cents = cents + :cents",
        record.json(),
    )
    db.execute("UPDATE progress SET next = ? + 1", [record.offset])


def project(log: Client, db: sqlite3.Connection) -> None:
    """Wait for the group's lease, and add orders until it is lost."""
    with log.consume("orders", group="totals") as orders:
        check_stream(db, log.create_stream("orders", exist_ok=True).id)
        # A new or restored database is behind the group.
        start = next_offset(db)
        committed = log.committed_offset("totals", "orders") or 0
        missed = log.read_iter("orders", start, committed) if start < committed else []
        for record in chain(missed, orders):
            if record.stream not in (None, "orders"):
                raise SystemExit("the stream of orders got partitions: expected one")
            assert record.offset is not None
            with db:
                db.execute("BEGIN IMMEDIATE")
                # Read the offset each time: a standby may have taken over while this copy hung.
                expected = next_offset(db)
                if record.offset > expected:
                    raise SystemExit(f"expected offset {expected}, got {record.offset}: restart")
                if record.offset == expected:
                    add_order(db, record)


def main() -> None:
    with Client() as log, closing(sqlite3.connect("shop.db", timeout=60)) as db:
        db.executescript(SCHEMA)
        log.create_stream("orders", exist_ok=True)
        while True:
            with suppress(LeaseLost):
                project(log, db)


if __name__ == "__main__":
    main()
