"""`cute produce --key-field --time-field` imports past records with their key and time."""

from __future__ import annotations

import json

import click
import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.commands.cli.transfer.fields import FieldExtractor
from support.command import cute, cute_here

pytestmark = pytest.mark.slow

NOON = 1_769_860_800_000
FIELDS = ("--key-field", "id", "--time-field", "at")


@pytest.mark.parametrize(
    ("line", "key", "note"),
    [
        (b'{"id": "c\\u00fc", "at": "2026-01-31T12:00:00Z"}', "cü".encode(), ""),
        (b'{"id": 12345678901234567891, "at": %d}' % NOON, b"12345678901234567891", ""),
        (b'{"id": "7", "at": 1769860800}', b"7", "1769860800 is read as seconds"),
        (b'{"id": null, "at": "@1769860800"}', None, "id is empty in line 1"),
    ],
)
def test_fields_become_key_and_time(
    line: bytes, key: bytes | None, note: str, capsys: pytest.CaptureFixture[str]
) -> None:
    fields = FieldExtractor("id", "at", is_rows=False)
    for number in (1, 2):
        assert fields.record_of(line, number) == Record(line, key, timestamp=NOON)
    told = capsys.readouterr().err
    assert (note in told, told.count("\n")) == (True, bool(note))


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"id;at", "line 3 is not a JSON object; use --rows"),
        (b"[1]", "is not a JSON object"),
        (b'{"ID": 1}', "unknown field 'id': the nearest known one is 'ID'"),
        (b'{"id": 1}', "unknown field 'at'"),
        (b'{"id": 1, "at": null}', "is not a valid time"),
        (b'{"id": 1, "at": "01/02/2026"}', "is not a valid time"),
        (b'{"id": 1, "at": 20260131}', "early 1970"),
        (b'{"id": "\xff", "at": "now"}', "line 3"),
    ],
)
def test_line_without_the_key_or_time_field_is_refused(line: bytes, reason: str) -> None:
    with pytest.raises(click.ClickException, match=reason):
        FieldExtractor("id", "at", is_rows=False).record_of(line, 3)


@pytest.mark.parametrize("columns", ['"ID": "c7"', '"id ": "c7"', '"Id": "x", "id": "c7"'])
def test_only_column_that_differs_in_case_or_spaces_is_taken(columns: str) -> None:
    row = f'{{{columns}, " At": {NOON}}}'.encode()
    record = FieldExtractor("id", "at", is_rows=True).record_of(row, 1)
    assert record == Record(row, b"c7", timestamp=NOON)


def test_two_columns_that_differ_only_in_case_are_refused() -> None:
    with pytest.raises(click.ClickException, match="unknown field 'id'"):
        FieldExtractor("id", None, is_rows=True).record_of(b'{"ID": 1, "Id": 2}', 1)


async def test_import_hint_suggests_key_and_time_fields(url: str) -> None:
    saved = b"id;at\r\nc7;2026-01-31 13:00\r\n;\r\n"
    async with AsyncClient(url) as log:
        await log.create_stream("s")
        refused = await cute_here("import", "s", "--server", url, stdin=saved)
        assert "--key-field NAME --time-field NAME" in refused.stderr
        command = ("produce", "s", *FIELDS, "--server", url)
        late = saved + b"c8;2026-01-31T12:00Z\r\n" * 20_000 + b"c9;soon\r\n"
        refused = await cute_here(*command, "--rows", stdin=late)
        assert "row 20002: 'soon' is not a valid time" in refused.stderr
        assert refused.code == 1
        done = await cute(*command, "--rows", stdin=saved, TZ="CET-1")
        assert "2026-01-31 13:00 is 2026-01-31 13:00:00+01:00" in done.stderr
        line = b'{"id": 8, "at": %d}' % NOON
        assert (await cute_here(*command, stdin=line + b"\n\n")).stderr == ""
        found = [(each.key, each.timestamp) for each in await log.read("s")]
        assert found == [(b"c7", NOON), (b"8", NOON)]
        cut = await cute_here(*command, "--json", stdin=(line + b"\n") * 10_000 + b"soon\n")
        assert (cut.code, "line 10001 is not a JSON object" in cut.stderr) == (1, True)
        told = json.loads(cut.stdout)
        appended = (await log.stream("s")).high_watermark - 2
        assert told["count"] <= appended <= told["count"] + told.get("unknown", 0)
