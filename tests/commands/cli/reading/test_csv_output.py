"""`--csv`: a table that loses no field, for a spreadsheet or unchanged."""

from __future__ import annotations

import codecs
import csv
import io
import json
import subprocess
import tempfile
import tracemalloc
from pathlib import Path
from xml.etree import ElementTree

import duckdb
import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.commands.formats import csv_table
from cute_logger.commands.formats.csv_cells import FOR_SPREADSHEETS, UNCHANGED
from cute_logger.commands.formats.csv_table import CsvTable
from support.command import Finished
from support.skips import needs_programs

pytestmark = pytest.mark.slow

NOON = 1_769_860_800_123
TIME = "2026-01-31T12:00:00.123Z"

GUARDED_TEXTS = [
    "=1\n",  # in the first row, it can make Gnumeric take the apostrophe for the separator
    *("=1+1", "+351 912 345 678", "-a", "-2+3", "@SUM(A1)", " =1", "\t=1", "\n=1", "＝1", "+5"),
    *("'quoted", "#N/A", "#DIV/0!", "007", "01.50", "12e345", "1E5", "1234567890123456"),
    *("4111 1111 1111 1111", "1,234,567,890,123,456", "0.12345678901234567"),
    *("1.2.3", "3/4", "1-2", "3/4 ", "3/4 12:00", "1/2/2026", "2026-01", "12/2026", "3:1", "1 1/2"),
    *("1/2/2026 3:04 PM", "3/4 10:00am"),
    *("Sep-2", "1 March", "SEPT2", "Oct 2026", "May-26", "1-Mar-26"),
    *("1,5", "1,234", "$1,234.50", "1.234.567", "(5)", "5-", "$007", "００７", "1e5%", "(1e5)"),
    *("−1234567890123456789", "1234567890123456789:00"),
]
PLAIN_TEXTS = [
    *("ends a line\n", "Zoë 🍐", 'a "fig",\nor two; =1', "a=b", "#1", "e5", "1.2.3.4", "May"),
    *("Marc 2", "10.0.0.1", "100-200", "555-1234", "2 apples", "1, 2"),
]
KEPT_NUMBERS = ["-5", "0", "12.50", "-0.001", "123456789012345", "0.000000000000000012"]
COMPUTED_NUMBERS = [
    *("0.30000000000000004", "-59.970000000000006", "1234567890123456.8", "1e-07"),
    *("1.2345678901234567e-300", "-1.2345678901234567e+25", "3.3000000000000003E300"),
]
KEPT_JSON_NUMBERS = [
    *KEPT_NUMBERS,
    *COMPUTED_NUMBERS,
    *("1e5", "-1.5E-7", "1.500000000000000000", "1e307"),
]
GUARDED_JSON_NUMBERS = [
    *("1234567890123456", "-9007199254740993", "1000000000000000000", "9007199254740993.0"),
    *("1e400", "1e-400", "0.001e-306", "1.2345678901234567e400"),
]


def rows_of(done: Finished) -> list[dict[str, str]]:
    assert done.code == 0, done.stderr
    header, *rows = csv.reader(io.StringIO(done.stdout.decode("utf-8-sig"), newline=""))
    assert len({title.casefold() for title in header}) == len(header)
    return [dict(zip(header, row, strict=True)) for row in rows]


def filled(done: Finished) -> list[dict[str, str]]:
    """Return each row's cells that are not empty, without its offset and time."""
    return [
        {title: cell for title, cell in row.items() if cell and title not in ("offset", "time")}
        for row in rows_of(done)
    ]


async def write(client: AsyncClient, *records: Record | str | bytes, name: str = "s") -> None:
    await client.produce(name, list(records), create=True)


@pytest.mark.parametrize("text", GUARDED_TEXTS)
def test_text_that_a_spreadsheet_would_alter_is_guarded(text: str) -> None:
    assert FOR_SPREADSHEETS.text(text) == f'"\'{text}"'


@pytest.mark.parametrize("text", [*PLAIN_TEXTS, "2026-01-31", TIME, "12:30", "5%", "$0.50"])
def test_other_text_is_unchanged(text: str) -> None:
    assert FOR_SPREADSHEETS.text(text) == UNCHANGED.text(text)


