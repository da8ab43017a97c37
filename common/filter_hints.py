"""Advice on filters that are valid, but probably not what was meant; for the shell and the web UI.

Such a filter keeps its literal meaning. A hint shows the spelling that works.
"""

from __future__ import annotations

import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from .log_levels import LEVELS, normalized_level
from .spelling import ALIKE, parts_of, similarity
from .where import (
    Comparison,
    FieldTerm,
    Groups,
    TermLiteral,
    WhereTerm,
    is_number,
    number_in_text,
    parse_literal,
    source_named,
)

SAMPLE_RECORDS: Final = 20
SAMPLE_BYTES: Final = 64 << 10
_HINTS_MAX: Final = 5
_NAMES_MAX: Final = 300
"""Limit on the names that a misspelled one is compared with."""
_DEPTH_MAX: Final = 3
_NAME_CHARS_MAX: Final = 250
_ELEMENT: Final = re.compile(r"/(?:\*|[0-9]+)(?:/|$)")
_STATUS_CLASS: Final = re.compile(r"[1-5](?:xx|XX)")
_NEXT_TERM: Final = re.compile(r"(?<![\s,;&])[\s,;&]++(?=[\w./:-]++(?:!?=|~?[<>]=?-?[0-9]))")
_FIRST_COMPARISON: Final = re.compile(r"[\w./:-]++~?[<>]-?[0-9][0-9.]*+[\s,;&]")
_QUOTED_COMPARISON: Final = re.compile(r'"[^"]*+"[<>]=?-?[0-9][0-9.]*+')
_PATTERN: Final = re.compile(r"[|*]|\.[+?]|^\^|\$$|\\[bdsw.]|\[\w-\w|^%|%$")
_CLEAR_PATTERN: Final = re.compile(r"\w\\?\|\w|\.[*+]|^\*\w|\w\*$")
"""Stricter than `_PATTERN`, for a hint that is shown even if records match."""

Types: TypeAlias = Mapping[str, set[str]]
"""The types of a sample's values by name: `number`, also if a text spells it, or `other`."""
Renamed: TypeAlias = Callable[[str], str]
"""A function that returns the text of one term with another name."""


class Hint(NamedTuple):
    text: str
    always: bool = False
    """True to show it even if records match, since they are probably the wrong ones."""


def filter_hints(
    groups: Groups | None,
    level: str | None = None,
    contains: str | None = None,
    sample: Sequence[tuple[Any, Mapping[str, str]]] = (),
    *,
    is_shell: bool,
    excludes: str | Sequence[str] | None = None,
    indexes: Collection[str] = (),
    of_levels: bool = True,
) -> list[Hint]:
    """Return hints for a filter. `sample` has the values and headers of some recent records.

    `indexes` has names of secondary indexes. Without `of_levels`, levels get no hint.
    """
    fields = [field for value, _ in sample for field in _document(value).items()]
    members = {name for name, _ in fields} | {*indexes}
    arrays = {name for name, raw in fields if bytes(raw).startswith(b"[")} - {*indexes}
    nested = {name for name, raw in fields if bytes(raw).startswith((b"{", b"["))}
    headers = {name for _, each in sample for name in each} - members
    names = [*sorted(members), *(f"header:{name}" for _, each in sample for name in each)]
    known = dict.fromkeys([*names, *dict(_paths(fields))])
    types = _types_by_name(fields, sample)
    hints = []
    for term in (term for group in groups or () for term in group):
        if isinstance(term, FieldTerm) and (text := _syntax_hint(term, is_shell)) is not None:
            hints.append(Hint(text, always=True))
            continue
        renamed = partial(_renamed, term, is_shell)
        text = None
        if term.name not in members:
            candidates = _names_of_type(term, known, types)
            text = _name_hint(term, renamed, members & {*candidates}, headers, candidates, nested)
        if text:
            hints.append(Hint(text))
        if term.name in arrays:
            path = source_named(term.name, {}).removeprefix("value:")
            hints.append(Hint(f"{term.name} is an array: write {renamed(f'{path}/*')}"))
        if isinstance(term, FieldTerm):
            hints += map(Hint, _number_hints(term, fields, is_shell))
            hints += map(Hint, _value_hints(term, is_shell, of_levels))
            hints += map(Hint, _file_hints(term, fields))
        elif text := _comparison_hint(term, fields, is_shell):
            hints.append(Hint(text))
    if "level" in headers and (least := normalized_level(level or "")):
        cure = f"header:level={','.join(LEVELS[LEVELS.index(least) :])}"
        text = f"these records have their level in a header: write {cure}"
        hints.append(Hint(f"{text}, or log with LogHandler(json=True)"))
    if contains and _PATTERN.search(contains):
        hints.append(Hint("the text is literal, not a regular expression or a wildcard"))
    if contains and '": ' in contains:
        hints.append(Hint("stored JSON may have no space after a colon: filter by NAME=VALUE"))
    excluded = [excludes] if isinstance(excludes, str) else excludes or ()
    if any(map(_CLEAR_PATTERN.search, excluded)):
        text = "the excluded text is literal, not a regular expression or a wildcard"
        hints.append(Hint(text, always=True))
    return [*dict.fromkeys(hints)][:_HINTS_MAX]


