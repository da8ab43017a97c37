"""From a log's bytes to records: formats, tracebacks, containers, encodings and long lines."""

from __future__ import annotations

import gzip
import json
import random
import subprocess
import sys
from datetime import datetime
from itertools import product
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from cute_logger.commands.ship.entries import Batch, Source
from cute_logger.commands.ship.pipes import convert_chunks
from cute_logger.commands.ship.text_fields import compile_pattern, parse_field
from cute_logger.common.plain_text import NotPlainText
from cute_logger.node.log_lines.parsing import Entry
from cute_logger.node.log_lines.recognition import RecognizingConverter
from cute_logger.node.log_lines.times import Clock
from support.seeds import seeds

TIME = "2025-01-31T12:00:05Z"
LOCAL = "2025-01-31 13:00:05"
SECONDS = datetime.fromisoformat(TIME).timestamp()


def read(
    data: str | bytes,
    step: int = 1 << 20,
    limit: int = 1 << 20,
    encoding: str | None = None,
    **options: Any,
) -> list[dict[str, Any]]:
    raw, batch = data.encode() if isinstance(data, str) else data, Batch(limit)
    chunks = (raw[at : at + step] for at in range(0, len(raw), step))
    source = Source("", ZoneInfo("Europe/Berlin"), encoding, has_arrival_times=False, **options)
    list(convert_chunks(chunks, batch, source, None, SECONDS + 3600))
    assert all(len(each.value) <= limit for each in batch.records)
    return [each.json() for each in batch.records]


DATED = {
    f"{LOCAL}.000 CET [71] shop-api@shop-db ERROR:  deadlock": "ERROR",
    "2025-01-31  9:00:05 -0300 0 [ERROR] Aborting": "ERROR",
    f" WARN [main] {LOCAL},000 Pool.java:7 - few": "WARNING",
    f"[ INFO] {LOCAL},000 ready": "INFO",
    f"{LOCAL},000 INFO shop: no ERROR so far": "INFO",
    f"{LOCAL},000 - shop - WARNING - few": "WARNING",
    f"{LOCAL},000 shop.cart ERROR none": "ERROR",
    f"{LOCAL},000:ERROR:shop:none": "ERROR",
    f"{LOCAL},000 ERROR [main] INFO": "ERROR",
    f"{LOCAL}.000 | ERROR    | shop:pay:7 - none": "ERROR",
    f"[{LOCAL},000: WARNING/ForkPoolWorker-1] few": "WARNING",
    f"[{LOCAL} +0100] [71] [CRITICAL] WORKER TIMEOUT": "CRITICAL",
    f"[{LOCAL}] production.ERROR: none": "ERROR",
    f"{LOCAL} [error    ] none": "ERROR",
    f"\x1b[32m{LOCAL}\x1b[0m \x1b[31mERROR\x1b[0m none": "ERROR",
    f"ERROR {LOCAL},000 views none": "ERROR",
    f"WARN  [main] {LOCAL},000 Pool.java:7 - few": "WARNING",
    "E, [2025-01-31T13:00:05.000000 #71] ERROR -- : none": "ERROR",
    f"{LOCAL}.000 [pool[1] a] WARN  c.e.Pool - few": "WARNING",
    f"{LOCAL} WARN [71] few:  two": "WARNING",
    "31-Jan-2025 13:00:05.000 SEVERE [main] none": "ERROR",
    f"{TIME}\terror\tshop/cart.go:7\tnone": "ERROR",
    "E0131 13:00:05.000000      71 cart.go:7] none": "ERROR",
    "2025/01/31 13:00:05 [emerg] 7#7: bind() failed": "CRITICAL",
    "[Fri Jan 31 13:00:05.000000 2025] [core:error] [pid 7] none": "ERROR",
    '::1 - ann [31/Jan/2025:07:00:05 -0500] "GET /ERROR HTTP/1.1" 500 1': None,
    "Jan 31 13:00:05 am-web cron[7]: ran": None,
    "Jan 31 13:00:05 pm cron[7]: ran": None,
    "Jan 31 13:00:05 ERROR cron[7]: no error": None,
    "<11>Jan 31 13:00:05 web-1 cron[7]: none": "ERROR",
    f"<12>1 {TIME} web-1 cron 7 - - few": "WARNING",
    f"{LOCAL}.000 CET [71] ann@shop FATAL:  no role": "CRITICAL",
    "2025-01-31 07:00:05 EST [71] LOG:  ready": "INFO",
    "2025-01-31 09:00:05 -03 [71] ERROR:  none": "ERROR",
    "25/01/31 13:00:05 WARN spark.Executor: few": "WARNING",
    f"{LOCAL} no ERROR so far": None,
    f"{LOCAL} Error rates are low": None,
    f"{LOCAL} [info] ERROR rates are low": "INFO",
    f"{LOCAL} POST /error": None,
    f"{LOCAL} -10 degrees": None,
    f"{LOCAL},000 shop ERROR none": "ERROR",
    f"{LOCAL},000 no ERROR so far": None,
    f"{LOCAL},000 trace        INFO     few": "INFO",
    f"[{LOCAL},000] {{cart.py:7}} ERROR - none": "ERROR",
    f"{LOCAL} CET [71]: [3-1] user=ann,db=shop ERROR:  none": "ERROR",
    f"{LOCAL}-1234 ERROR none": "ERROR",
    "2025-01-31 20:00:05 +08 ERROR none": "ERROR",
    f"{LOCAL} level=3 reached": None,
    "2025-01-31 01:00:05pm ERROR none": "ERROR",
    "Jan 31, 2025 1:00:05 PM shop.Cart pay\nSEVERE: none": "ERROR",
}
UNDATED = {
    "250131  9:00:05 [Warning] few": "WARNING",
    "WARNING:root:few": "WARNING",
    "13:00:05.000 [main] ERROR c.e.Cart - none": "ERROR",
    "01/02/2025 13:00:05 ERROR none": "ERROR",
    "2025-01-31 13:00:05 PM ERROR none": "ERROR",
    f"{LOCAL} CST [71] ERROR:  none": "ERROR",
    "2025-02-31 13:00:05 ERROR none": "ERROR",
    "9999-12-31 23:59:59 ERROR none": "ERROR",
    f"due at {TIME}": None,
    "Error rates are low": None,
    "set level=error now": None,
    "tank=3 level=2": None,
}