def test_only_long_ids_and_numbers_out_of_range_become_text() -> None:
    assert [*map(FOR_SPREADSHEETS.text, KEPT_NUMBERS)] == KEPT_NUMBERS
    assert [*map(FOR_SPREADSHEETS.number, KEPT_JSON_NUMBERS)] == KEPT_JSON_NUMBERS
    for number in [*GUARDED_JSON_NUMBERS, "1e" + "9" * 5000]:
        assert FOR_SPREADSHEETS.number(number) == f'"\'{number}"'


def test_value_that_is_a_computed_number_stays_a_number() -> None:
    ids = ["12e345", "9007199254740993", "-9007199254740993", "007"]
    with CsvTable((), is_raw=False, has_streams=False) as table:
        table.add(Record(each.encode(), timestamp=NOON) for each in COMPUTED_NUMBERS + ids)
        _, *lines = b"".join(table.pieces()).decode().splitlines()
    cells = [line.rpartition(",")[2] for line in lines]
    assert cells == [*COMPUTED_NUMBERS, *(f'"\'{each}"' for each in ids)]


@pytest.mark.real
@pytest.mark.parametrize("command", ["export", "read"])
async def test_field_of_the_last_record_gets_a_column(client, shell, command: str) -> None:
    values = '{"a": -5, "b": "x"}', '{"b": "", "a": null}', '{"c": [1, {"d": 2}], "e": true}'
    await write(client, *(Record(value, "k", timestamp=NOON) for value in values))
    assert (await shell(f"{command} s --csv --raw")).stdout.decode().splitlines() == [
        '"offset","time","key","a","b","c","e"',
        f'0,"{TIME}","k",-5,"x",,',
        f'1,"{TIME}","k",,"",,',
        f'2,"{TIME}","k",,,"[1, {{""d"": 2}}]",true',
    ]
    assert (await shell(f"{command} s --csv")).stdout.startswith(codecs.BOM_UTF8 + b'"offset"')


@pytest.mark.real
async def test_values_without_fields_have_columns_of_their_own(client, shell) -> None:
    texts = ["text", "[1]", "7", "{}", '{"a": 1', '{"a": 1, "a": "b:c"}', '{"a": "\\ud800"}']
    texts.append('{"a":' * 20_000 + "1" + "}" * 19_999)
    await write(client, *texts, b"\xff", b"a\0", Record(None, "k"), Record('{"a:": ":"}', b"\xfb"))
    assert filled(await shell("export s --csv --raw")) == [
        *({"value": text} for text in texts),
        {"value_b64": "/w=="},
        {"value_b64": "YQA="},
        {"key": "k", "tombstone": "true"},
        {"key_b64": "+w==", "a:": ":"},
    ]
    assert filled(await shell("export s --csv"))[-1]["key_b64"] == "'+w=="


@pytest.mark.real
async def test_headers_and_append_times_have_columns(client, shell) -> None:
    repeated = Record("v", header_list=[("hop", "a"), ("hop", b"\xff")])
    await write(client, Record("v", headers={"shop": "é"}), repeated)
    rows = rows_of(await shell("read s --csv --append-time"))
    assert [json.loads(row["headers"]) for row in rows] == [
        {"shop": "é"},
        [["hop", "a"], ["hop", {"b64": "/w=="}]],
    ]
    assert [row["append_time"] for row in rows] == [row["time"] for row in rows]


@pytest.mark.real
async def test_field_never_takes_the_title_of_another_column(client, shell) -> None:
    names = ["key", "Offset", "value.key", "tombstone", "", " time", "value. time", "value.a"]
    await write(client, Record(json.dumps({name: f"<{name}>" for name in names}), "k"))
    (row,) = filled(await shell("export s --csv"))
    assert row == {"key": "k", "value.a": "<value.a>"} | {
        f"value.{name}": f"<{name}>" for name in names[:-1]
    }


@pytest.mark.real
async def test_named_fields_come_in_their_order(client, shell) -> None:
    await write(client, '{"a": 1, "b,c": 2, "d": 3, "key": 4}', "text", Record(None, "k"))
    done = await shell("""export s --csv --fields '"b,c", a' --fields typo,key,a""")
    assert [*rows_of(done)[0]][3:] == ["b,c", "a", "typo", "value.key", "value", "tombstone"]
    assert filled(done) == [
        {"b,c": "2", "a": "1", "value.key": "4"},
        {"value": "text"},
        {"key": "k", "tombstone": "true"},
    ]
    assert done.stderr == 'cute: no record has the top-level field "typo"\n'