def _syntax_hint(term: FieldTerm, is_shell: bool) -> str | None:
    """Return a hint for the syntax of another language. Quoted values are meant as they are."""
    head = term.name + ("!=" if term.is_negated else "=")
    bare = ",".join(each.text for each in term.values if not each.is_text)
    if term.name.startswith("{"):
        typed = ",".join(str(each) if each.is_text else each.text for each in term.values)
        terms, _, rest = typed.partition("}")
        text = f"a filter has no braces: write {head[1:]}{_NEXT_TERM.sub(' ', terms.rstrip(','))}"
        option = "--contains" if is_shell else "the text search"
        return f"{text}, and use {option} for |=" if "|=" in rest else text
    if term.name.startswith("("):
        return f"a filter has no parentheses: for either of two values write {head[1:]}A,B"
    if term.name.endswith(" ") and bare.startswith(" "):
        meant = term._replace(name=term.name.strip(), values=(parse_literal(bare.strip(" '")),))
        return f"= has no spaces around it: write {meant}"
    if bare.startswith("="):
        return f"a term has a single =: write {head}{bare.lstrip('=')}"
    if bare[:1] in ("<", ">") and is_number(bare[1:]) and not term.is_negated:
        meant_text = _renamed(Comparison("", f"{bare[0]}=", bare[1:]), is_shell, term.name)
        return f"this matches the text {bare}; to compare numbers, write {meant_text}"
    if _QUOTED_COMPARISON.fullmatch(head + bare):
        return f"this is an equality on {term.name}; in a compared name, write = as \\u003d"
    if (_NEXT_TERM.search(bare) and "?" not in bare) or _FIRST_COMPARISON.match(term.name):
        terms = _NEXT_TERM.sub(" ", head + bare)
        apart = "are separate arguments, without quotes" if is_shell else "are separated by spaces"
        if is_shell and {"<", ">"} & {*terms}:
            apart, terms = "are separate arguments", shlex.join(terms.split())
        return f"this is one term on {term.name}; terms {apart}: {terms}"
    return None


def _renamed(term: WhereTerm, is_shell: bool, name: str) -> str:
    """Return the term with another name. A shell takes an unquoted comparison for a redirection."""
    text = str(term._replace(name=name))
    return shlex.quote(text) if is_shell and isinstance(term, Comparison) else text


def _types_by_name(
    fields: Sequence[tuple[str, Any]], sample: Sequence[tuple[Any, Mapping[str, str]]]
) -> Types:
    types: defaultdict[str, set[str]] = defaultdict(set)
    for name, raw in [*fields, *_paths(fields)]:
        text = bytes(raw).decode(errors="replace")
        if number_in_text(text.strip('"')) is not None:
            types[name].add("number")
        elif text != "null":
            types[name].add("other")
    for _, headers in sample:
        for name, text in headers.items():
            types[f"header:{name}"].add("number" if is_number(text) else "other")
    return types


