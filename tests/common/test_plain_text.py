from __future__ import annotations

import gzip
import os
import tracemalloc
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from cute_logger.client.transport.links.trust import load_ca_context
from cute_logger.commands.certs.authority import Authority
from cute_logger.common.plain_text import PIECE_BYTES, NotPlainText, to_plain_text

zipped = partial(gzip.compress, mtime=0)
"""Deterministic gzip, because test parameters must be equal in all processes."""
TEXT = "Zwölf Äpfel\n𝄞\n" * 3


def bytes_of(saved: bytes) -> list[bytes]:
    return [saved[start : start + 1] for start in range(len(saved))]


@pytest.mark.parametrize(
    ("saved", "forms"),
    [
        (TEXT.encode(), []),
        (TEXT.encode("utf-8-sig"), ["a byte-order mark"]),
        (TEXT.encode("utf-16"), ["UTF-16"]),
        (b"\xfe\xff" + TEXT.encode("utf-16-be"), ["UTF-16"]),
        (zipped(TEXT.encode("utf-8-sig")), ["gzip", "a byte-order mark"]),
        (
            zipped(TEXT[:20].encode()) + zipped(TEXT[20:].encode()) + bytes(9),
            ["gzip"],
        ),
    ],
)
def test_text_decodes_the_same_for_any_encoding_and_chunking(
    saved: bytes, forms: list[str]
) -> None:
    for chunks in [saved], bytes_of(saved):
        found: list[str] = []
        assert b"".join(to_plain_text(chunks, found)) == TEXT.encode()
        assert found == forms


@pytest.mark.parametrize("saved", [b"", b"\x1f", b"\xff\xfd", b"\xef\xbb", b"\x00\xff", b"PK"])
def test_other_bytes_pass_through_unchanged(saved: bytes) -> None:
    assert b"".join(to_plain_text(bytes_of(saved))) == saved


@pytest.mark.parametrize(
    ("saved", "reason"),
    [
        (zipped(TEXT.encode())[:-9], "is truncated"),
        (zipped(TEXT.encode())[:10] + b"\x07" * 50, "damaged"),
        (zipped(TEXT.encode()) + b"more", "damaged"),
        (TEXT.encode("utf-16")[:-1], "damaged"),
        (b"\x28\xb5\x2f\xfd", "zstd"),
    ],
    ids=["cut short", "other bytes", "more behind it", "half a character", "zstd"],
)
def test_damaged_or_non_text_input_is_named_in_the_error(saved: bytes, reason: str) -> None:
    with pytest.raises(NotPlainText, match=reason):
        b"".join(to_plain_text([saved]))


def test_chunk_is_yielded_as_soon_as_its_bytes_arrive() -> None:
    def growing() -> Iterator[bytes]:
        yield b"first\n"
        raise AssertionError("nobody waits for more")

    assert next(to_plain_text(growing())) == b"first\n"


def test_a_small_file_that_unpacks_to_much_takes_little_memory() -> None:
    bomb = gzip.compress(bytes(200 * PIECE_BYTES))
    tracemalloc.start()
    assert sum(map(len, to_plain_text([bomb]))) == 200 * PIECE_BYTES
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 8 * PIECE_BYTES


def test_certificates_load_from_any_file_encoding(tmp_path: Path) -> None:
    text = Authority.new().files["ca.pem"].decode()
    for encoding in "utf-8-sig", "utf-16":
        (tmp_path / "ca.pem").write_bytes(text.replace("\n", "\r\n").encode(encoding))
        assert len(load_ca_context(tmp_path / "ca.pem").get_ca_certs()) == 1


def test_a_certificate_may_come_through_a_pipe() -> None:
    """Shells create a pipe for `--ca <(pass show ca)`."""
    reader, writer = os.pipe()
    os.write(writer, Authority.new().files["ca.pem"])
    os.close(writer)
    assert len(load_ca_context(f"/dev/fd/{reader}").get_ca_certs()) == 1
    os.close(reader)