def test_text_keeps_its_whole_line_and_gets_only_a_certain_time_and_level() -> None:
    expected = [(text, TIME, level) for text, level in DATED.items()]
    expected += [(text, None, level) for text, level in UNDATED.items()]
    lines = read("\n".join(DATED | UNDATED))
    assert [(each["message"], each.get("time"), each.get("level")) for each in lines] == expected


def test_a_missing_year_and_a_repeated_hour_are_inferred() -> None:
    clocks = ["01:59", "02:10", "02:50", "02:05", "02:55"]
    lines = read("".join(f"Oct 27 {each}:00 web-1 cron: ran\n" for each in clocks))
    utc = ["26T23:59", "27T00:10", "27T00:50", "27T01:05", "27T01:55"]
    assert [each["time"] for each in lines] == [f"2024-10-{each}:00Z" for each in utc]


OTHER = "2020-01-01T00:00:00Z"
INNER = json.dumps({"time": TIME, "level": "error", "msg": "no pears"})
LOGURU = {"time": {"timestamp": SECONDS}, "level": {"name": "ERROR"}, "name": "shop", "extra": {}}


@pytest.mark.parametrize(
    "line",
    [
        f'time="{LOCAL}" level=error msg="no pears" id=7',
        f'logger=shop t={TIME} level=error msg="no pears"',
        f"{OTHER} stderr F {INNER}",
        f'{TIME} stderr F time="2025-01-31 12:00:05" level=error msg="no pears"',
        {"log": INNER + "\n", "stream": "stderr", "time": OTHER},
        {"date": 1.6e9, "log": INNER},
        {"message": INNER, "source_type": "file", "timestamp": OTHER},
        {"text": "", "record": LOGURU | {"message": "no pears"}},
        {"timestamp": f"{LOCAL}.000 CET", "error_severity": "ERROR", "message": "no pears"},
        {"t": {"$date": TIME}, "s": "E", "msg": "no pears"},
        {"level": "error", "ts": SECONDS, "msg": "no pears", "time": OTHER},
        {"date": SECONDS, "level": "error", "message": "no pears", "time": OTHER},
        {"time": TIME, "level": "ERROR", "msg": "no pears", "ts": OTHER},
        {"date": OTHER, "level": "error", "msg": "no pears", "time": TIME},
    ],
)
def test_structured_lines_get_their_loggers_time(line: str | dict) -> None:
    (found,) = read(line if isinstance(line, str) else json.dumps(line))
    assert (found["time"], found["level"], found["message"]) == (TIME, "ERROR", "no pears")


