"""CSV rows and JSON values are converted to JSON lines, either all or none."""

from __future__ import annotations

import io
import json
from pathlib import Path

import click
import pytest

from cute_logger.commands.cli.transfer.rows import open_rows
from cute_logger.commands.formats import LINE_BYTES_MAX
from cute_logger.commands.formats.csv_layout import InvalidRows, LayoutOptions
from cute_logger.commands.formats.rows import parse_rows

ROWS = 30_000
"""More rows than are read at a time."""


def rows_in(
    folder: Path, saved: bytes, *, as_records: bool = False, encoding: str | None = None, **layout
) -> list[str]:
    (folder / "saved").write_bytes(saved)
    with (
        (folder / "saved").open("rb") as file,
        open_rows(
            file.fileno(), as_records=as_records, encoding=encoding, layout=LayoutOptions(**layout)
        ) as rows,
    ):
        return open(rows, closefd=False).read().split("\n")[:-1]


@pytest.mark.parametrize(
    ("saved", "rows"),
    [
        ("[12345678901234567891, 1.10, [1]]", ["12345678901234567891", "1.10", "[1]"]),
        ('{\n  "a": 1,\n  "b": "[\u2028"\n}\n[]\n7', ['{"a": 1,"b": "[\u2028"}', "7"]),
        ("a,,\r\n1,2,\r\n", ['{"a": "1", "column 2": "2"}']),
        ("a,b,\n1,,\n2,,x\n", ['{"a": "1", "b": ""}', '{"a": "2", "b": "", "column 3": "x"}']),
        ('"a, b";c\n"1\n""2""";\n\n', ['{"a, b": "1\\n\\"2\\"", "c": ""}']),
        ("sep=;\r\na;b\r\n1;2,5\r\n", ['{"a": "1", "b": "2,5"}']),
        ("a;b\r\n1;\r\n;\r\n;\r\n", ['{"a": "1", "b": ""}']),
        ("", []),
    ],
)
def test_rows_become_json_lines(tmp_path: Path, saved: str, rows: list[str]) -> None:
    assert rows_in(tmp_path, saved.encode()) == rows


def test_late_non_utf8_byte_needs_an_encoding(tmp_path: Path) -> None:
    saved = b"id;name\n" + b"1;two apples\n" * ROWS + "2;Müller\n".encode("cp1252")
    with pytest.raises(click.ClickException, match=r"UTF-8 in '2;M\\xfcller': .* --encoding"):
        rows_in(tmp_path, saved)
    rows = rows_in(tmp_path, saved, encoding="windows-1252")
    assert (len(rows), rows[-1]) == (ROWS + 1, '{"id": "2", "name": "Müller"}')


def test_json_values_are_parsed_incrementally(tmp_path: Path) -> None:
    values = [str(number) for number in range(10**17, 10**17 + ROWS)]
    assert rows_in(tmp_path, f"[{', '.join(values)}]".encode()) == values


