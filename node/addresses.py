"""Parsing of HOST:PORT, and checks for loopback and wildcard hosts."""

from __future__ import annotations

import ipaddress
import re
from typing import TypeAlias

Address: TypeAlias = tuple[str, int]

_ADDRESS = re.compile(
    r"(?:\[(?P<six>[0-9A-Fa-f:.]+)\]|(?P<host>[A-Za-z0-9._-]+)):(?P<port>[0-9]{1,5})", re.ASCII
)

_NAME = re.compile(r"[A-Za-z0-9._-]{1,253}", re.ASCII)


def parse_address(value: object) -> Address:
    """Return (host, port) of `127.0.0.1:8101` or `[::1]:8101`; raises ValueError."""
    match = _ADDRESS.fullmatch(value.strip()) if isinstance(value, str) else None
    if match is None or not 1 <= int(match["port"]) <= 65_535:
        raise ValueError(f"expected HOST:PORT with a port from 1 to 65535, got {value!r}")
    return match["six"] or match["host"], int(match["port"])


def parse_names(value: object) -> frozenset[str]:
    """Return the host names of `a.example.org,b.example.org`, or of a list; raises ValueError."""
    names = value.split(",") if isinstance(value, str) else value
    if not isinstance(names, list) or not all(map(_is_name, names)):
        raise ValueError(f"expected a list of host names such as log.example.org, got {value!r}")
    return frozenset(name.strip().lower() for name in names)


def _is_name(value: object) -> bool:
    return isinstance(value, str) and _NAME.fullmatch(value.strip()) is not None


def build_url(address: Address, scheme: str) -> str:
    host, port = address
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_wildcard(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False
