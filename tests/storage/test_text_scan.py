"""Scanning a batch for text finds the same records as checking each value."""

from __future__ import annotations

import json
import sys
from random import Random

import pytest

from cute_logger.common.contains import contains_filter
from cute_logger.storage.batches.batch import Batch, build_batch
from cute_logger.storage.batches.codec import CODEC_KAFKA, CODEC_NONE, CODEC_ZSTD, compress
from cute_logger.storage.batches.record import StoredRecord, encode_rows, encode_sparse_rows
from cute_logger.storage.batches.scanned_rows import scan_kafka_rows, scan_rows
from cute_logger.storage.batches.text_finder import TextFinder, _compile
from support.kafka_batches import forged, kafka_batch
from support.text_search import contains

pytestmark = pytest.mark.slow


def batch_of(values: list[bytes | None], form: str = "plain", key: bytes | None = None) -> Batch:
    rows, count = [(key, value, None, 1) for value in values], len(values)
    codec, body, span = CODEC_NONE, encode_rows(rows), count
    if form == "zstd":
        codec, body = compress(CODEC_ZSTD, body)
    elif form == "kafka":
        codec, body = CODEC_KAFKA, kafka_batch([(1, key, value, []) for value in values])
    elif form == "compacted":
        body, span = encode_sparse_rows([(*row, 2 * n) for n, row in enumerate(rows)]), 2 * count
    return build_batch(
        body, codec=codec, count=count, span=span, base_offset=5, timestamp=1, max_timestamp=1
    )


def candidates(batch: Batch, text: str, ignore_case: bool) -> list[StoredRecord]:
    needle = TextFinder(contains_filter(text, ignore_case)).for_data
    is_kafka = batch.codec == CODEC_KAFKA
    rows = scan_kafka_rows(batch, needle) if is_kafka else scan_rows(batch, [needle])
    return [*map(rows.record, range(len(rows.rows)))]


def matching(batch: Batch, text: str, ignore_case: bool) -> list[StoredRecord]:
    matches = contains_filter(text, ignore_case).matches
    return [each for each in candidates(batch, text, ignore_case) if matches(each.value)]


def found(batch: Batch, text: str, ignore_case: bool = False) -> list[bytes | None]:
    return [each.value for each in matching(batch, text, ignore_case)]


@pytest.mark.parametrize(
    ("value", "text", "exact", "folded"),
    [
        (rb'{"a":"M\u00fcller"}', "Müller", True, True),
        (rb'{"a":"M\u00FCller"}', "Müller", True, True),
        (rb'{"a":"M\u00Dcller"}', "müller", False, True),
        (rb'{"a":"M\u00fcller"}', r"M\u00fc", True, True),
        (rb'{"a":"M\\u00fcller"}', "Müller", False, False),
        (rb'["\ud83d\uDE00"]', "😀", True, True),
        (rb'["\ud83d\ude01", "\ud83d"]', "😀", False, False),
        (rb'[1, null, "\ud801\udc00"]', "\U00010428", False, True),
        (rb'"say \"a\/b\\c\"\n\tdone"', 'say "a/b\\c"\n\tdone', True, True),
        (rb'{"html":"\u003cb\u003e"}', "<b>", True, True),
        (rb'INFO {"user": "\u00fc", "cut off', 'INFO {"user": "ü"', True, True),
        (rb'[INFO] "C:\temp" \u00fc', "\t", False, False),
        (b'\xef\xbb\xbf["M\\u00fcller"]', "Müller", True, True),
        (rb'{"a":"Stra\u00dfe"}', "se", False, True),
        ("İstanbul".encode(), "i", False, True),
        (rb"plain \u00fc", "ü", False, False),
        ("Straße".encode(), "STRASSE", False, True),
        ("ΟΔΟΣ ОШИБКА".encode(), "οδος ошибка", False, True),
        ("4 \u212a".encode(), "4 k", False, True),
        (b"\xff\xfeError\xc3", "error", False, True),
        (rb'{"a":"\"a\" %b"}' % (b"x" * 40), '"a" ' + "x" * 40, True, True),
        (b"a.c", ".*", False, False),
        (b"", "", True, True),
        (None, "", False, False),
    ],
)
def test_rule_of_a_match(value: bytes | None, text: str, exact: bool, folded: bool) -> None:
    for ignore_case, expected in ((False, exact), (True, folded)):
        assert found(batch_of([value]), text, ignore_case) == [value] * expected
        assert contains(value, text, ignore_case=ignore_case) is expected