@pytest.mark.parametrize(
    ("saved", "reason"),
    [
        (b"a,b\n1,2,3\n", "line 2 has 3 fields"),
        (b'a,b\n1,"2\n', "is not valid CSV"),
        (b'[{"a": 1},', "unclosed array"),
        (b'[{"a": 1}, {"a"', "value 2 is invalid JSON"),
        (b"a,b\n1,\x81\n", "not valid UTF-8"),
        (b'{"a": "\xe9"}', "--encoding"),
        (b"\xef\xbb\xbfa,b\n1,\xe9\n", "it has a byte-order mark"),
        ("a,b\n1,2".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        ("a,b\n1,2".encode("utf-32"), "UTF-32"),
    ],
)
def test_invalid_input_fails_before_the_first_row_is_output(
    tmp_path: Path, saved: bytes, reason: str
) -> None:
    with pytest.raises(click.ClickException, match=reason):
        rows_in(tmp_path, saved)


# ---- separators


@pytest.mark.parametrize(
    ("saved", "first"),
    [
        ("id;total, EUR\nc1;12,50\nc2;7\n", {"id": "c1", "total, EUR": "12,50"}),
        ("id;net, tax, EUR\nc1;12,50\n", {"id": "c1", "net, tax, EUR": "12,50"}),
        ("id;name;total, EUR\n1;a;2,5\n", {"id": "1", "name": "a", "total, EUR": "2,5"}),
        ("id,tags;kind\n1,a;b\n2,c\n", {"id": "1", "tags;kind": "a;b"}),
        ('id,tags;kind\n1,"a;b"\n', {"id": "1", "tags;kind": "a;b"}),
        ('id;size, in\n1;5"\n2;7"\n', {"id": "1", "size, in": '5"'}),
        ("id,a|b|c\n1,x\n", {"id": "1", "a|b|c": "x"}),
        ("id\ttotal, EUR\nc1\t12,50\n", {"id": "c1", "total, EUR": "12,50"}),
        ("name, first\tsum,EUR\nDoe, J\t1,5\n", {"name, first": "Doe, J", "sum,EUR": "1,5"}),
        ("id\tsum,EUR\tnote\nc1\t1,5\n", {"id": "c1", "sum,EUR": "1,5"}),
        ("Orders\n\nid\ttotal, EUR\nc1\t12,50\n", {"id": "c1", "total, EUR": "12,50"}),
        ("id,a\tb\n1,x\n", {"id": "1", "a\tb": "x"}),
        ("id\t,name,n\n1\t,pear\t,2\n", {"id\t": "1\t", "name": "pear\t", "n": "2"}),
        ("a,b,c;d\n1,2\n", {"a": "1", "b": "2"}),
        ("sep=;\nid;total, EUR\nc1;12,50\n", {"id": "c1", "total, EUR": "12,50"}),
    ],
)
def test_rows_decide_between_the_separators_of_a_header(tmp_path: Path, saved, first) -> None:
    assert json.loads(rows_in(tmp_path, saved.encode())[0]) == first


@pytest.mark.parametrize(
    ("saved", "separator", "first"),
    [
        ("id;total, EUR\nc1;12,50\n", ";", {"id": "c1", "total, EUR": "12,50"}),
        ("id,tags;kind\nx,a;b\n", ",", {"id": "x", "tags;kind": "a;b"}),
        ("id,\tname\n1,\tpear\n", ",", {"id": "1", "\tname": "\tpear"}),
        ("id\t,name\n1\t,pear\n", ",", {"id\t": "1\t", "name": "pear"}),
        ("id,a|b|c\n1,x|y|z\n", ",", {"id": "1", "a|b|c": "x|y|z"}),
        ("Orders\n\nid;total, EUR\nc1;12,50\n", ";", {"id": "c1", "total, EUR": "12,50"}),
    ],
)
def test_separator_that_the_rows_leave_open_must_be_named(
    tmp_path, saved, separator, first
) -> None:
    with pytest.raises(click.ClickException, match="name it with --separator"):
        rows_in(tmp_path, saved.encode())
    assert [*map(json.loads, rows_in(tmp_path, saved.encode(), separator=separator))] == [first]


def test_column_of_values_decides_the_separator_of_an_import(tmp_path: Path) -> None:
    rows = rows_in(tmp_path, b"value;total, EUR\nv;12,50\n", as_records=True)
    assert rows == ['{"value": "v", "headers": {"total, EUR": "12,50"}}']


@pytest.mark.parametrize("as_records", [False, True])
@pytest.mark.parametrize(
    "saved",
    [
        'key, value\nk, "a, b"\nl, " c"\n',
        '"key", "value"\r\n"k", "a, b"\r\n"l", " c"\r\n',
        'key;  value;\nk;  a, b;\nl;  " c";\n',
        'sep=,\nkey, value\nk, "a, b"\nl, " c"\n',
    ],
)
def test_spaces_after_separators_are_dropped(tmp_path, capsys, saved, as_records) -> None:
    rows = rows_in(tmp_path, saved.encode(), as_records=as_records)
    assert rows == ['{"key": "k", "value": "a, b"}', '{"key": "l", "value": " c"}']
    assert capsys.readouterr().err == ""


def test_cells_keep_their_spaces_if_the_header_has_none(tmp_path: Path) -> None:
    assert rows_in(tmp_path, b"a,b\n x, y\n") == ['{"a": " x", "b": " y"}']


# ---- repeated names and headers


@pytest.mark.parametrize(
    ("header", "names"),
    [
        ("a,a,a", "a,a_1,a_2"),
        ("a,a,a_1", "a,a_1,a_1_1"),
        ("a,a_1,a_1,a,a", "a,a_1,a_1_1,a_1_2,a_2"),
        ("a,A,a", "a,A_1,a_2"),
        ("é,É,é", "é,É,é_1"),
        ("a,A", "a,A"),
    ],
)
def test_repeated_names_are_numbered(tmp_path: Path, capsys, header: str, names: str) -> None:
    cells = [str(number * 7) for number, _ in enumerate(header.split(","))]
    (row,) = rows_in(tmp_path, f"{header}\n{','.join(cells)}\n".encode())
    assert json.loads(row) == dict(zip(names.split(","), cells, strict=True))
    assert ("are numbered" in capsys.readouterr().err) == (header != names)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("header", "row", "as_records"),
    [
        ("id,name\n", "{},pear\n", False),
        ('"id, old","name"\r\n', '"{}","pear"\r\n', False),
        ("id\tname\n", "{}\tpear\n\n", False),
        ("id, id\n", "{}, pear\n", False),
        ("sep=;\nid;name\n", "{};pear\n", False),
        ("country,2019,2020\n", "Peru,{},8\n", False),
        ("0,1,2,classes\n", "0.5,0.{},0.1,cat\n", False),
        (",0,1\n", "{},0.5,0.1\n", False),
        ("id\n", "{}\n", False),
        ('"key","value"\r\n', "k,{}\r\n", True),
    ],
)
def test_joined_files_load_as_one(tmp_path, capsys, header, row, as_records, encoding) -> None:
    parts = [row.format(1) + row.format(2), "", row.format(3)]
    clean = rows_in(tmp_path, (header + "".join(parts)).encode(), as_records=as_records)
    notes = capsys.readouterr().err.splitlines()
    joined = b"".join((header + part).encode(encoding) for part in parts)
    assert (rows_in(tmp_path, joined, as_records=as_records), len(clean)) == (clean, 3)
    assert {*capsys.readouterr().err.splitlines()} == {*notes, "cute: skipped 2 repeated headers"}


