"""The manual's examples of CSV and current values, as printed."""

from __future__ import annotations

import csv
from pathlib import Path

from cute_logger.testing import CuteCluster

from .test_guides import commands, programs, python, run


def cells(file: str) -> list[list[str]]:
    """Return the columns from `key` on."""
    return [row[3:] for row in csv.reader(Path(file).read_text("utf-8-sig").splitlines())]


def test_examples_write_the_tables_that_they_describe(
    cute_cluster: CuteCluster, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for command, _ in commands("docs/shell.md#Spreadsheets and current values"):
        printed = run(cute_cluster, ["sh", "-c", command])
        assert "# nothing" not in command or printed == ""
    assert [row[2] for row in cells("changes.csv")] == ["country", "FR", "PT"]
    assert cells("users.csv") == [["key", "name", "balance"], ["c7", "Zoë", "-5"]]
    (program,) = programs("docs/reference/exports.md")
    assert python(cute_cluster, program) == "[('PT', -5)]\n"
