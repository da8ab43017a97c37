"""`cute produce --key-field --time-field` imports past records with their key and time."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import click
import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.commands.cli.transfer.fields import FieldExtractor
from cute_logger.common import moments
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


@pytest.mark.real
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


@pytest.mark.parametrize(("key_field", "time_field"), [("id", "at"), ("id", None), (None, "at")])
def test_checked_rows_get_the_same_records(key_field, time_field, capsys) -> None:
    values = [("cü", NOON), ("", "1/31/2026 1:00 PM"), ("x" * 70_000, "2026-01-31"), (None, NOON)]
    rows = [*enumerate((json.dumps({"id": key, "at": at}).encode() for key, at in values), 1)]
    direct, checked = (FieldExtractor(key_field, time_field, is_rows=True) for _ in range(2))
    expected = [direct.record_of(row, number) for number, row in rows]
    notes = capsys.readouterr().err
    with checked.checking_rows() as check:
        for number, row in rows:
            check(row, number)
        assert [checked.record_of(row, number) for number, row in rows] == expected
    assert capsys.readouterr().err == notes


@pytest.mark.parametrize(
    "at",
    [
        *("2026-01-31T12:00:00Z", "2026-01-31 12:00", "2026-01-31T13:00+01:00", "31.01.2026 12:00"),
        *("1/31/2026 1:00 PM", "31 Jan 2026 12:00", "Sat Jan 31 12:00:00 UTC 2026"),
    ],
)
def test_time_of_a_row_is_parsed_once(at: str, monkeypatch: pytest.MonkeyPatch) -> None:
    parsed = []

    class Counted(datetime):
        @classmethod
        def fromisoformat(cls, text: str) -> datetime:
            parsed.append(text)
            return datetime.fromisoformat(text)

    fields, row = FieldExtractor(None, "at", is_rows=True), json.dumps({"at": at}).encode()
    with fields.checking_rows() as check:
        check(row, 1)  # its notes may cost more
        monkeypatch.setattr(moments, "datetime", Counted)
        check(row, 2)
        assert fields.record_of(row, 1) == fields.record_of(row, 2)
    assert len(parsed) == 1


def days_of(*dates: str, **options: str) -> list[str]:
    fields = FieldExtractor(None, "at", is_rows=True, **options)
    rows = [json.dumps({"at": f"{date} 12:00 UTC"}).encode() for date in dates]
    times = [fields.record_of(row, number).timestamp for number, row in enumerate(rows, 1)]
    return [datetime.fromtimestamp(ms / 1000, UTC).date().isoformat() for ms in times]


@pytest.mark.parametrize(
    ("dates", "note"),
    [
        (["31 Jan 2026", "Feb 1 2026"], ""),
        (["31.01.2026", "01.02.2026"], "day first"),
        (["31/01/2026", "01/02/2026"], "day first"),
        (["01-31-2026", "02-01-2026"], "month first"),
        (["1/31/26", "2/1/26"], "month first"),
    ],
)
def test_first_date_with_one_reading_sets_the_order(dates, note, capsys) -> None:
    assert days_of(*dates) == ["2026-01-31", "2026-02-01"]
    told = capsys.readouterr().err
    assert (note in told, told.count("\n")) == (True, bool(note))


@pytest.mark.parametrize(
    ("dates", "reason"),
    [
        (["01/01/2026", "01/02/2026"], "row 2: .* 2026-02-01 or 2026-01-02: .*--date-order"),
        (["31/01/26"], "2026-01-31 or 2031-01-26"),
        (["31/01/2026", "01/31/2026"], "row 2: expected a date with the day first"),
        (["01.31.2026"], "expected a date with the day first.*--date-order"),
        (["31/04/26", "01/05/26"], "row 1: .*2031-04-26.*--date-order ymd"),
        (["29/02/25"], "--date-order ymd"),
        (["10.15.30"], "--date-order mdy"),
        (["1/31/2026", "01.02.2026"], "row 2: .*--date-order"),
        (["1/31/2026", "01.02.26"], "row 2: .*--date-order"),
        (["31/31/2026"], "is not a valid time"),
    ],
)
def test_date_of_unknown_or_another_order_is_refused(dates: list[str], reason: str) -> None:
    with pytest.raises(click.ClickException, match=reason):
        days_of(*dates)


@pytest.mark.parametrize(
    ("order", "day"), [("dmy", "2003-02-01"), ("mdy", "2003-01-02"), ("ymd", "2001-02-03")]
)
def test_given_order_applies_only_to_dates_that_need_one(order: str, day: str) -> None:
    dates = "01/02/03", "01.02.03", "2026/1/2", "2 Jan 2026"
    assert days_of(*dates, date_order=order) == [day, day, "2026-01-02", "2026-01-02"]


@pytest.mark.parametrize("date", ["26-Jan-15", "26 Jan 15", "26JAN15", "Thu 26/January/15"])
def test_short_year_precedes_a_named_month_only_on_request(date: str) -> None:
    assert days_of(date, date_order="ymd") == ["2026-01-15"]
    assert days_of(date) == days_of(date, date_order="mdy") == ["2015-01-26"]


def test_date_that_is_invalid_with_the_year_first_is_not_read_otherwise() -> None:
    with pytest.raises(click.ClickException, match="expected a date with the year first"):
        days_of("26-Feb-30", date_order="ymd")


def test_orders_that_are_never_inferred_can_be_given() -> None:
    assert days_of("31/04/26", date_order="ymd") == ["2031-04-26"]
    assert days_of("10.15.30", date_order="mdy") == ["2030-10-15"]


@pytest.mark.real
async def test_date_order_lets_a_refused_table_in(url: str) -> None:
    table = b"id,at\nc7,1/2/2026 1:00 PM\nc8,1/31/2026 1:00 PM\n"
    command = "produce", "s", "--create", "--rows", "--server", url
    refused = await cute_here(*command, *FIELDS, stdin=table)
    assert (refused.code, "--date-order" in refused.stderr) == (1, True)
    alone = await cute_here(*command, "--date-order", "mdy", stdin=table)
    assert (alone.code, "--date-order needs --time-field" in alone.stderr) == (2, True)
    done = await cute(*command, *FIELDS, "--date-order", "mdy", stdin=table, TZ="CET-1")
    assert done.code == 0
    async with AsyncClient(url) as log:
        assert [each.timestamp for each in await log.read("s")] == [NOON - 29 * 86_400_000, NOON]
    later = await cute("read", "s", "--from", "Jan 3 2026", "--server", url)
    assert [json.loads(line)["id"] for line in later.stdout.splitlines()] == ["c8"]
