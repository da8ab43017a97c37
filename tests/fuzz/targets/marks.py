"""Fuzz a data folder's files `format` and `node`: `storage.folder.node_mark`, `DataFolder`."""

from __future__ import annotations

import json

import xxhash
from crc32c import crc32c

from cute_logger.replication.raft.messages import (
    PROTOCOL,
    Hello,
    decode_message,
    encode_frame,
)
from cute_logger.storage.errors import Damaged, WrongFormat
from cute_logger.storage.folder.data_folder import FORMAT_TEXT, DataFolder
from cute_logger.storage.folder.node_mark import NodeMark, decode_mark, encode_mark
from fuzz.choices import Choices, edited, flipped, type_of
from fuzz.disk import Disk

_FOLDER = "/data"
_MARK = type_of(NodeMark)


def target(data: bytes) -> None:
    choices = Choices(data)
    disk = Disk()
    disk.make_folder(_FOLDER)
    form = choices.binary() if choices.below(8) == 7 else FORMAT_TEXT
    if choices.below(8):
        disk.put(f"{_FOLDER}/format", form)
    match choices.below(4):
        case 0:
            disk.put(f"{_FOLDER}/node", choices.rest())
        case 1:
            mark = encode_mark(NodeMark(id="a", disk_id=choices.text(), cluster_id="c"))
            disk.put(f"{_FOLDER}/node", mark)
            _check_flip(mark, choices.below(8 * len(mark)))
        case _:
            disk.put(f"{_FOLDER}/node", _forged(choices))
    _check(disk)


def _forged(choices: Choices) -> bytes:
    """Return a marker file with fields of any type and a valid checksum."""
    fields = {"format": 1, "id": "a", "incarnation": "b"}
    for field in _MARK.fields:
        if choices.below(4) == 3:
            fields[field.encode_name] = choices.value(field.type)
    line = json.dumps(fields, default=repr).encode()
    if choices.below(4) == 3:
        line = edited(line, choices)
    return b"%s\n%08x\n" % (line, crc32c(line))


def _check_flip(mark: bytes, bit: int) -> None:
    try:
        decode_mark(flipped(mark, bit))
    except ValueError:
        return
    raise AssertionError("a flipped bit was not noticed")


def _check(disk: Disk) -> None:
    """Check that the folder is refused, or that its ids survive reopening and fit in a `Hello`."""
    try:
        folder = DataFolder.open(_FOLDER, "a", disk)
    except Damaged, WrongFormat:
        return
    folder.close()
    hello = Hello(PROTOCOL, "a", folder.cluster_id, None, folder.disk_id, ("127.0.0.1", 1), 0, "b")
    _, body = encode_frame(hello)
    assert decode_message(memoryview(body), xxhash.xxh3_64_intdigest(body)) == hello
    again = DataFolder.open(_FOLDER, "a", disk)
    assert (again.disk_id, again.cluster_id) == (folder.disk_id, folder.cluster_id)
    again.keep_cluster_id("c")
    again.close()
    third = DataFolder.open(_FOLDER, "a", disk)
    assert (third.disk_id, third.cluster_id) == (folder.disk_id, "c")