@pytest.mark.parametrize(
    ("saved", "rows"),
    [
        ("name\nAnn\n\ufeffname\nBob\n", [{"name": "Ann"}, {"name": "Bob"}]),
        ("0,1\n\ufeff0,1\n", []),
        ("a,b\n\ufeffx,y\n", [{"a": "x", "b": "y"}]),
        ('a,b\n"\ufeffx","\n\ufeffa,b\n"\n', [{"a": "\ufeffx", "b": "\n\ufeffa,b\n"}]),
    ],
)
def test_byte_order_mark_begins_a_file_only_before_a_row(tmp_path: Path, saved, rows) -> None:
    assert [*map(json.loads, rows_in(tmp_path, saved.encode(), header_line=1))] == rows


def test_file_without_a_header_keeps_the_rows_that_equal_its_first(tmp_path: Path) -> None:
    saved = b"GET,home,ok\nPUT,cart,ok\nGET,home,ok\n"
    with pytest.raises(click.ClickException, match="line 3 repeats the header, but can also be"):
        rows_in(tmp_path, saved)
    assert len(rows_in(tmp_path, (b"method,page,result\n" + saved) * 2)) == 6
    assert len(rows_in(tmp_path, b"name,size\nname,20\n" * 2)) == 2


@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [
        ("a,b\n1,2\n", "b,a\n3,4\n", "line 3 is another header"),
        ("a,b\n1,2\n", "\ufeffa,c\n3,4\n", "line 3 is another header"),
        ("May\na,b\n1,2\n", "June\na,b\n3,4\n", "line 5 repeats the header, perhaps below"),
        ("0,1,2\n5,3,8\n", "0,1,2\n7,1,1\n", "line 3 repeats the header, but can also be data"),
    ],
)
def test_files_that_cannot_be_joined_load_separately(tmp_path, first, second, reason) -> None:
    line = 2 if first.startswith("May") else None
    with pytest.raises(click.ClickException, match=reason):
        rows_in(tmp_path, (first + second).encode(), header_line=line)
    assert [len(rows_in(tmp_path, each.encode())) for each in (first, second)] == [1, 1]


