"""Parsers of setting values from TOML, flags and variables. They raise ValueError."""

from __future__ import annotations

import enum
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from ..common.platforms import has_drive
from ..common.units import duration_text, parse_count, parse_duration_ms, parse_size, size_text
from .addresses import Address, parse_address


class ChangeAction(enum.Enum):
    """The action (reload or restart) that makes a setting's new value take effect."""

    RELOAD = "reload"
    SWITCH = "reload; restart to turn it on or off"
    RESTART = "restart"


NODE_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", re.ASCII)


def parse_node_id(value: object) -> str:
    if not isinstance(value, str) or not NODE_ID.fullmatch(value):
        raise ValueError(
            f"invalid node id {value!r}: expected up to 63 letters, digits and . _ -, as in 'n1'"
        )
    return value


def parse_rack(value: object) -> str:
    if not isinstance(value, str) or not 0 < len(value) <= 255 or not value.isprintable():
        raise ValueError(f"expected 1 to 255 printable characters, got {value!r:.300}")
    return value


def parse_text(value: object) -> str:
    if not isinstance(value, str) or not value:
        raise ValueError(f"expected a non-empty string, got {value!r}")
    return value


_ELSEWHERE: Final = re.compile(r"[\w.@+-]+:[/\\]|\\\\|[\w.+-]+@[\w.-]+:")
"""The start of a remote or Windows path: s3:/bucket, nas:/backups, C:\\backups, \\\\nas\\backups,
me@nas:backups."""
_CLOCK_COLON: Final = re.compile(r"(?<=[0-9]):(?=[0-5][0-9](?![0-9]))")
"""A colon in a time of day, as in backup-2026-01-31T12:00:00+01:00; it does not end a host name."""


def parse_path(value: object) -> str:
    """Return a local path with `~` expanded. Raises ValueError for one that looks remote."""
    path = os.path.expanduser(parse_text(value))
    if has_drive(path):
        return path
    name = _CLOCK_COLON.sub("", path)
    if _ELSEWHERE.match(name) or (re.match(r"[\w.-]+:", name) and not os.path.exists(path)):
        raise ValueError(f"{path} is not a local path; for a relative path, write ./{path}")
    if path.startswith("~/") or path == "~":
        raise ValueError(f"{path}: this user has no home folder")
    return path


_FLAGS: Final = {
    "true": True,
    "yes": True,
    "on": True,
    "1": True,
    "false": False,
    "no": False,
    "off": False,
    "0": False,
}


def parse_flag(value: object) -> bool:
    word = str(value).strip().lower()
    if word not in _FLAGS:
        raise ValueError(f"expected true or false, got {value!r}")
    return _FLAGS[word]


def parse_url(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"https?://[^/\s?#@]+", value.rstrip("/")):
        raise ValueError(f"expected a base URL such as http://log1.example.org:8101, got {value!r}")
    return value.rstrip("/")


def parse_cluster(value: object) -> dict[str, Address]:
    if isinstance(value, str):
        if value.rstrip().endswith(","):
            raise ValueError(
                f"expected n1=HOST:PORT,n2=HOST:PORT, got a trailing comma in {value!r}"
            )
        pairs = [part.strip().partition("=") for part in value.split(",")]
        if not all(separator for _, separator, _ in pairs):
            raise ValueError(f"expected n1=HOST:PORT,n2=HOST:PORT, got {value!r}")
        items = [(node.strip(), address) for node, _, address in pairs]
    elif isinstance(value, dict):
        items = list(value.items())
    else:
        raise ValueError(f"expected n1=HOST:PORT,… or a table, got {value!r}")
    cluster = {parse_node_id(node): parse_address(address) for node, address in items}
    if len(cluster) < len(items):
        raise ValueError("duplicate node id")
    return cluster


@dataclass(frozen=True, slots=True)
class Choice:
    """A case-insensitive parser that accepts one of `words`.

    The items of a comma-separated word, such as `compact,delete`, may come in any order.
    """

    words: tuple[str, ...]
    others: Mapping[str, str] = field(default_factory=dict)
    """Accepted aliases, each mapped to its canonical word."""

    def __call__(self, value: object) -> str:
        given = _split_list(str(value))
        for word in (*self.words, *self.others):
            if _split_list(word) == given:
                return self.others.get(word, word)
        raise ValueError(f"expected one of {', '.join(self.words)}; got {value!r}")


def _split_list(text: str) -> list[str]:
    return sorted(part.strip() for part in text.lower().split(","))


@dataclass(frozen=True, slots=True)
class Number:
    """A parser for a whole number from `low` to `high`."""

    low: int
    high: int
    parse: Callable[[str], int] = parse_count
    show: Callable[[int], str] = str
    """Formatter of a number as text; the inverse of `parse`."""
    metavar: str = "N"

    def __call__(self, value: object) -> int:
        if isinstance(value, bool) or not isinstance(value, int | str):
            raise ValueError(
                f"expected an integer or a string such as '64MiB' or '7d', got {value!r}"
            )
        number = value if isinstance(value, int) else self.parse(value)
        if not self.low <= number <= self.high:
            low, high = self.show(self.low), self.show(self.high)
            raise ValueError(f"{value!r} is outside the range {low} … {high}")
        return number


def size(low: int, high: int) -> Number:
    return Number(low, high, parse_size, size_text, "SIZE")


def duration(low: int, high: int) -> Number:
    return Number(low, high, parse_duration_ms, duration_text, "TIME")


def parse_memory_limit(value: object) -> int | None:
    """Return a size in bytes; None for `auto`, and 0 for `off`."""
    word = str(value).strip().lower()
    if word == "auto":
        return None
    if word in ("off", "false", "0"):  # YAML reads `off` as false
        return 0
    try:
        return size(1 << 20, 1 << 50)(value)
    except ValueError as error:
        raise ValueError(f"expected auto, off or a size: {error}") from None


def parse_feature_level(value: object) -> int:
    """Return a level at which this build can hold a cluster: the base level, or a higher one below
    the newest.
    """
    from ..replication import levels  # its imports would slow the start of commands

    if not re.fullmatch(r"[0-9]{1,9}", str(value).strip()):
        raise ValueError(f"expected a feature level, such as {levels.BASE_LEVEL}, got {value!r}")
    level = int(str(value))
    if level < levels.BASE_LEVEL:
        raise ValueError(
            f"expected at least {levels.BASE_LEVEL}, got {level}: if the setting remains from an"
            " earlier upgrade, first complete that upgrade by removing it from all nodes"
        )
    if level >= levels.NEWEST_LEVEL:
        raise ValueError(
            f"{level} holds nothing, because this release's newest level is {levels.NEWEST_LEVEL}:"
            f" to keep the upgrade reversible, set {levels.BASE_LEVEL}, the level before it"
        )
    return level
