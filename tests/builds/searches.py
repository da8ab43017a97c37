"""Searches a topic with the client of either build: `searches.py URL`. Prints each order."""

import sys

from cute_logger import Client, Record

HOMES = [2, 0, 1, 1, 0, 2, 0, 1]
"""The partition of each record, in the order of the commits. Their timestamps descend."""

with Client(sys.argv[1]) as log:
    log.create_stream("found", partitions=3)
    log.create_index("found", "key", "key")
    for number, home in enumerate(HOMES):
        log.produce(f"found@{home}", [Record(str(number), "k", timestamp=2 * 10**12 - number)])
    for records in (
        list(log.search("found", "key", eq="k", limit=2)),
        list(log.search("found", "key", prefix="k", limit=2)),
        log.query("found", {"key": "k"}).records,
    ):
        for record in records:
            number = int(record.value)
            assert record.stream == f"found@{HOMES[number]}", record
            assert record.offset == HOMES[:number].count(HOMES[number]), record
        sys.stdout.write(b"".join(record.value for record in records).decode() + "\n")
