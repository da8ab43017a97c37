"""The filter `where`, such as `level=ERROR,FATAL service!=mail or ms>2000`: its one parser.

Terms are joined by spaces or `and`, and `or` starts another group. A name or value in double quotes
is a JSON string. Whether a bare value is text or a number depends on the field's source, so the
parser leaves that open.

A word's first `=` makes it an equality, unless `<` or `>` precedes it. So `a>b=1` has the name
`a>b`, and `a=>1` the value `>1`. Only the remaining words can be comparisons.

A `~` may precede a comparison's operator, as in `status~>=500`, and has no effect.
"""

from __future__ import annotations

import json
import math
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
_COMPARISON: Final = re.compile(rf"({_QUOTED}|[^<>]*?)(~?[<>]=?)(.*)", re.DOTALL)
_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)((?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?)")
_DECIMAL: Final = re.compile(
    r"[+-]?(?:([0-9]++)|(?:[0-9]++\.?+[0-9]*+|\.[0-9]++)(?:[eE][+-]?[0-9]++)?)"
)
_DECIMAL_CHARS_MAX: Final = 400
_VALUE: Final = re.compile(rf"({_QUOTED}|[^,]*)(?:,|\Z)", re.DOTALL)
_BARE_NAME: Final = re.compile(r'[^\s"=!<>~]+')
_NAME: Final = re.compile(f"{_QUOTED}|{_BARE_NAME.pattern}")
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
    """A term: the field `name` has one of `values`; if `is_negated`, none of them.

    Cursors hold a digest of its fields, which must be the same on nodes of all versions.
    """

    name: str
    values: tuple[TermLiteral, ...]
    is_negated: bool = False

    def __str__(self) -> str:
        operator = "!=" if self.is_negated else "="
        return f"{_name_text(self.name)}{operator}{','.join(map(str, self.values))}"


class Comparison(NamedTuple):
    """A term: the field `name` has a number that is `<`, `<=`, `>` or `>=` the `bound`."""

    name: str
    operator: str
    """The operator as it was written, with or without `~`."""
    bound: str
    """A finite number, as JSON writes it."""

    def __str__(self) -> str:
        # Even within quotes, a `=` would make the word an equality.
        return _name_text(self.name).replace("=", "\\u003d") + self.operator + self.bound


WhereTerm: TypeAlias = FieldTerm | Comparison
Groups: TypeAlias = tuple[tuple[WhereTerm, ...], ...]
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

    With `is_text`, all that follows `=` or `!=` is one text, including its quotes and commas.
    """
    groups: list[list[WhereTerm]] = [[]]
    for word in words:
        if (found := _TERM.fullmatch(word)) and not found[1].endswith(("<", ">")):
            name, operator, typed = found.groups()
            values = (TermLiteral(typed, True),) if is_text else _parse_values(typed)
            groups[-1].append(FieldTerm(_parse_name(name, word), values, operator == "!="))
        elif found := _COMPARISON.fullmatch(word):
            groups[-1].append(_parse_comparison(found))
        elif word.lower() == "or":
            groups.append([])
        elif word.lower() != "and":
            raise ValueError(
                "expected NAME=VALUE, NAME!=VALUE, a comparison such as NAME>=5 or the word `or`,"
                f" got {word!r:.80}. An operator has no spaces around it."
                " Quote a value that has spaces; `contains` searches for text"
            )
    if len(groups) > 1 and not all(groups):
        raise ValueError("`or` must be between terms such as NAME=VALUE")
    return tuple(map(tuple, groups))


def _parse_name(typed: str, word: str) -> str:
    if not typed or typed[-1] in "!~":
        raise ValueError(f"expected a name and then =, !=, <, <=, > or >=; got {word!r:.80}")
    return parse_literal(typed).text


def _parse_comparison(found: re.Match[str]) -> Comparison:
    word, (typed, operator, bound) = found[0], found.groups()
    name = _parse_name(typed, word)
    if typed != typed.strip() or any(map(str.isspace, bound)):
        raise ValueError(f"expected one comparison without spaces, as in ms>5; got {word!r:.80}")
    if not is_number(bound):
        raise ValueError(
            f"expected one number after {operator}, such as 500, -0.5 or 1e6, without quotes or a"
            f" unit; got {word!r:.80}. Only numbers can be compared; a range is two terms"
        )
    return Comparison(name, operator, bound)


def is_number(text: str) -> bool:
    """Return whether the text is a JSON number: any integer, or a float that is not infinite."""
    found = _NUMBER.fullmatch(text)
    return found is not None and (not found[1] or math.isfinite(float(text)))


def number_in_text(text: str) -> int | float | None:
    """Return the finite decimal number that the whole text spells, such as `007` or `-.5`."""
    if len(text) > _DECIMAL_CHARS_MAX:
        return None
    if text.isdigit() and text.isascii():  # the usual case, and much faster than the pattern
        return int(text)
    found = _DECIMAL.fullmatch(text)
    if found is None:
        return None
    if found[1]:
        return int(text)
    number = float(text)
    return number if math.isfinite(number) else None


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


def _name_text(name: str) -> str:
    return name if _BARE_NAME.fullmatch(name) else _quote(name)


def first_name(text: str) -> str:
    """Return the first field name of a filter that `where_text` has written, however long."""
    found = _NAME.match(text)
    return parse_literal(found[0]).text if found else ""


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
