"""PEM files as they are stored in practice: with a byte-order mark, or without their line breaks.

Secret stores, environment variables and shells replace line breaks by spaces or by `\\n`, or drop
them. OpenSSL reads none of these, and reads certificates and keys only from a path.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ..plain_text import read_plain
from ..platforms import readable_path

PEM_BYTES_MAX: Final = 16 << 20
"""The size limit of a certificate file: some systems keep thousands in one."""

_BLOCK: Final = re.compile(
    rb"-----BEGIN(?P<label>[A-Z0-9\s]{1,40})-----(?P<body>(?>[^-]|-(?!-))*+)-----END(?P=label)-----"
)
_WORD: Final = re.compile(rb"(ENCRYPTED|RSA|^EC|PRIVATE|TRUSTED|X509)(?=\w)")
"""The words that a space follows in a label."""
_SEPARATOR: Final = re.compile(rb"\s+|\\+[nrt]?")
_BODY: Final = re.compile(
    rb"(?:Proc-Type:4,ENCRYPTEDDEK-Info:(?P<cipher>[\w-]+,(?:[0-9A-F]{16}){1,2}))?"
    rb"(?P<base64>[A-Za-z0-9+/=]+)"
)
_COMMENT: Final = re.compile(rb"[#;][ \t]*\Z")


def read_pem(path: str, forms: list[str] | None = None) -> bytes:
    """Return a PEM file as OpenSSL expects it; `forms` gets an item for each change that this took.

    Raises OSError, NotPlainText.
    """
    text = read_plain(path, PEM_BYTES_MAX, forms)
    repaired = _BLOCK.sub(_with_line_breaks, text)
    if forms is not None and repaired != text:
        forms.append("lost line breaks")
    return repaired


def _with_line_breaks(block: re.Match[bytes]) -> bytes:
    before = block.string[max(0, block.start() - 16) : block.start()]
    after = block.string[block.end() : block.end() + 2]
    body = _BODY.fullmatch(_SEPARATOR.sub(b"", block["body"]))
    if body is None or _COMMENT.search(before):  # a CA that is commented out stays untrusted
        return block[0]
    label, base64 = _WORD.sub(rb"\1 ", b"".join(block["label"].split())), body["base64"]
    cipher = body["cipher"]
    lines = [
        b"-----BEGIN %s-----" % label,
        *([b"Proc-Type: 4,ENCRYPTED", b"DEK-Info: " + cipher, b""] if cipher else []),
        *(base64[start : start + 64] for start in range(0, len(base64), 64)),
        b"-----END %s-----" % label,
    ]
    is_apart = before[-1:] in (b"", b"\n") and after.lstrip(b"\r")[:1] in (b"", b"\n")
    if is_apart and lines == block[0].replace(b"\r\n", b"\n").split(b"\n"):
        return block[0]
    return b"\n".join([b"", *lines, b""])


@contextmanager
def pem_file(path: str) -> Iterator[str]:
    """Yield a path from which OpenSSL can read a PEM file once. A key is never copied to a disk.

    Raises OSError, NotPlainText.
    """
    forms: list[str] = []
    text, path = read_pem(path, forms), os.path.expanduser(path)
    if not forms and os.path.isfile(path):  # a pipe cannot be read twice
        yield path
    else:
        with readable_path(text, is_secret=b"PRIVATE" in text) as converted:
            yield converted