PYTHON = 'Traceback (most recent call last):\n  File "a.py", line 7\n    pay()\nshop.Empty: größe'
ENTRIES = [
    "unknown",
    "  and indented",
    PYTHON,
    f"{LOCAL} ERROR a\n{PYTHON}\n\nDuring handling of the above exception:\n\n{PYTHON}",
    "printed",
    f"{LOCAL} ERROR b\njava.io.IOException: x\n\tat A.b(A.java:1)\nCaused by: y\n\t... 2 more",
    "panic: none\n\ngoroutine 1 [running]:\nmain.(*Cart).pay(0x0)\n\t/a.go:7 +0x1d",
    f"{LOCAL} ERROR c\nshop.Failure: x\nDetail: y\n\tat A.b(A.java:1)",
    f"{LOCAL} ERROR d\n{PYTHON}\nnear x\n  ^\n\nThe above exception was the cause:\n\n{PYTHON}",
    f"{LOCAL} ERROR e\n{PYTHON}\nDETAIL:  Key exists.\n\n[SQL: INSERT]",
    "13:00:05.123 [main] ERROR c.Pay - f\njava.lang.Error: x\n\tat a.b(C.java:1)",
    f"{LOCAL} INFO g",
]


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32", "cp1252"]
)
def test_tracebacks_are_joined_in_any_encoding_and_at_any_boundary(encoding: str) -> None:
    text = "\n".join(ENTRIES)
    for data in (text.encode(encoding), f"{text}\n  \n\n".replace("\n", "\r\n").encode(encoding)):
        named = encoding if encoding == "cp1252" else None
        for lines in (read(data, 13, encoding=named), read(gzip.compress(data), encoding=named)):
            assert [each["message"] for each in lines] == ENTRIES


def test_an_encoding_can_be_named() -> None:
    assert read("梨がない\n".encode("shift_jis"), encoding="shift_jis") == [{"message": "梨がない"}]


@pytest.mark.parametrize("encoding", [None, "cp1252", "shift_jis"])
@pytest.mark.parametrize(
    "form",
    [
        b'{"level": "error", "msg": "%b"}',
        b'level=error msg="%b"',
        b'2025-01-31T12:00:05Z stdout F {"level": "error", "msg": "%b"}',
        b'{"log": "{\\"level\\": \\"error\\", \\"msg\\": \\"%b\\"}\\n", "stream": "stdout"}',
    ],
)
def test_an_invalid_byte_is_kept_as_an_escape(form: bytes, encoding: str | None) -> None:
    calls = []
    data = form % b"a\x81 b" + b"\n" + form % b"valid"
    odd, valid = read(data, encoding=encoding, on_invalid_text=lambda: calls.append(1))
    assert (odd["message"], odd["level"], odd["recoded"]) == (r"a\x81 b", "ERROR", True)
    assert ("recoded" in valid, calls) == (False, [1])


def test_no_encoding_is_guessed_and_none_stops_the_input() -> None:
    assert read("Dvořák".encode("cp1250")) == [{"message": r"Dvo\xf8\xe1k", "recoded": True}]
    assert read(b'{"msg": "C:\\\\x\\\\\xe9"}')[0]["message"] == r"C:\x\\xe9"
    assert read(b"one \x1b$B!\ntwo", encoding="iso2022_jp")[1] == {"message": "two"}