def _names_of_type(term: WhereTerm, known: Iterable[str], types: Types) -> Collection[str]:
    """Return the term's own name if it is known, and the names whose values it could match."""
    own = term.name.removeprefix("value:")
    wanted = {"number"}
    if isinstance(term, FieldTerm) and not any(is_number(value.text) for value in term.values):
        wanted = {"other"}

    def fits(name: str) -> bool:
        if name == own or name not in types or wanted & types[name]:
            return True
        # Any value may be a text's, so the same letters in another order are a typo.
        return isinstance(term, FieldTerm) and sorted(name.lower()) == sorted(own.lower())

    return dict.fromkeys(filter(fits, known))


def _comparison_hint(
    term: Comparison, fields: Sequence[tuple[str, Any]], is_shell: bool
) -> str | None:
    """Return a hint if the compared field has a text that is not a number in the sample."""
    for raw in _values_at(source_named(term.name, {}).removeprefix("value:"), fields):
        text = bytes(raw).decode(errors="replace")
        if not text.startswith('"'):
            continue
        if number_in_text(text.strip('"')) is None:
            hint = f"{term.name} is text, such as {text:.40}, and only numbers can be compared"
            option = "--level" if is_shell else "the choice of a lowest level"
            return f"{hint}; for levels, use {option}" if term.name == "level" else hint
    return None


def _number_hints(
    term: FieldTerm, fields: Sequence[tuple[str, Any]], is_shell: bool
) -> Iterator[str]:
    """Yield a hint if the sample has numbers as text, in another notation than the term's."""
    if term.is_negated:
        return
    values = _values_at(source_named(term.name, {}).removeprefix("value:"), fields)
    quoted = (bytes(raw).decode(errors="replace") for raw in values)
    texts = [each[1:-1] for each in quoted if each.startswith('"')]
    numeric = [each for each in texts if number_in_text(each) is not None]
    for number in (value.text for value in term.values if is_number(value.text)):
        if not numeric or number in numeric:
            continue
        equal = [each for each in numeric if number_in_text(each) == number_in_text(number)]
        decimals = {len(each.partition(".")[2]) for each in numeric}
        if equal or len(number.partition(".")[2]) not in decimals:
            ends = (Comparison("", sign, number) for sign in (">=", "<="))
            meant = " ".join(_renamed(end, is_shell, term.name) for end in ends)
            example = (equal or numeric)[0]
            yield f'{term.name} is text, such as "{example:.40}": for its number, write {meant}'


def _file_hints(term: FieldTerm, fields: Sequence[tuple[str, Any]]) -> Iterator[str]:
    """Yield a hint if the term has a relative path where `cute ship` has stored absolute ones."""
    is_absolute = all(value.text.startswith("/") for value in term.values)
    if term.name != "file" or term.is_negated or is_absolute:
        return
    paths = [bytes(raw).decode(errors="replace") for raw in _values_at("/file", fields)]
    if paths and all(path.startswith('"/') for path in paths):
        yield f"file is an absolute path, such as {paths[0]:.100}: write the whole path"


def _values_at(pointer: str, fields: Sequence[tuple[str, Any]]) -> list[Any]:
    """Return the undecoded values that a JSON pointer without arrays selects in the fields."""
    found: list[Any] = []
    for part in pointer.split("/")[1:]:
        wanted = part.replace("~1", "/").replace("~0", "~")
        found = [raw for name, raw in fields if name == wanted]
        fields = [field for raw in found for field in _document(raw).items()]
    return found