# ---- titles, lines of spaces, and other lines that are not data

TABLE = "id,name\n1,pear\n2,fig\n"
WORDS = "name,city\nAnn,Rome\nBob,Oslo\n"


@pytest.mark.parametrize("separator", ",;\t|")
@pytest.mark.parametrize(
    "title",
    [
        "Orders\n",
        "Orders,\n",
        "\nOrders 2026\r\n\r\n",
        "Orders,\nExported on 2026-01-31,\n,\n",
        "Orders\nExported on 2026-01-31\n  \n",
        '"Orders,\nall shops",\n',
        '"Q1" orders\n',
        "sep=,\nOrders\n",
    ],
)
def test_title_is_skipped_and_named(tmp_path: Path, capsys, title: str, separator: str) -> None:
    rows = rows_in(tmp_path, (title + TABLE).replace(",", separator).encode())
    assert rows == ['{"id": "1", "name": "pear"}', '{"id": "2", "name": "fig"}']
    (note,) = capsys.readouterr().err.splitlines()
    assert ("as a title" in note, "rders" in note) == (True, True)


@pytest.mark.parametrize(
    ("above", "table"),
    [
        ("Orders, March\n", TABLE.replace(",", ";")),
        ("Orders,\n,\n", WORDS),
        ("Orders\n\n", WORDS),
        ("  \n", WORDS),
        ("  \n", WORDS.replace(",", ";")),
        (",\n", TABLE),
        ("Account,7\nPeriod,March\n\n", "day,item,price\n2026-01-31,pear,1.5\n"),
        ("Orders\n", "id,name,name\n1,pear,Birne\n"),
        ("Orders\n", 'id, name\n1, "pear, green"\n'),
        ("Orders\n", "id;price\n1;2,5\n"),
        ("Orders,,\n", ",item,count\n0,pear,\n1,fig,3\n"),
    ],
)
def test_lines_above_the_header_change_no_row(tmp_path: Path, capsys, above, table) -> None:
    assert rows_in(tmp_path, (above + table).encode()) == rows_in(tmp_path, table.encode())
    assert "skipped" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("saved", "first", "count", "line"),
    [
        (f"People,\n{WORDS}", {"People": "name", "column 2": "city"}, 3, 2),
        (f"People,\n{WORDS}".replace("\n", "\n\n"), {"People": "name", "column 2": "city"}, 3, 3),
        ("tags\nred;blue\nold;new\n", {"tags": "red;blue"}, 2, 2),
        ("tags\n\nred;blue\nold;new\n", {"tags": "red;blue"}, 2, 3),
        ("Sum,Sum\nnet,tax\n1,2\n3,4\n", {"Sum": "net", "Sum_1": "tax"}, 3, 2),
        ("note\nx;y\n1;2\n3;4\nplain\n", {"note": "x;y"}, 4, 2),
        ("city,\nRome,n/a\nOslo,7\n", {"city": "Rome", "column 2": "n/a"}, 2, 2),
        ("Sales,\nregion,2026\nnorth,7\n", {"Sales": "region", "column 2": "2026"}, 2, 2),
        (f"Account,7\n\n{TABLE}", {"Account": "id", "7": "name"}, 3, 3),
        (
            "Item,,Sum\nid,name,price\n1,a,2\n2,b,3\n",
            {"Item": "id", "column 2": "name", "Sum": "price"},
            3,
            2,
        ),
    ],
)
def test_possible_title_needs_the_headers_line(tmp_path: Path, saved, first, count, line) -> None:
    with pytest.raises(click.ClickException, match=f"--header-line 1 or --header-line {line}$"):
        rows_in(tmp_path, saved.encode())
    rows = rows_in(tmp_path, saved.encode(), header_line=1)
    assert (json.loads(rows[0]), len(rows)) == (first, count)
    table = "".join(saved.splitlines(keepends=True)[line - 1 :]).encode()
    assert rows_in(tmp_path, saved.encode(), header_line=line) == rows_in(
        tmp_path, table, header_line=1
    )


