"""`cute import` notices input that reorders the records of a key."""

from __future__ import annotations

import json

import pytest

from cute_logger import Record
from cute_logger.commands.cli.transfer import key_order
from cute_logger.commands.cli.transfer.exported_lines import parse_record

Line = tuple[str | None, str | None, int | None, int | None]
"""Key, partition, Raft index and timestamp."""


def examine(*lines: Line) -> None:
    check = key_order.KeyOrderCheck(is_by_key=True)
    for line in lines:
        fields = dict(zip(("key", "stream", "index", "timestamp"), line, strict=True))
        line = json.dumps(fields | {"value": "v"}).encode()
        record, _, source = parse_record(line, keeps_index=True)
        check.examine(record, source, "copy")


@pytest.mark.parametrize(
    "lines",
    [
        [("a", "t", None, 2), ("b", "t", None, 3), ("a", "t@1", None, 1)],
        [("a", "t", None, 1), ("a", "t", None, 3), ("a", "t@1", None, 2)],
        [("a", "t", 8, 1), ("a", "t@1", 7, 2)],
    ],
)
def test_older_record_from_another_partition_is_refused(lines: list[Line]) -> None:
    with pytest.raises(key_order.KeysOutOfOrder, match="an older one of 'a'"):
        examine(*lines)


@pytest.mark.parametrize(
    ("first", "second", "warnings"),
    [
        (("a", "t", None, 2), ("b", "t@1", None, 1), 0),
        (("a", "t", None, 2), ("a", "t", None, 1), 0),
        ((None, "t", None, 2), (None, "t@1", None, 1), 0),
        (("a", None, None, 2), ("a", None, None, 1), 0),
        (("a", "t@1", None, 1), ("a", "t", None, 2), 0),
        (("a", "t@1", 7, 1), ("a", "t", 8, 1), 0),
        (("a", "t@1", 7, 1), ("a", "t", 7, 1), 0),
        (("a", "t", 7, 2), ("a", "t@1", 8, 1), 1),
        (("a", "t", None, 1), ("a", "t@1", None, 1), 1),
        (("a", "t", None, None), ("a", "t@1", None, None), 1),
    ],
)
def test_only_a_doubtful_order_earns_a_warning(first, second, warnings: int, capsys) -> None:
    examine(first, second)
    assert capsys.readouterr().err.count("deleted keys can return") == warnings


@pytest.mark.parametrize(("timestamp", "warnings"), [(1, 1), (9, 0)])
def test_keys_beyond_the_limit_share_one_check(timestamp, warnings, monkeypatch, capsys) -> None:
    monkeypatch.setattr(key_order, "KEYS_MAX", 1)
    examine(("a", "t", None, 2), ("b", "t", None, 3), ("c", "t@1", None, timestamp))
    assert capsys.readouterr().err.count("only the first 1 keys") == warnings


def test_descending_offsets_are_refused_beyond_the_limit(monkeypatch) -> None:
    monkeypatch.setattr(key_order, "KEYS_MAX", 1)
    check = key_order.KeyOrderCheck(is_by_key=False)
    check.examine(Record(b"", b"a", offset=9), None, "copy")
    check.examine(Record(b"", b"b", offset=8), None, "copy")
    with pytest.raises(key_order.KeysOutOfOrder, match="beyond the first 1 keys"):
        check.examine(Record(b"", b"c", offset=7), None, "copy")