@pytest.mark.real
@pytest.mark.parametrize("command", ["export", "read"])
async def test_rows_of_several_partitions_name_theirs(client, shell, command: str) -> None:
    await client.create_stream("t", partitions=2)
    assert (await shell(f"{command} t --csv --raw")).stdout == b'"stream","offset","time","key"\n'
    for number, name in enumerate(["t@1", "t@0", "s"]):
        await client.produce(name, "v", timestamp=NOON + number, create=name == "s")
    for streams, names in {
        "t": ["t@1", "t@0"],
        "s,t": ["t@1", "t@0", "s"],
        "t@1": [None],
    }.items():
        rows = rows_of(await shell(f"{command} {streams} --csv"))
        assert [row.get("stream") for row in rows] == names


@pytest.mark.real
async def test_filters_and_ranges_select_rows_and_columns(client, shell) -> None:
    await write(client, *(json.dumps({"n": number, f"f{number}": 1}) for number in range(9)))
    for words, numbers in {
        "'n>6'": "78",
        "--from 2 --to 4": "23",
        "--reverse --max 2": "87",
        "-n 1": "8",
        "n=1,7 -A 1": "1278",
        "n=99": "",
    }.items():
        rows = rows_of(await shell(f"read s {words} --csv"))
        assert "".join(row["n"] for row in rows) == numbers
        assert all([*row][4:] == [f"f{number}" for number in numbers] for row in rows)


@pytest.mark.real
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("read s --csv --json", "--csv cannot be used with"),
        ("read s --csv --format line", "--csv cannot be used with"),
        ("read s --fields a", "--fields needs --csv"),
        ("export s --raw", "--raw needs --csv"),
        ("export s --csv --fields a,,b", "expected names"),
        ("export s --csv --fields '\"a'", "expected names"),
    ],
)
async def test_wrong_options_are_refused(shell, words: str, message: str) -> None:
    done = await shell(words)
    assert (done.code, message in done.stderr) == (2, True), done.stderr


@pytest.mark.real
@pytest.mark.parametrize("limit", ["FIELDS_MAX", "NAMES_CHARS_MAX"])
async def test_too_many_fields_are_refused(client, shell, monkeypatch, limit: str) -> None:
    monkeypatch.setattr(csv_table, limit, 2)
    await write(client, '{"a": 1, "b": 2}', '{"c": 3}')
    assert len(rows_of(await shell("read s --csv --max 1"))) == 1
    done = await shell("export s --csv")
    assert (done.code, done.stdout, "--fields" in done.stderr) == (1, b"", True)
    assert filled(await shell("export s --csv --fields c")) == [{}, {"c": "3"}]


@pytest.mark.real
async def test_limits_of_a_spreadsheet_are_reported(client, shell, monkeypatch) -> None:
    monkeypatch.setattr(csv_table, "SHEET_ROWS_MAX", 2)
    await write(client, "x" * 32_767, "x" * 32_768)
    assert (await shell("read s --csv --max 1")).stderr == ""
    assert (await shell("export s --csv --raw")).stderr == ""
    rows, cells = (await shell("export s --csv")).stderr.splitlines()
    assert "has 3 rows" in rows
    assert cells.endswith("rows with a longer one: 1")


@pytest.mark.real
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="this kernel has no /dev/full")
async def test_full_temporary_folder_is_reported(client, shell, monkeypatch) -> None:
    await write(client, "v")
    monkeypatch.setattr(
        "cute_logger.storage.spooled_merge.TemporaryFile",
        lambda: open("/dev/full", "r+b"),  # noqa: SIM115
    )
    done = await shell("export s --csv")
    assert (done.code, done.stdout) == (1, b"")
    assert f"{tempfile.gettempdir()}: No space left on device. Set TMPDIR" in done.stderr