def _name_hint(
    term: WhereTerm,
    renamed: Renamed,
    members: set[str],
    headers: set[str],
    known: Collection[str],
    nested: set[str],
) -> str | None:
    """Return a hint for an unknown name. `nested` names the sample's objects and arrays."""
    name = term.name
    if name in headers:
        return f"{name} is a header of these records: write {renamed(f'header:{name}')}"
    if name.startswith(("/", "header:", "value:")):
        return _spelling_hint(term, renamed, known)
    plain = name.removeprefix("$").lstrip(".").strip()
    if meant := min((each for each in members if each.lower() == plain.lower()), default=None):
        return f"these records have the field {meant}: write {renamed(meant)}"
    path = re.sub(r"\[([0-9*]*)\]", lambda found: f".{found[1] or '*'}", plain).split(".")
    if path != [name]:
        meant = "/" * (len(path) > 1) + "/".join(path)
        hint = f"dots and brackets are part of a name; for a path write {renamed(meant)}"
        if meant in known or "[" in name:
            return hint
        # Names such as `exception.type` are ordinary, and a sample often lacks them.
        is_path = plain != name or path[0] in nested
        return _spelling_hint(term, renamed, known) or (hint if is_path else None)
    return _spelling_hint(term, renamed, known)


def _spelling_hint(term: WhereTerm, renamed: Renamed, known: Collection[str]) -> str | None:
    """Return a hint with the most similar name, if the records lack the term's own."""
    name = term.name.removeprefix("value:")
    if (meant := _similar_name(name, known)) is None:
        return None
    unit = f", with the number in the unit of {meant}" if isinstance(term, Comparison) else ""
    return f"the newest records have no {name}, but {meant}: write {renamed(meant)}{unit}"


def similar_field(name: str, sample: Sequence[tuple[Any, Mapping[str, str]]]) -> str | None:
    """Return the field of a sample's values that a misspelled name probably means."""
    fields = [field for value, _ in sample for field in _document(value).items()]
    return _similar_name(name, dict.fromkeys([*dict(fields), *dict(_paths(fields))]))


def _similar_name(name: str, known: Collection[str]) -> str | None:
    if name in known or name.count("/") > _DEPTH_MAX or _ELEMENT.search(name):
        return None
    parts = parts_of(_words(name))
    scores = {each: similarity(parts, parts_of(_words(each))) for each in islice(known, _NAMES_MAX)}
    meant = max(scores, key=scores.__getitem__, default=None)
    return None if meant is None or scores[meant] < ALIKE else meant


def _words(name: str) -> str:
    return name.removeprefix("header:").lstrip("/").replace("/", ".")


def _paths(fields: Iterable[tuple[str, Any]], parent: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the JSON pointer and value of each field, and of the members of objects."""
    for name, raw in fields:
        path = f"{parent}/{name[:_NAME_CHARS_MAX].replace('~', '~0').replace('/', '~1')}"
        yield path, raw
        if path.count("/") < _DEPTH_MAX and bytes(raw).startswith(b"{"):
            yield from _paths(_document(raw).items(), path)


def _value_hints(term: FieldTerm, is_shell: bool, of_levels: bool) -> Iterator[str]:
    if (
        of_levels
        and term.name == "level"
        and len(term.values) == 1
        and normalized_level(text := term.values[0].text)
    ):
        option = f"--level {text}" if is_shell else "the choice of a lowest level"
        cure = f"{option} matches every spelling, and higher levels"
        yield f"level={text} matches only that spelling; {cure}"
    if any(each.text.startswith(" ") and not each.is_text for each in term.values[1:]):
        yield "a comma separates values; to match it, use --text"
    for text in (each.text for each in term.values if not each.is_text):
        quoted = term._replace(values=(TermLiteral(text.strip("'"), True),))
        if _STATUS_CLASS.fullmatch(text) and not term.is_negated:
            low = int(text[0]) * 100
            ends = Comparison("", ">=", str(low)), Comparison("", "<", str(low + 100))
            meant = " ".join(_renamed(end, is_shell, term.name) for end in ends)
            yield f"values are literal: for a range of numbers, write {meant}"
        elif text.startswith("'") and text.endswith("'"):
            yield f"single quotes are part of a value: write {quoted}"
        elif text.startswith("~") or _PATTERN.search(text):
            option = "--contains" if is_shell else "the text search"
            yield f"values are literal: separate alternatives by commas, or use {option} for a part"


def _document(value: Any) -> dict[str, Any]:
    with suppress(ValueError, msgspec.MsgspecError, RecursionError):
        if value and len(value) <= SAMPLE_BYTES:
            return msgspec.json.decode(value, type=dict[str, msgspec.Raw])
    return {}