@pytest.mark.parametrize("step", [9, 1000])
def test_split_lines_of_a_container_are_joined_by_stream(step: int) -> None:
    parts = [b"stdout P K\xc3", b"stderr F other", b"stdout F \xb6ln"]
    parts += [b"stderr F " + each for each in PYTHON.encode().split(b"\n")]
    lines = [b"%b %b" % (TIME.encode(), each) for each in parts]
    lines += [
        json.dumps({"log": each, "stream": "stdout", "time": TIME}).encode()
        for each in ("a ", "b\n")
    ]
    found = read(b"\n".join(lines), step)
    assert [each["message"] for each in found] == ["other", "Köln", PYTHON, "a b"]


def test_a_long_line_is_spread_over_records() -> None:
    text = f"{LOCAL} ERROR " + 'é"😀' * 70_000
    *pieces, last = read(f"{text}\nnext\n", limit=1000)
    assert "".join(each["message"] for each in pieces) == text
    assert (pieces[1]["level"], pieces[1]["cut"], last) == ("ERROR", True, {"message": "next"})


def test_repetitive_lines_do_not_hang_a_pattern() -> None:
    for unit in ("[", "a.", "a=", 'a="\\', " 1", "a.b(", "_", "a - ", " "):
        for start in ("", f"{LOCAL} "):
            assert read(f"{LOCAL} INFO a\n{start}{unit * 100_000}!\n")[-1]["message"][-1] == "!"


def test_candidates_for_the_time_are_ranked_in_linear_steps() -> None:
    class Fields(dict):
        steps = 0

        def __iter__(self):
            for name in super().__iter__():
                self.steps += 1
                yield name

    spellings = product(*((each, each.upper()) for each in "timestamp"))
    fields = Fields.fromkeys(map("".join, spellings), 0)
    converter = RecognizingConverter(Batch(), None, is_repeatable=True, clock=Clock())
    converter.add_entry(Entry(b"{}", fields=fields))
    assert 0 < fields.steps < 20 * len(fields)


def test_an_applications_object_is_not_taken_for_a_wrapper() -> None:
    due = {"time": TIME, "message": f"{OTHER} is the due date", "file": "cart.py"}
    for line in (due, {"log": "", "stream": "orders", "id": 7}):
        assert read(json.dumps(line)) == [line]


@pytest.mark.parametrize("seed", seeds(2))
def test_no_text_is_lost_in_a_mixture_of_formats(seed: int) -> None:
    rng = random.Random(seed)
    known = [*DATED, *UNDATED, *"\n".join(ENTRIES).split("\n"), INNER, "msg=a b="]
    wrappers = ["", "", f"{TIME} stdout P ", f"{TIME} stdout F ", f"{TIME} stderr F "]
    lines = [
        f"{rng.choice(wrappers)}{rng.choice(known)[: rng.randrange(90)]}<<{n}>>" for n in range(400)
    ]
    stored = json.dumps(read("\n".join(lines), rng.randrange(20, 500)))
    assert [n for n in range(400) if stored.count(f"<<{n}>>") != 1] == []
    with pytest.raises(NotPlainText, match="binary"):
        read(rng.randbytes(4000))


JAVA = "java.lang.IllegalStateException: x\n\tat A.b(A.java:1)"
CHAINED = f"{PYTHON}\n\nDuring handling of the above exception:\n\n{PYTHON}"


@pytest.mark.parametrize("before", ["", f"{LOCAL} INFO a", f"{LOCAL} WARN a\n{CHAINED}"])
@pytest.mark.parametrize(
    "crash",
    [
        PYTHON,
        CHAINED,
        "  + Exception Group Traceback (most recent call last):\n  | ExceptionGroup: x",
        f'Exception in thread "main" {JAVA}',
        "Unhandled exception. System.Exception: x\n   at A.B()",
        "thread 'main' panicked at src/main.rs:2:5:",
        "a.rb:1:in `pay': none (RuntimeError)",
    ],
)
def test_an_uncaught_exception_is_an_error_of_its_own(before: str, crash: str) -> None:
    for step in (7, 1000):
        *others, last = read(f"{before}\n{crash}\n", step)
        assert (others, last["message"], last["level"]) == (read(before), crash, "ERROR")


