"""Fields from the options `--pattern` and `--field`."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from msgspec import Raw

from cute_logger.common.log_levels import LEVELS, normalized_level
from cute_logger.common.units import quote_short
from cute_logger.node.log_lines.formats import level_named

Pattern = Callable[[str], dict[str, Any]]
"""A function that returns the fields in a text."""

_NUMBER: Final = re.compile(r"-?(?:0|[1-9]\d{0,18})(?:\.\d{1,18})?", re.ASCII)
_ALWAYS_TEXT: Final = frozenset({"time", "logger", "service", "message"})


def parse_field(text: str) -> tuple[str, Any]:
    """Return the name and value of NAME=VALUE. Raises ValueError."""
    name, _, value = text.encode(errors="replace").decode().partition("=")
    if not (name.strip() and value):
        raise ValueError(f"expected NAME=VALUE, got {quote_short(text)}")
    if name == "level" and not normalized_level(value):
        raise ValueError(f"expected a level of {', '.join(LEVELS)}, got {quote_short(value)}")
    return name.strip(), _typed(name, value)


def compile_pattern(expression: str) -> Pattern:
    """Compile a regular expression whose named groups become fields. Raises ValueError."""
    try:
        import re2
    except ImportError:
        raise ValueError("patterns need RE2: pip install google-re2") from None
    options = re2.Options()
    options.log_errors = False
    try:
        compiled = re2.compile(expression.encode(), options)
    except re2.error as error:
        reason = error.args[0]
        reason = reason.decode(errors="replace") if isinstance(reason, bytes) else reason
        raise ValueError(f"invalid RE2 expression: {reason}") from None
    groups = sorted((number, name.decode()) for name, number in compiled.groupindex.items())
    if not groups:
        example = r"(?P<order>\d+)"
        raise ValueError(f"expected a named group such as {example}, got {quote_short(expression)}")

    def search(text: str) -> dict[str, Any]:
        if not (found := compiled.search(text.encode())):
            return {}
        values = ((name, found[number]) for number, name in groups)
        return {name: _typed(name, raw.decode(errors="replace")) for name, raw in values if raw}

    return search


def _typed(name: str, text: str) -> Any:
    """Return a value as the filter NAME=TEXT finds it: digits are a number."""
    if name == "level":
        return level_named(text) or text.upper()
    return Raw(text) if name not in _ALWAYS_TEXT and _NUMBER.fullmatch(text) else text
