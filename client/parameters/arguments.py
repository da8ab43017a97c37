"""Argument validation. Each function returns the valid value, or raises a TypeError or ValueError
that names the argument.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from math import inf

from ...common.client_names import NAME_CHARS_MAX
from ...common.partitions import is_global_order, order_name, order_patterns
from ..protocol.batches import CODECS
from ..protocol.wire import GROUP_NAME, IDEMPOTENCY_KEY, INDEX_NAME, PATTERN, STREAM_NAME

INTEGER_MAX = 2**63 - 1


def checked_stream(name: object) -> str:
    return _checked_name("stream", name)


def checked_patterns(names: object, kind: str = "stream") -> str:
    """Return names and patterns, from a list or comma-separated, as one sorted string."""
    given = ",".join(checked_items(f"{kind}s", names, str))
    patterns = {each.strip() for each in given.split(",")}
    for each in patterns:
        if not PATTERN.fullmatch(each):
            raise ValueError(
                f"{kind}s: {each!r} is not a valid {kind} name or pattern (* is a wildcard)"
            )
    return ",".join(sorted(patterns))


def checked_position(name: object) -> str:
    """Validate and return the name under which a group's offset is stored: a stream name or, for
    the global order, `@` followed by the sorted stream patterns.
    """
    if not (isinstance(name, str) and is_global_order(name)):
        return checked_stream(name)
    if len(name) > 1000:
        raise ValueError("streams: a group's patterns exceed the limit of 1,000 characters")
    return order_name(checked_patterns(order_patterns(name)))


def checked_group(name: object) -> str:
    return _checked_name("group", name)


def checked_index(name: object) -> str:
    if not isinstance(name, str):
        raise TypeError(f"index: expected a name, got {type(name).__name__}")
    if not INDEX_NAME.fullmatch(name):
        raise ValueError(f"index: {name!r} does not match [a-z0-9][a-z0-9._-]{{0,63}}")
    return name


def _checked_name(what: str, name: object) -> str:
    if not isinstance(name, str):
        raise TypeError(f"{what}: expected a name, got {type(name).__name__}")
    if not (GROUP_NAME if what == "group" else STREAM_NAME).fullmatch(name):
        raise ValueError(
            f"{what}: {name!r} is not a valid name: use up to 249 letters, digits and . _ -"
        )
    return name


def checked_member(member: object) -> str:
    if not isinstance(member, str):
        raise TypeError(f"member: expected a str, got {type(member).__name__}")
    if not 1 <= len(member) <= 256:
        raise ValueError(f"member: expected 1 to 256 characters, got {len(member)}")
    return member


def checked_key(key: object, name: str = "idempotency_key") -> str:
    """Return `key` if it is valid in an HTTP header."""
    if not isinstance(key, str):
        raise TypeError(f"{name}: expected a str, got {type(key).__name__}")
    if not IDEMPOTENCY_KEY.fullmatch(key):
        raise ValueError(f"{name}: expected 1 to 256 visible ASCII characters")
    return key


def checked_config(config: object) -> dict[str, int | str | bool]:
    if not isinstance(config, Mapping):
        raise TypeError(f"config: expected a mapping, got {type(config).__name__}")
    for name, value in config.items():
        if not isinstance(name, str) or not isinstance(value, int | str):
            raise TypeError(
                f"config: expected str names and int, str or bool values, got {name!r}: {value!r}"
            )
    return dict(config)


def checked_timeout(seconds: object) -> float:
    if not isinstance(seconds, (int, float)) or isinstance(seconds, bool):
        raise TypeError(f"timeout: expected a number of seconds, got {type(seconds).__name__}")
    if not 0 < seconds < inf:
        raise ValueError(f"timeout: expected a positive number of seconds, got {seconds}")
    return float(seconds)


def checked_application_name(name: object) -> str | None:
    if name is None:
        return None
    if not isinstance(name, str):
        raise TypeError(f"application_name: expected a str, got {type(name).__name__}")
    name = name.strip()
    if not (0 < len(name) <= NAME_CHARS_MAX and name.isascii() and name.isprintable()):
        expected = f"1 to {NAME_CHARS_MAX} printable ASCII characters"
        raise ValueError(f"application_name: expected {expected}, got {name[:200]!r}")
    return name


def checked_token(token: object) -> str | None:
    """Return `token`, by default the variable CUTE_TOKEN. Error messages never show the token."""
    if token is None:
        token = os.environ.get("CUTE_TOKEN") or None
    if token is None:
        return None
    if not isinstance(token, str):
        raise TypeError(f"token: expected a str, got {type(token).__name__}")
    token = token.strip()  # files end with a newline
    if not re.fullmatch(r"[\x21-\x7e]{1,1024}", token):
        raise ValueError("token: expected 1 to 1024 visible ASCII characters")
    return token


def checked_offset(name: str, value: object) -> int:
    """Return `value` if it is an int; offsets may be negative."""
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{name}: expected an int, got {type(value).__name__}")
    if abs(value) > INTEGER_MAX:
        raise ValueError(f"{name}: {value} exceeds 2**63 - 1")
    return value


def checked_count(name: str, value: object, *, least: int = 0) -> int:
    number = checked_offset(name, value)
    if number < least:
        raise ValueError(f"{name}: expected {least} or more, got {number}")
    return number


def checked_min_index(index: object, name: str = "after") -> int:
    """Return the Raft index that a read must include, or 0 for None."""
    return 0 if index is None else checked_count(name, index)


def checked_compression(compression: object) -> str | None:
    if compression is None:
        return None
    if not isinstance(compression, str):
        raise TypeError(f"compression: expected a str, got {type(compression).__name__}")
    checked_choice("compression", compression, tuple(CODECS))
    return compression


def checked_items[T](name: str, value: object, kind: type[T]) -> list[T]:
    """Return the items of `value` as a list; a single `kind` becomes a list of one."""
    items = [value] if isinstance(value, kind) else value
    if isinstance(items, Iterable) and not isinstance(items, str | bytes):
        items = [*items]
        if all(isinstance(item, kind) for item in items):
            return items
    raise TypeError(f"{name}: expected a list of {kind.__name__}, got {value!r:.100}")


def checked_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise ValueError(f"{name}: expected one of {', '.join(choices)}, got {value!r}")
