"""A program on a topic, run with the previous release's client or this one: `topics.py URL`.

Most steps take a new client, because one of 0.17.0 sends other requests until its first response.
"""

from __future__ import annotations

import sys

from cute_logger import Client, PartitionRequired, Record, TxAppend, TxCommit

NAMES = ["t@0", "t@1", "t@2"]


def refuses(url: str, method: str, *arguments: object) -> bool:
    with Client(url) as log:
        try:
            getattr(log, method)(*arguments)
        except PartitionRequired:
            return True
    return False


def write(url: str) -> None:
    with Client(url) as log:
        assert [*log.create_stream("t", partitions=3).partitions] == NAMES
        key = next(key for key in "abcdefgh" if log.partition("t", key) == "t@2")
    with Client(url) as log:
        assert log.produce("t@0", "first", key=key).stream == "t@0"
    with Client(url) as log:
        assert log.produce("t", "routed", key=key).stream == "t@2"
    with Client(url) as log:
        appends = [TxAppend(name, Record("both", key)) for name in ("t", "t@0")]
        done = log.transact(appends, [TxCommit("g", "t@0", 1)])
        assert [each.stream for each in done.appends] == ["t@2", "t@0"]
    with Client(url) as log, log.producer("t@0") as producer:
        producer.send("produced", key=key)


def read(url: str) -> None:
    with Client(url) as log:
        assert [each.value for each in log.read("t@0", 0)] == [b"first", b"both", b"produced"]
    with Client(url) as log:
        assert sorted(each.stream for each in log.read("t")) == ["t@0"] * 3 + ["t@2"] * 2
    with Client(url) as log:
        assert next(log.tail("t@0", 1)).value == b"both"
    with Client(url) as log:
        assert log.committed_offset("g", "t@0") == 1
        assert [each.stream for each in log.group("g").streams] == ["t@0"]
    assert refuses(url, "read", "t", 1)
    assert refuses(url, "commit_offset", "g", "t", 0)
    with Client(url) as log, log.consume("t", group="all", until_empty=True) as records:
        assert len([*records]) == 5


if __name__ == "__main__":
    write(sys.argv[1])
    read(sys.argv[1])
