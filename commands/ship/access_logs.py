"""The fields of a logged HTTP request: its status, method, path, size and client."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from cute_logger.node.log_lines.formats import COLOR

_IPV4: Final = r"\d{1,3}+\.\d{1,3}+\.\d{1,3}+\.\d{1,3}+"
_IPV6: Final = r"(?>[\da-f]{4})?+:[\da-f]{0,4}+:[\da-f:.]{0,39}+"
_USUAL_CLIENT: Final = rf"(?>INFO:(?: ++|[\w.]++:))?+({_IPV4}|{_IPV6}(?= - - ))(?>:\d++)?+ - "
_REQUEST: Final = re.compile(
    # The prefix. This finds the usual address several times as fast as `_client_address`.
    rf"((?>(?:{_USUAL_CLIENT})?)"
    r'[^"]*+(?:"[^"\n]*+){0,32}?)'
    r'"(?:([A-Z-]++) ([^ ]++) HTTP/[0-9.]++'
    r'|(?<=[+-]\d{4}\] ")(?>[^"\\]++|\\.)*+)'  # a malformed request has a status too
    r'" ([1-5]\d\d)(?: ([0-9]{1,18}+)(?!\S)|\b)',
    re.ASCII,
)
_LOGGED_CLIENT: Final = re.compile(rf" (?<!, )({_IPV4}|{_IPV6}) - - \[", re.ASCII)
"""The usual columns of an access log, after a logger's prefix."""
_NGINX_ERROR: Final = ", request: "
_PREFIX_CHARS_MAX: Final = 1024
_LOGGER: Final = re.compile(r"[^%]*[g-zG-Z][\w.]{0,20}+[:|\]]")
"""The end of a prefix that has no space before the address, as in `INFO:werkzeug:::1`."""
_HOST: Final = re.compile(r"([\w.-]*[a-z][\w.-]{0,63}+)(?::\d++)?", re.ASCII)


def add_request(
    line: dict[str, Any], text: str, given: Mapping[str, Any], is_recognized: bool
) -> None:
    """Add the fields of a request in `text`, unless `line` has them.

    The `given` fields of `--field` win, except over an access log's status, method, path and size.
    Other text has a request only at its start, or if its prefix `is_recognized`.
    """
    if "\x1b" in text:
        text = COLOR.sub("", text)
    if not (found := _REQUEST.match(text)):
        return
    prefix, address, method, target, status, size = found.groups()
    is_access_log = prefix[-2:] in ("] ", "- ")
    if not is_access_log or '"' in prefix:
        if "\n" in prefix or _NGINX_ERROR in prefix or (prefix and not is_recognized):
            return
        if given:
            line |= {**given, **line}
    line.setdefault("status", int(status))
    if method:
        line.setdefault("method", method)
        line.setdefault("path", target.partition("?")[0])
    if size:
        line.setdefault("size", int(size))
    may_have_client = is_access_log or prefix[-2:-1].isdigit()
    if may_have_client and not address and len(prefix) <= _PREFIX_CHARS_MAX:
        address = _client_address(prefix)
    if address and "client.address" not in given:
        line.setdefault("client.address", address)


def _client_address(prefix: str) -> str | None:
    """Return the client in the text before a request, without its port."""
    if prefix[-2] == "]":
        if found := _LOGGED_CLIENT.search(prefix):
            return found[1]
        columns, _, last = prefix.rpartition(" [")
        return _address_in_columns(columns) if ":" in last else None
    word = prefix.rstrip("- ").rpartition(" ")[2]
    if word.isalnum():  # a level, or the id of a process or thread
        return None
    if "://" in word:  # the server of an outgoing request
        return None
    host = word.rpartition(":")[0]  # uvicorn adds a port, without brackets around IPv6
    return host if _is_address(host) else _ip_address(host) or _ip_address(word)


def _address_in_columns(text: str) -> str | None:
    """Return the client in the text before an access log's time: `CLIENT IDENTITY USER`."""
    before, dash, user = text.rpartition(" - ")
    if not dash:
        before = text.rsplit(" ", 2)[0]
    others, _, word = before.rpartition(" ")
    if "," in word or others[-1:] == ",":  # X-Forwarded-For has the client first
        word = before.replace(", ", ",").rpartition(" ")[2]
        if address := next(filter(None, map(_ip_address, word.split(","))), None):
            return address
    if address := _ip_address(word) or _ip_address(text.rpartition(" ")[2]):  # aiohttp's is last
        return address
    has_columns = user == "-" or (dash and not others)
    return host[1] if has_columns and (host := _HOST.fullmatch(word)) else None


@lru_cache(maxsize=4096)
def _ip_address(word: str) -> str | None:
    """Return the IP address at the end of a word, without brackets and port."""
    if _is_address(word):
        return word
    if word.endswith("]") or "]:" in word:
        bare = word.rpartition("[")[2].partition("]")[0]
    else:
        bare = word[logger.end() :] if (logger := _LOGGER.match(word)) else word
    for candidate in (bare, bare.rpartition(":")[0]):
        if _is_address(candidate):
            return candidate
    return None


def _is_address(text: str) -> bool:
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in text else socket.AF_INET, text.partition("%")[0])
    except OSError, ValueError:
        return False
    return True