@pytest.mark.parametrize("form", ["plain", "zstd", "kafka", "compacted"])
def test_scan_agrees_with_the_rule_on_random_values(form: str) -> None:
    random = Random(form)
    chars = [*'aAsSkKiIunf0 "\\/\n]^-üÜßẞİıſ\u212aﬁ😀\U00010400\U00010428', "\\u00fc", '{"']

    def some_text(most: int) -> str:
        return "".join(random.choices(chars, k=random.randint(1, most)))

    def spelled(text: str) -> bytes:
        escaped = "".join(f"\\u{ord(c):04X}" if c < "\uffff" else c for c in text)
        forms = [text, json.dumps(text), json.dumps([text], ensure_ascii=False), f'"{escaped}"']
        return random.choice(forms).encode()

    hits = 0
    for _ in range(200):
        texts = [some_text(12) for _ in range(random.randint(1, 4))]
        values = [*map(spelled, texts), None, random.randbytes(3)]
        start, ignore_case = random.randrange(len(texts[0])), random.random() < 0.5
        text = texts[0][start : start + random.randint(1, 8)]
        text = text.swapcase() if ignore_case else text
        batch = batch_of(values, form, key=text.encode())
        wanted = [r for r in batch.records() if contains(r.value, text, ignore_case=ignore_case)]
        assert matching(batch, text, ignore_case) == wanted, (
            text,
            values,
        )
        hits += len(wanted)
    assert hits > 150


@pytest.mark.parametrize("form", ["plain", "kafka"])
def test_scan_ignores_keys_and_text_that_spans_records(form: str) -> None:
    batch = batch_of([b"first", b"second"], form, key=b"key")
    body = bytes(batch.body)
    between = body[body.index(b"first") + 4 : body.index(b"second") + 1].decode(errors="ignore")
    assert [found(batch, text) for text in ("key", "firstsecond", between)] == [[], [], []]


def test_scan_decodes_only_records_that_may_match() -> None:
    lines = [rb'{"user":"J\u00fcrgen","text":"\"line\"\n%d"}' % number for number in range(500)]
    batch = batch_of([*lines, rb'{"user":"M\u00fcller"}'])
    for text, ignore_case in (("Müller", False), ('"user":"MÜLLER"'[7:], True)):
        assert len(candidates(batch, text, ignore_case)) == 1


@pytest.mark.parametrize(("escaped", "ignore_case"), [(True, False), (True, True), (False, True)])
def test_scan_of_non_latin_text_decodes_only_the_match(escaped: bool, ignore_case: bool) -> None:
    texts = ["пользователь оплатил заказ, шаблон ящика"] * 50 + ["ошибка оплаты"]
    texts = [text.title() if ignore_case else text for text in texts]
    batch = batch_of([json.dumps([text], ensure_ascii=escaped).encode() for text in texts])
    assert len(candidates(batch, "ошибка", ignore_case)) == 1


def test_scan_without_re2_checks_every_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "re2", None)
    _compile.cache_clear()
    values = [b"Meier", rb'["M\u00fcller"]', None, "MÜLLER".encode()]
    assert found(batch_of(values), "müller", ignore_case=True) == values[1::2]
    _compile.cache_clear()


def test_undecodable_kafka_batch_has_no_matches() -> None:
    good = kafka_batch([(1, None, b"text", [])])
    for body in (forged(good, records=b"\x7ftext and more"), forged(good, attributes=1)):
        batch = build_batch(
            body, codec=CODEC_KAFKA, count=1, base_offset=0, timestamp=1, max_timestamp=1
        )
        assert found(batch, "text") == []