@pytest.mark.real
def test_rows_are_not_kept_in_memory() -> None:
    tracemalloc.start()
    try:
        with CsvTable((), is_raw=True, has_streams=False) as table:
            for offset in range(2000):
                table.add([Record(b"%010000d" % offset, timestamp=NOON, offset=offset)])
            size = sum(map(len, table.pieces()))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < size / 10


async def write_awkward_cells(client: AsyncClient) -> list[str]:
    """Write each text as a key and a field, and then the numbers; return all of them."""
    texts = GUARDED_TEXTS + PLAIN_TEXTS + KEPT_NUMBERS
    numbers = KEPT_JSON_NUMBERS + GUARDED_JSON_NUMBERS
    await write(
        client,
        *(Record(json.dumps({"=é": text}), text, timestamp=NOON) for text in texts),
        *(Record(f'{{"=é": {number}}}', timestamp=NOON) for number in numbers),
    )
    return texts + numbers


def in_gnumeric(done: Finished, folder: Path) -> dict[tuple[int, int], str | float]:
    """Return the cells by row and column."""
    (folder / "s.csv").write_bytes(done.stdout)
    command = ["ssconvert", "--export-type=Gnumeric_XmlIO:sax:0", "s.csv", "s.xml"]
    subprocess.run(command, cwd=folder, env={"LC_ALL": "C.UTF-8"}, check=True)
    read_as = {"60": str, "40": float}  # a formula has no type
    return {
        (int(cell.get("Row")), int(cell.get("Col"))): read_as[cell.get("ValueType")](cell.text)
        for cell in ElementTree.parse(folder / "s.xml").iterfind(".//{*}Cell")
    }


@pytest.mark.real
@needs_programs("ssconvert")
async def test_text_does_not_change_the_numbers_of_its_column(client, shell, tmp_path) -> None:
    """Gnumeric guesses each column's decimal separator."""
    texts = {f"f{number}": text for number, text in enumerate(GUARDED_TEXTS + PLAIN_TEXTS)}
    await write(client, json.dumps(dict.fromkeys(texts, 1.234)), json.dumps(texts))
    sheet = in_gnumeric(await shell("export s --csv"), tmp_path)
    columns = [(sheet[1, 3 + at], sheet[2, 3 + at]) for at in range(len(texts))]
    assert columns == [(1.234, text) for text in texts.values()]


@pytest.mark.real
@needs_programs("ssconvert")
async def test_field_name_cannot_choose_the_separator(client, shell, tmp_path: Path) -> None:
    await write(client, json.dumps({'a\n";=1+1;': "b;=1+1;", "c\r": 1}))
    sheet = in_gnumeric(await shell("export s --csv"), tmp_path)
    assert [sheet[0, 3], sheet[1, 3], sheet[0, 4]] == ['a\\u000a";=1+1;', "b;=1+1;", "c\\u000d"]


@pytest.mark.real
@needs_programs("ssconvert")
async def test_gnumeric_shows_each_cell_as_it_was_written(client, shell, tmp_path: Path) -> None:
    written = await write_awkward_cells(client)
    await write(client, '{"=é": "\\u001b[0m\\u0000"}')
    sheet = in_gnumeric(await shell("export s --csv"), tmp_path)
    numbers = len(PLAIN_TEXTS + GUARDED_TEXTS), len(written) - len(GUARDED_JSON_NUMBERS)
    expected = [float(each) if at in range(*numbers) else each for at, each in enumerate(written)]
    column = [sheet[row, 3] for row in range(len(written) + 2)]
    assert column == ["=é", *expected, "\\u001b[0m\\u0000"]
    key_count = numbers[0] + len(KEPT_NUMBERS)
    assert [sheet[row + 1, 2] for row in range(key_count)] == expected[:key_count]
    assert [sheet[row + 1, 0] for row in range(len(written))] == [*range(len(written))]


@pytest.mark.real
async def test_duckdb_reads_raw_values_unchanged(client, shell, tmp_path: Path) -> None:
    written = await write_awkward_cells(client)
    (tmp_path / "s.csv").write_bytes((await shell("export s --csv --raw")).stdout)
    with duckdb.connect() as database:
        query = 'SELECT "offset", epoch_ms(time), "=é" FROM read_csv(?)'
        rows = database.execute(query, [str(tmp_path / "s.csv")]).fetchall()
    assert rows == [(offset, NOON, text) for offset, text in enumerate(written)]