PROGRAM = """
import logging, sys
logging.basicConfig(level="DEBUG", format="%(asctime)s %(levelname)s %(message)s")
def fetch(): raise TimeoutError("slow")
def convert():
    try: fetch()
    except TimeoutError as error: raise KeyError("pear") from error
def gather(): raise ExceptionGroup("several", [KeyError("pear")])
def poll(step, log=logging.info):
    try: step()
    except Exception: log("retrying", exc_info=True)
def in_thread(step):
    from threading import Thread
    Thread(target=step).start()
def in_greenlet(step):
    import gevent
    gevent.spawn(step).join()
"""


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "levels"),
    [
        ("poll(fetch); logging.info('done')", ["INFO", "INFO"]),
        ("poll(fetch, logging.debug)", ["DEBUG"]),
        ("poll(convert)", ["INFO"]),
        ("poll(gather)", ["INFO"]),
        ("poll(lambda: __import__('absent'))", ["INFO"]),
        ("in_thread(lambda: poll(fetch))", ["INFO"]),
        ("logging.info('started'); fetch()", ["INFO", "ERROR"]),
        ("logging.info('started'); convert()", ["INFO", "ERROR"]),
        ("logging.info('started'); gather()", ["INFO", "ERROR"]),
        ("logging.info('started'); in_thread(fetch)", ["INFO", "ERROR"]),
        ("logging.info('started'); in_greenlet(fetch)", ["INFO", "ERROR"]),
        ("poll(convert); convert()", ["INFO", "ERROR"]),
        ("poll(fetch, logging.warning); fetch()", ["WARNING", "ERROR"]),
    ],
)
@pytest.mark.parametrize("words", [["app.py"], ["-m", "app"]], ids=["script", "module"])
def test_only_an_uncaught_traceback_of_a_real_program_is_an_error(
    code: str, levels: list[str], words: list[str], tmp_path: Path
) -> None:
    (tmp_path / "app.py").write_text(PROGRAM + code)
    command = [sys.executable, "-E", *words]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).stderr
    for step in (7, 10_000):
        records = read(output, step)
        assert [each["level"] for each in records if "level" in each] == levels
        assert ("Traceback" in records[0]["message"]) == ("poll" in code)


def test_a_crash_keeps_the_time_of_the_line_before() -> None:
    syntax_error = '  File "a.py", line 1\n    (\n    ^\nSyntaxError: x'
    for crash, name in ((PYTHON, "shop.Empty"), (syntax_error, "SyntaxError")):
        assert read(f"{LOCAL} INFO a\n{crash}")[1] == {
            "time": TIME,
            "level": "ERROR",
            "message": crash,
            "exception.type": name,
        }


@pytest.mark.parametrize(
    ("text", "level"),
    [
        (f"{LOCAL} WARN a\n{CHAINED}", "WARNING"),
        (f"{LOCAL} FATAL a\n{PYTHON}", "CRITICAL"),
        (f"{LOCAL} INFO retrying\n{JAVA}", "INFO"),
        ("TypeError [ERR_X]: x\n    at pay (a.js:1:2)", "ERROR"),
        ('"main" #1 waiting\n\tat A.b(A.java:1)', None),
    ],
)
def test_level_of_a_line_with_frames(text: str, level: str | None) -> None:
    assert [each.get("level") for each in read(text)] == [level]