@pytest.mark.parametrize("line", [2, 10**9])
def test_header_line_must_have_text(tmp_path: Path, line: int) -> None:
    with pytest.raises(click.ClickException, match=f"line {line} is empty or missing"):
        rows_in(tmp_path, f"People\n\n{WORDS}".encode(), header_line=line)


@pytest.mark.parametrize(
    "saved",
    [
        "task,\nshop,\ncall Bob,urgent\npay rent,\nwalk,\nvote,2026-01-03\n",
        "task,\nshop,\n,\ncall Bob,urgent\npay rent,\n",
        "name,\nAnn,\nBob,\nCy,\nDi,absent\nEd,3\n",
        "amount,,\n10,,\n20,,\n,,\nchecked,by,Ann\nlow,1,2\nmid,3,4\nhigh,5,6\n",
        f"{WORDS}\nitem;price\npear;1\nfig;2\nplum;3\n",
        "name\nAnn\nBob\n\nitem;price\npear;1\n",
        "note\none\ntwo\nx;y\n1;2\n",
    ],
)
def test_rows_above_a_row_of_words_are_not_a_title(tmp_path: Path, saved: str) -> None:
    header, *lines = [line for line in saved.splitlines() if line.strip(",")]
    rows = map(json.loads, rows_in(tmp_path, saved.encode()))
    assert [row[header.split(",")[0]] for row in rows] == [line.split(",")[0] for line in lines]


def test_first_of_two_tables_is_not_a_title(tmp_path: Path, capsys) -> None:
    saved = f"{WORDS}\nkey,value,count\npear,green,2\nfig,red,3\n".encode()
    for as_records in (False, True):
        with pytest.raises(click.ClickException, match="line 5 has 3 fields"):
            rows_in(tmp_path, saved, as_records=as_records)
        assert "add --header-line 5" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("saved", "count"),
    [
        ("a,b,c\nshort\nx,y,z\n1,2,3\n", 3),
        (",count\npear,many\nfig,1\n", 2),
        ("id,tags\nx,a;b\ny,c;1\n", 2),
        ("name,age\nAnn,unknown\nBob,2\nCy,3\n", 3),
        ("a,b\n1\n2,x\n3\n", 3),
        ('a,b\n" "\n" "," "\n', 2),
        ('" a","b "\n1,2\n', 1),
        ("a,\n1,2\n", 1),
        (WORDS.replace("\n", "\n\n"), 2),
    ],
)
def test_ordinary_file_causes_no_note(tmp_path: Path, capsys, saved: str, count: int) -> None:
    assert (len(rows_in(tmp_path, saved.encode())), capsys.readouterr().err) == (count, "")


