"""Records and errors can be copied, passed to other processes and written as JSON."""

from __future__ import annotations

import copy
import inspect
import json
import pickle  # noqa: TID251 - of what this test has made
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    ClusterUnreachable,
    CuteError,
    Gap,
    MixedOutcome,
    Record,
    UnknownStream,
    errors,
)
from cute_logger.client.protocol.batches import Cut, RecordRow, decode_batches, pack_rows
from support.scripted_node import ScriptedNode

COPIES = {
    "pickle": lambda thing: pickle.loads(pickle.dumps(thing)),
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
}
copied = pytest.mark.parametrize("copied", COPIES.values(), ids=COPIES)


def stored_records() -> list[Record]:
    rows = [RecordRow(b"k", b"a", {"h": "x"}), b"b"]
    return decode_batches(pack_rows(rows).with_stamp(), Cut(0, 2, None, 1 << 20))[0]


@copied
def test_record_equals_its_copy(copied: Callable[[Any], Any]) -> None:
    for record in [*stored_records(), Record(b"x"), Record(None, key=b"k")]:
        assert copied(record) == record


@copied
async def test_response_equals_its_copy(node: ScriptedNode, copied: Callable[[Any], Any]) -> None:
    async with AsyncClient([node.url]) as log:
        receipt = await log.produce("s", b"a")
        page = await log.read_page("s")
    assert copied(receipt) == receipt
    assert copied(page) == page
    assert asdict(page)["records"] == page.records


def test_headers_are_written_as_json_and_print_as_a_dict() -> None:
    with_headers, without = stored_records()
    assert json.dumps(with_headers.headers) == '{"h": "x"}'
    assert json.dumps(without.headers) == "{}"
    assert "headers={}," in repr(without)


def test_headers_that_many_records_share_cannot_be_changed() -> None:
    _, record = stored_records()
    headers: Any = record.headers
    for change in (
        lambda: headers.__setitem__("a", "b"),
        lambda: headers.update(a="b"),
        lambda: headers.setdefault("a", "b"),
        lambda: headers.__ior__({"a": "b"}),
    ):
        with pytest.raises(TypeError, match="copy"):
            change()
    assert headers == {}
    assert dict(headers) | {"a": "b"} == {"a": "b"}


def failures() -> list[CuteError]:
    plain = [
        kind("text", facts={"actual": 1}, request_id="r1", retry_after_s=1.0)
        for _, kind in inspect.getmembers(errors, inspect.isclass)
        if issubclass(kind, CuteError) and kind not in (Gap, MixedOutcome)
    ]
    parts = [(2, range(2)), (1, UnknownStream("gone"))]
    return [*plain, Gap(1, 5, facts={"log_start_offset": 5}), MixedOutcome(parts), MixedOutcome([])]


@copied
def test_copied_error_keeps_its_type_message_and_attributes(copied: Callable[[Any], Any]) -> None:
    for failure in failures():
        again = copied(failure)
        assert type(again) is type(failure)
        assert (str(again), repr(again)) == (str(failure), repr(failure))
        told, told_again = vars(failure).copy(), vars(again).copy()
        assert repr(told.pop("parts", None)) == repr(told_again.pop("parts", None))
        assert told == told_again


def test_pickled_error_keeps_its_notes() -> None:
    failure = ClusterUnreachable("nobody")
    failure.add_note("while it rained")
    assert pickle.loads(pickle.dumps(failure)).__notes__ == ["while it rained"]
