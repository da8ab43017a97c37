"""The syntax of comparisons, which must not change the meaning of any other filter."""

from __future__ import annotations

import json
import re
from collections import Counter
from random import Random
from typing import Any

import msgspec
import pytest

from cute_logger.common.where import Comparison, parse_where, parse_words, where_text
from support.extent import extent
from support.seeds import seeds

# The grammar without comparisons. It is frozen: never adapt it to the parser.
QUOTED = r'"(?>[^"\\]|\\.)*+"'
WORD = re.compile(rf"(?:{QUOTED}|\S)+", re.DOTALL)
TERM = re.compile(rf"({QUOTED}|[^=]*?)(!?=)(.*)", re.DOTALL)
VALUE = re.compile(rf"({QUOTED}|[^,]*),", re.DOTALL)

PIECES = [
    *'aab15<<>>===!~",* \\-.',
    '"a"',
    '"a>"',
    '"="',
    '" "',
    " or ",
    " and ",
    ">=",
    "<=1",
    ">5",
]


def reference_literal(typed: str) -> tuple[str, bool]:
    try:
        return (json.loads(typed), True) if typed[:1] == '"' else (typed, False)
    except ValueError:
        return typed, False


def reference_parse(words: list[str], *, is_text: bool = False) -> Any:
    """Return the groups of terms in the words; None if that grammar refuses them."""
    groups: list[list[Any]] = [[]]
    for word in words:
        if found := TERM.fullmatch(word):
            name, operator, typed = found.groups()
            if not name or name[-1] in "!<>~":
                return None
            values = (
                [(typed, True)] if is_text else map(reference_literal, VALUE.findall(f"{typed},"))
            )
            groups[-1].append((reference_literal(name)[0], tuple(values), operator == "!="))
        elif word.lower() == "or":
            groups.append([])
        elif word.lower() != "and":
            return None
    return None if len(groups) > 1 and not all(groups) else tuple(map(tuple, groups))


def attempt(parse: Any, *args: Any, **options: Any) -> Any:
    try:
        return parse(*args, **options)
    except ValueError:
        return None


@pytest.mark.parametrize("seed", seeds(extent(1, 50)))
def test_only_text_that_is_no_other_filter_is_a_comparison(seed: int) -> None:
    random, seen = Random(seed), Counter[str]()
    for _ in range(10_000):
        text = "".join(random.choices(PIECES, k=random.randint(1, 7)))
        for expected, parsed in (
            (reference_parse(WORD.findall(text)), attempt(parse_where, text)),
            (reference_parse([text]), attempt(parse_words, [text])),
            (reference_parse([text], is_text=True), attempt(parse_words, [text], is_text=True)),
        ):
            if expected is not None:
                # Equal bytes, because stored cursors contain a digest of them.
                assert msgspec.msgpack.encode(parsed) == msgspec.msgpack.encode(expected), text
                seen["other"] += 1
            elif parsed is not None:
                assert any(isinstance(term, Comparison) for group in parsed for term in group), text
                sent = where_text(parsed)
                assert where_text(parse_where(sent)) == sent, text
                seen["comparison"] += 1
    assert min(seen["other"], seen["comparison"]) > 300, seen


@pytest.mark.parametrize(
    ("text", "term"),
    [
        ("a>b=1", ("a>b", (("1", False),), False)),
        ("a=>1", ("a", ((">1", False),), False)),
        ("a!=<1", ("a", (("<1", False),), True)),
        ('"a>"=1', ("a>", (("1", False),), False)),
        ("a=*", ("a", (("*", False),), False)),
        ('"a=b">1', ('"a', (('b">1', False),), False)),
        ("a>1", ("a", ">", "1")),
        ("/a/*<=-0.5", ("/a/*", "<=", "-0.5")),
        ("header:n>=1E+6", ("header:n", ">=", "1E+6")),
        ('"a>"<1', ("a>", "<", "1")),
        ('"a b">=1', ("a b", ">=", "1")),
        ('"a\\u003db">1', ("a=b", ">", "1")),
        ("or>" + "9" * 400, ("or", ">", "9" * 400)),
    ],
    ids=lambda each: each[:20] if isinstance(each, str) else "",
)
def test_meaning_of_a_word(text: str, term: tuple[Any, ...]) -> None:
    assert parse_where(text) == ((term,),)
    assert parse_where(where_text(parse_where(text)))[0][0].name == term[0]


@pytest.mark.parametrize(
    "bound",
    [
        *("", "abc", "2s", "5xx", '"5"', "1,2", "0x10", "1_000", "+1", "05", ".5", "5.", "٣"),
        *("NaN", "inf", "Infinity", "1e999", "true", "null", ">1", "b<3", "2026-01-31"),
    ],
)
def test_comparison_with_anything_but_a_number_is_refused(bound: str) -> None:
    for operator in ("<", ">="):
        with pytest.raises(ValueError, match=f"expected one number after {operator},"):
            parse_where(f"a{operator}{bound}")


@pytest.mark.parametrize("word", ["a >1", "a> 1", "a>1 b<2", ">1", "a!>1", "a<!=1"])
def test_malformed_comparison_is_refused(word: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        parse_words([word])