@pytest.mark.parametrize(
    ("text", "level"),
    [
        (f"{OTHER} ERROR shop: none", "ERROR"),
        (json.dumps({"msg": "x" * 400, "level": "warn"}), "WARNING"),
        ("level=error msg=none", "ERROR"),
        ("KeyError: 'pear'", "ERROR"),
        (f"{OTHER} DEBUG shop: no ERROR so far", "INFO"),
        ('{"level": "gold"}', "INFO"),
    ],
)
def test_a_services_level_raises_that_of_syslog_or_the_journal(text: str, level: str) -> None:
    entry = {
        "__REALTIME_TIMESTAMP": f"{SECONDS:.0f}000000",
        "SYSLOG_IDENTIFIER": "shop",
        "MESSAGE": text,
    }
    for priority, expected in ((6, level), (2, "CRITICAL")):
        for line in (
            json.dumps(entry | {"PRIORITY": str(priority)}),
            f"<{priority}>Jan 31 13:00:05 web-1 shop[7]: {text}",
            f'<{priority}>1 {TIME} web-1 shop 7 - [a b="\\]"] {text}',
        ):
            (found,) = read(line)
            assert (found["time"], found["level"], found["service"]) == (TIME, expected, "shop")


ACCESS = '::1 - - [31/Jan/2025:12:00:05 +0000] "GET /cart?id=7 HTTP/1.1" 502 12 "-" "curl"'
SYSLOG = f"{TIME} db1.example.com backup.sh[7]: ERROR none"
REQUEST = {"status": 502, "method": "GET", "path": "/cart", "client.address": "::1"}


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        (ACCESS, REQUEST | {"size": 12}),
        (ACCESS.replace(" 12 ", " - "), REQUEST),
        (
            ACCESS.replace("GET /cart?id=7 HTTP/1.1", r"\x16\" 200 1"),
            {"status": 502, "size": 12, "client.address": "::1"},
        ),
        ('INFO:     ::1:5000 - "GET /cart HTTP/1.1" 502 Bad Gateway', REQUEST),
        (f'{LOCAL} [error] 7#7: none, request: "GET / HTTP/1.1" 200', {}),
        (SYSLOG, {"service": "backup.sh", "syslog.host": "db1.example.com"}),
        (f"{TIME} INFO shop: taken", {}),
    ],
)
def test_fields_from_text(text: str, fields: dict[str, Any]) -> None:
    (found,) = read(text)
    assert {k: v for k, v in found.items() if k not in ("time", "level")} == fields | {
        "message": text
    }


def test_parse_auto_adds_no_fields_from_text() -> None:
    converter = RecognizingConverter(batch := Batch(), None, is_repeatable=True, clock=Clock())
    for text in (ACCESS, SYSLOG):
        converter.add(text.encode())
    assert {k for each in batch.records for k in each.json()} == {
        "time",
        "level",
        "service",
        "message",
    }


def test_patterns_and_fields_displace_nothing() -> None:
    pattern = r"(?P<level>\w)\|(?P<time>[^|]+)\|(?P<id>\d+)(?: (?P<message>.+))?"
    texts = [f"E|{LOCAL}|7 Köln", f"{SYSLOG} W|soon|007", "other"]
    fields = dict(map(parse_field, ["service=7", "id=0", "level=info"]))
    lines = read("\n".join(texts), patterns=[compile_pattern(pattern)], fields=fields)
    assert [each.pop("message") for each in lines] == texts
    assert lines == [
        {"time": TIME, "level": "ERROR", "id": 7, "pattern.message": "Köln", "service": "7"},
        {
            "time": TIME,
            "level": "ERROR",
            "service": "backup.sh",
            "syslog.host": "db1.example.com",
            "pattern.level": "WARNING",
            "pattern.time": "soon",
            "id": "007",
        },
        {"service": "7", "id": 0, "level": "INFO"},
    ]
    assert {each["id"] for each in read("x" * 3000, limit=1000, fields=fields)} == {0}


def test_undated_lines_can_be_dated_by_their_file() -> None:
    later, written = "2025-02-01T00:00:00Z", "2025-01-31T13:00:05Z"
    lines = read(f"a\n{TIME} INFO b\nc\n{later} INFO d\ne", dates_by_file=True)
    assert [each["time"] for each in lines] == [written, TIME, TIME, later, written]