@pytest.mark.parametrize(
    ("saved", "reason"),
    [
        ("name\nSmith, John\nDoe\n", "line 2 has 2 fields, but the header has 1"),
        ("name,city\nAnn,Rome,x\nBob,Oslo,5\n", "line 2 has 3 fields, but the header has 2"),
        ("id\n1,pear\n", "line 2 has 2 fields"),
        (f"Orders\n\n{TABLE}" + "3,plum\n" * 200 + "4,5,6\n", "line 206 has 3 fields"),
        ("sep=;\na;b\n1;2;3\n", "line 3 has 3 fields"),
        ("text\n" * 1000 + TABLE, "line 1001 has 2 fields"),
    ],
    ids=lambda text: text[:20],
)
def test_row_wider_than_its_header_is_refused(tmp_path: Path, saved: str, reason: str) -> None:
    with pytest.raises(click.ClickException, match=reason):
        rows_in(tmp_path, saved.encode())


def test_refused_file_names_its_possible_title(tmp_path: Path) -> None:
    with pytest.raises(click.ClickException, match="'People', or line 2"):
        rows_in(tmp_path, f"People\n{WORDS}".encode())


@pytest.mark.parametrize(
    "title", ["Orders\n", "Orders;\n", "Orders\nby day\n", "Orders, all\n", " \n"]
)
def test_import_finds_the_header_by_its_column_of_values(tmp_path: Path, title: str) -> None:
    rows = rows_in(tmp_path, f"{title}key; value\nk; v\n".encode(), as_records=True)
    assert rows == ['{"key": "k", "value": "v"}']
    rows = rows_in(tmp_path, b" , \nvalue,key\n v,k\n", as_records=True)
    assert rows == ['{"value": "v", "key": "k"}']
    rows = rows_in(tmp_path, b"value\nkey;value\n1;2\n", as_records=True)
    assert rows == ['{"value": "key;value"}', '{"value": "1;2"}']


def test_line_of_spaces_in_a_table_is_skipped(tmp_path: Path, capsys) -> None:
    rows = rows_in(tmp_path, b'a,b\r\n  \r\n1,"x\n \ny"\r\n\t\r\n ')
    assert rows == ['{"a": "1", "b": "x\\n \\ny"}']
    assert capsys.readouterr().err == "cute: skipped 3 empty rows\n"


@pytest.mark.parametrize(
    ("saved", "as_records", "row", "note"),
    [
        ("a\nx\n  \n", False, {"a": "  "}, "line 3 has only spaces"),
        ("a,b\n , \n", False, {"a": " ", "b": " "}, "line 2 has only spaces"),
        # Skipping it would change the idempotency keys of an import that is resumed.
        ("value,key\n  \n", True, {"value": "  "}, "line 2 has only spaces"),
        ("a ,b\n1 ,2\n", False, {"a ": "1 ", "b": "2"}, "keep their spaces: ['a ']"),
        ("a\nx\na\n", False, {"a": "a"}, "line 3 repeats the header"),
        ("a,b\nx,2\nTotal,2\n", False, {"a": "Total", "b": "2"}, "line 3 looks like a total"),
        ("a,b\nx,2\n(1 row)\n\n", False, {"a": "(1 row)"}, "line 3 is the only short row"),
        ("a,b\n,kg\nx,1\ny,2\n", False, {"a": "y", "b": "2"}, "line 2 looks like a second header"),
    ],
)
def test_doubtful_row_is_kept_with_a_note(tmp_path, capsys, saved, as_records, row, note) -> None:
    assert json.loads(rows_in(tmp_path, saved.encode(), as_records=as_records)[-1]) == row
    assert note in capsys.readouterr().err


