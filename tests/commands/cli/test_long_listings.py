"""Long listings are parsed and printed in parts, with the same result."""

from __future__ import annotations

import json
import sys

import msgspec
import pytest

from cute_logger.client.models.groups import GroupInfo, groups_from
from cute_logger.client.protocol import wire
from cute_logger.commands.cli.shared import output


@pytest.mark.parametrize("count", range(3))
def test_list_is_printed_like_any_json(count: int, capsys) -> None:
    items = [{"name": "é"}] * count
    output.print_json_list("groups", iter(items))
    assert capsys.readouterr().out == json.dumps({"groups": items}, ensure_ascii=False) + "\n"


@pytest.mark.parametrize(("cells", "expected"), [("", "N"), ("ab", "NAB"), ("abc", "NABNC")])
def test_long_table_repeats_its_heading(cells: str, expected: str, capsys, monkeypatch) -> None:
    monkeypatch.setattr(output, "TABLE_ROWS_MAX", 2)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    output.print_table(["N"], ([cell.upper()] for cell in cells))
    assert "".join(filter(str.isupper, capsys.readouterr().out)) == expected


@pytest.mark.parametrize(
    ("kind", "codec"), [(wire.MSGPACK, msgspec.msgpack), (wire.JSON, msgspec.json)]
)
def test_split_list_is_decoded(kind: str, codec) -> None:
    body = codec.encode({"later": 1, "groups": [{"name": "g", "streams": []}]})
    assert groups_from(wire.split_list(kind, body, "groups")) == [GroupInfo("g", [])]


@pytest.mark.parametrize(
    "body",
    [b"", b"\x80", b"\x90", b"\x81\xa1\xff\x01"]
    + [b"\x81\xa6groups" + rest for rest in (b"\x01", b"\x91", b"\x91\x01", b"\x91\xa1\xff")],
)
def test_malformed_list_is_reported(body: bytes) -> None:
    with pytest.raises(wire.MalformedResponse):
        groups_from(wire.split_list(wire.MSGPACK, body, "groups"))
