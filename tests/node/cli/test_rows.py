"""CSV rows and JSON values are converted to JSON lines, either all or none."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

from cute_logger.node.cli.transfer.rows import open_rows

ROWS = 30_000
"""More rows than are read at a time."""


def rows_in(folder: Path, saved: bytes) -> list[str]:
    (folder / "saved").write_bytes(saved)
    with (folder / "saved").open("rb") as file, open_rows(file.fileno()) as rows:
        return open(rows, closefd=False).read().split("\n")[:-1]


@pytest.mark.parametrize(
    ("saved", "rows"),
    [
        ("[12345678901234567891, 1.10, [1]]", ["12345678901234567891", "1.10", "[1]"]),
        ('{\n  "a": 1,\n  "b": "[\u2028"\n}\n[]\n7', ['{"a": 1,"b": "[\u2028"}', "7"]),
        ("a,,\r\n1,2,\r\n", ['{"a": "1", "column 2": "2", "column 3": ""}']),
        ('"a, b";c\n"1\n""2""";\n\n', ['{"a, b": "1\\n\\"2\\"", "c": ""}']),
        ("sep=;\r\na;b\r\n1;2,5\r\n", ['{"a": "1", "b": "2,5"}']),
        ("a;b\r\n1;\r\n;\r\n;\r\n", ['{"a": "1", "b": ""}']),
        ("", []),
    ],
)
def test_rows_become_json_lines(tmp_path: Path, saved: str, rows: list[str]) -> None:
    assert rows_in(tmp_path, saved.encode()) == rows


def test_late_non_utf8_byte_loses_no_row(tmp_path: Path) -> None:
    saved = b"id;name\n" + b"1;two apples\n" * ROWS + "2;Müller\n".encode("cp1252")
    rows = rows_in(tmp_path, saved)
    assert (len(rows), rows[-1]) == (ROWS + 1, '{"id": "2", "name": "Müller"}')


def test_json_values_are_parsed_incrementally(tmp_path: Path) -> None:
    values = [str(number) for number in range(10**17, 10**17 + ROWS)]
    assert rows_in(tmp_path, f"[{', '.join(values)}]".encode()) == values


@pytest.mark.parametrize(
    ("saved", "reason"),
    [
        (b"Kunde;Name;Name\n1;a;b\n", "duplicate column name 'Name'"),
        (b"a,b\n1,2,3\n", "line 2 has 3 fields"),
        (b'a,b\n1,"2\n', "is not valid CSV"),
        (b'[{"a": 1},', "unclosed array"),
        (b'[{"a": 1}, {"a"', "value 2 is invalid JSON"),
        (b"a,b\n1,\x81\n", "neither UTF-8 nor windows-1252"),
    ],
)
def test_invalid_input_fails_before_the_first_row_is_output(
    tmp_path: Path, saved: bytes, reason: str
) -> None:
    with pytest.raises(click.ClickException, match=reason):
        rows_in(tmp_path, saved)
