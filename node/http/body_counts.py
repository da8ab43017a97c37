"""Counting the records and headers of a large request body before it is decoded.

msgspec checks the length of a JSON array only after it has decoded all items, and it holds the GIL
meanwhile. An outline skips everything but the structure, in a fraction of the time and memory.
In msgpack an array begins with its length, so that outline also refuses a long array unread.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw

from ...storage.batches.record import packed_length
from ..requests.problems import invalid
from ..requests.writes.header_limits import check_header_counts
from ..stream_settings import RECORDS_MAX

PARTS_MAX: Final = 100
"""Maximum length of a transaction's `appends`, and of its `jobs`."""
_ABSENT: Final = Raw()


class _Record(msgspec.Struct, gc=False):
    headers: Raw = _ABSENT
    header_list: Raw = _ABSENT


class _Append(msgspec.Struct, gc=False):
    records: Sequence[_Record]


class _Body(msgspec.Struct, gc=False):
    records: Sequence[_Record] = ()
    appends: Sequence[_Append] | None = None


class _MsgpackAppend(_Append):
    records: Annotated[Sequence[_Record], Meta(max_length=RECORDS_MAX)]


class _MsgpackBody(_Body):
    records: Annotated[Sequence[_Record], Meta(max_length=RECORDS_MAX)] = ()
    appends: Annotated[Sequence[_MsgpackAppend], Meta(max_length=PARTS_MAX)] | None = None


def check_body_counts(raw: bytes, is_json: bool) -> None:
    """Refuse an append or transaction with too many records or headers.

    Raises Problem, and the errors of msgspec's decoders. A body that does not fit the outline is
    invalid, and must not be decoded in full: nothing has been counted.
    """
    if is_json:
        body = msgspec.json.decode(raw, type=_Body)
    else:
        body = msgspec.msgpack.decode(raw, type=_MsgpackBody)
    if len(body.records) > RECORDS_MAX:
        raise invalid("records", f"expected at most {RECORDS_MAX}, got {len(body.records)}")
    parts = [body.records, *(part.records for part in body.appends or ())]
    if (count := sum(map(len, parts))) > RECORDS_MAX:
        raise invalid("appends", f"expected at most {RECORDS_MAX} records in total, got {count}")
    headers = _count_json_headers if is_json else _count_msgpack_headers
    check_header_counts([headers(record) for part in parts for record in part])


def _count_msgpack_headers(record: _Record) -> int:
    return max(packed_length(record.headers), packed_length(record.header_list))


def _count_json_headers(record: _Record) -> int:
    """Return a lower bound on a JSON record's header count, by counting strings.

    An entry of `headers` has two strings, and an entry of `header_list` up to three.
    """
    if not (record.headers or record.header_list):
        return 0
    return max(_count_strings(record.headers) // 2, _count_strings(record.header_list) // 3)


def _count_strings(text: Raw) -> int:
    unescaped = bytes(text).replace(b"\\\\", b"")
    return (unescaped.count(b'"') - unescaped.count(b'\\"')) // 2
