"""The filter `where`, such as `level=ERROR,FATAL service!=mail or tag=urgent`: its one parser.

Terms are joined by spaces or `and`, and `or` starts another group. A name or value in double quotes
is a JSON string. Whether a bare value is text or a number depends on the field's source, so the
parser leaves that open.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple, TypeAlias

import msgspec

from .log_levels import LEVELS, SPELLINGS, normalized_level

WHERE_CHARS_MAX: Final = 4096
TERMS_MAX: Final = 100
NAMES_MAX: Final = 16
"""Maximum number of different names in a filter; each may cost one more parse of a record."""

_QUOTED: Final = r'"(?>[^"\\]|\\.)*+"'
_WORD: Final = re.compile(rf"(?:{_QUOTED}|\S)+", re.DOTALL)
_TERM: Final = re.compile(rf"({_QUOTED}|[^=]*?)(!?=)(.*)", re.DOTALL)
_VALUE: Final = re.compile(rf"({_QUOTED}|[^,]*)(?:,|\Z)", re.DOTALL)
_BARE_NAME: Final = re.compile(r'[^\s"=!<>~]+')
_BARE_VALUE: Final = re.compile(r'[^\s",]*')
_string: Final = msgspec.json.Decoder(str).decode


class TermLiteral(NamedTuple):
    """A term's value, without its quotes."""

    text: str
    is_text: bool
    """True if it is text even where it looks like a number, `true`, `false` or `null`."""

    def __str__(self) -> str:
        is_bare = not self.is_text and _BARE_VALUE.fullmatch(self.text)
        return self.text if is_bare else _quote(self.text)


class FieldTerm(NamedTuple):
    """A term: the field `name` has one of `values`; if `is_negated`, none of them."""

    name: str
    values: tuple[TermLiteral, ...]
    is_negated: bool = False

    def __str__(self) -> str:
        name = self.name if _BARE_NAME.fullmatch(self.name) else _quote(self.name)
        return f"{name}{'!=' if self.is_negated else '='}{','.join(map(str, self.values))}"


Groups: TypeAlias = tuple[tuple[FieldTerm, ...], ...]
"""A parsed filter: a record matches if it matches all terms of any group."""


@lru_cache(maxsize=128)
def parse_where(text: str) -> Groups:
    """Parse a filter; a blank one matches every record. Raises ValueError."""
    if len(text) > WHERE_CHARS_MAX:
        raise ValueError(f"expected at most {WHERE_CHARS_MAX} characters, got {len(text)}")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"expected text in UTF-8, got {text!r:.80}") from None
    groups = parse_words(_WORD.findall(text))
    if (count := sum(map(len, groups))) > TERMS_MAX:
        raise ValueError(f"expected at most {TERMS_MAX} terms, got {count}")
    if (count := len(field_names(groups))) > NAMES_MAX:
        raise ValueError(f"expected at most {NAMES_MAX} different names, got {count}")
    return groups


def parse_words(words: Iterable[str], *, is_text: bool = False) -> Groups:
    """Parse a filter that a shell has split into words. Raises ValueError.

    With `is_text`, all that follows `=` is one text, including its quotes and commas.
    """
    groups: list[list[FieldTerm]] = [[]]
    for word in words:
        if found := _TERM.fullmatch(word):
            name, operator, typed = found.groups()
            values = (TermLiteral(typed, True),) if is_text else _parse_values(typed)
            groups[-1].append(FieldTerm(_parse_name(name, word), values, operator == "!="))
        elif word.lower() == "or":
            groups.append([])
        elif word.lower() != "and":
            raise ValueError(
                f"expected NAME=VALUE, NAME!=VALUE or the word `or`, got {word!r:.80}."
                " Quote a value that has spaces; `contains` searches for text"
            )
    if len(groups) > 1 and not all(groups):
        raise ValueError("`or` must be between terms such as NAME=VALUE")
    return tuple(map(tuple, groups))


def _parse_name(typed: str, word: str) -> str:
    if not typed or typed[-1] in "!<>~":
        raise ValueError(f"expected a name and then = or !=, the only operators; got {word!r:.80}")
    return parse_literal(typed).text


def _parse_values(typed: str) -> tuple[TermLiteral, ...]:
    values = []
    for found in _VALUE.finditer(typed):
        values.append(parse_literal(found[1]))
        if found.end(1) == len(typed):
            break
    return tuple(values)


def parse_literal(typed: str) -> TermLiteral:
    """Parse one value: a JSON string is text, and anything else is left as it is."""
    if typed.startswith('"'):
        with suppress(msgspec.DecodeError, UnicodeError):
            return TermLiteral(_string(typed), True)
    return TermLiteral(typed, False)


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def where_text(groups: Groups) -> str:
    """Return the filter as the text that `parse_where` reads."""
    return " or ".join(" ".join(map(str, group)) for group in groups)


def field_names(groups: Groups) -> list[str]:
    """Return the different names in a filter, in order."""
    return [*dict.fromkeys(term.name for group in groups for term in group)]


@lru_cache(maxsize=128)
def level_term(least: str) -> FieldTerm:
    """Return the term for a `level` of `least` or above, in any spelling. Raises ValueError."""
    if (level := normalized_level(least)) is None:
        raise ValueError(f"expected one of {', '.join(LEVELS).lower()}; got {least!r:.80}")
    levels = LEVELS[LEVELS.index(level) :]
    names = [name for each in levels for name in SPELLINGS[each]]
    numbers = [str(each) for each in range(100) if normalized_level(str(each)) in levels]
    texts = [*names, *map(str.upper, names), *map(str.title, names), *numbers]
    values = [TermLiteral(each, True) for each in texts] + [
        TermLiteral(each, False) for each in numbers
    ]
    return FieldTerm("level", tuple(values))


def source_named(name: str, indexes: Mapping[str, str]) -> str:
    """Return the source that a name means, such as `value:/level`.

    `indexes` has the source of each secondary index, by name.
    """
    if name in indexes:
        return indexes[name]
    if name.startswith(("header:", "value:")):
        return name
    if name.startswith("/"):
        return f"value:{name}"
    return "value:/" + name.replace("~", "~0").replace("/", "~1")