@pytest.mark.parametrize(
    ("saved", "is_refused"),
    [
        ("2026-01-31,rent,950.00\n2026-02-01,books,23.40\n", True),
        ("18.09.2017;rent\r\n19.09.2017;books\r\n", True),
        ("1\tAnn\n2\tBob\n", True),
        ("Ann,ann@example.com\nBob,bob@example.com\n", True),
        ("2026-01-31,#REF!\n2026-02-01,7\n", True),
        ("1,2,3\n4,5,6\n", True),
        ("0,1\n1,5\n", True),
        ("0,1,2,Ann\n2,7,1,Bob\n", True),
        ("0,1,2,3,cat\n2,7,1,5,cat\n", True),
        ("0,1,2,3,Ann\n0,1,2,3,Bob\n", True),
        ("yes,no,yes\nno,no,yes\n", True),
        ("7,7,Ann\n8,9,Bob\n", True),
        ('"Ann", "7"\n"Bob", "8"\n', True),
        ("1,2,3,Ann\n2,7,1,Bob\n", True),
        ("Ann,1990,2005\nBob,1985,2011\n", True),
        ("Ann,08:00,25%\nBob,09:30,5%\n", True),
        ("country,2024,2025\nPeru,7,8.5\n", False),
        ("item,2026-01-31\npear,7\n", False),
        ("id,1,2\n7,3,4\n", False),
        ("name,city\nAnn,Lima\n", False),
    ],
)
def test_header_that_looks_like_data_is_refused(
    tmp_path: Path, saved: str, is_refused: bool
) -> None:
    if is_refused:
        with pytest.raises(click.ClickException, match=r"looks like data.*--header-line 1"):
            rows_in(tmp_path, saved.encode())
    assert len(rows_in(tmp_path, saved.encode(), header_line=1 if is_refused else None)) == 1


@pytest.mark.parametrize(
    "saved",
    [
        "country,2019,2020\nPeru,1500,2010\nChile,2001,30\n",
        "country,code,1990,2000,2024,\nPeru,PE,1999,7,8,\nChile,CL,2001,30,9,\n",
        "country,2020\nPeru,2001\nChile,30\nCuba,512\n",
        "0,1,2\n0.5,0.1,0.3\n0.2,0.4,0.9\n",
        "0,1,2,3,4,5,6,7,8,9,classes\n3,1,4,1,5,9,2,6,5,3,cat\n2,7,1,8,2,8,1,8,2,8,dog\n",
        ",0,1,2,classes\n0,0.5,-1e-05,3.0,True\n1,0.2,0.4,0.9,False\n",
        ",0,1\n0,0.5,1.5\n1,2.5,3.5\n",
        "product,36,38,40\nshirt,4,0,6\nskirt,7,12,9\n",
        "metric,25%,50%,99%\nlatency,1,2,8\n",
        "town,0-14,15-64,65+\nLima,1,2,3\n",
        "day,08:00,09:00\nMonday,1,2\n",
    ],
)
def test_values_can_name_the_columns(tmp_path: Path, saved: str) -> None:
    rows = rows_in(tmp_path, saved.encode())
    assert rows == rows_in(tmp_path, saved.encode(), header_line=1)
    assert len(rows) == saved.count("\n") - 1


@pytest.mark.parametrize("piece", ["x" * 1000, f'"{"x" * 1000}\n",'], ids=["line", "lines"])
def test_an_endless_row_is_refused_unread(piece: str) -> None:
    row = piece * (LINE_BYTES_MAX // 900)
    text = io.StringIO(f"a,b\n1,2\n{row}", newline="")
    with pytest.raises(InvalidRows, match=rf"the row in line \d+ exceeds {LINE_BYTES_MAX} char"):
        list(parse_rows(text, print))
    assert text.tell() == len("a,b\n1,2\n") + LINE_BYTES_MAX + 1


def test_the_limit_of_a_row_does_not_apply_to_a_file_or_a_json_array() -> None:
    cell = "x" * (LINE_BYTES_MAX // 2)
    for saved in (f"a\r{cell}\r{cell}\r{cell}\r", json.dumps([{"a": cell}] * 3)):
        rows = parse_rows(io.StringIO(saved, newline=""), print)
        assert [json.loads(row) for row in rows] == [{"a": cell}] * 3


def test_doubled_quotes_may_make_a_records_row_longer_than_any_record() -> None:
    value = '"' * (LINE_BYTES_MAX // 2 + 1)
    text = io.StringIO(f'key,value\nk,"{value * 2}"\n', newline="")
    (row,) = parse_rows(text, print, as_records=True)
    assert json.loads(row) == {"key": "k", "value": value}
