"""The tracebacks of loguru, rich and Laravel, and the note on levels that were not recognized."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.command import cute_here

from .test_messages import ERROR, INFO, STAMP, messages, read

LOGURU = """\
Traceback (most recent call last):

  File "/srv/shop.py", line 41, in <module>
    main()
    └ <function main at 0x7f701b3aab60>

> File "/srv/shop.py", line 8, in main
    raise Declined(text)
          │        └ 'no card'
          └ <class '__main__.Declined'>

"""
LOGURU_GROUP = """\
  + Exception Group Traceback (most recent call last):
  |
  | > File "/srv/shop.py", line 33, in main
  |     pay()
  |
  | Declined: one (1 sub-exception)
  +-+---------------- 1 ----------------
    | ValueError: 1
    +------------------------------------"""
RICH = """\
╭──── Traceback (most recent call last) ────╮
│ /srv/shop.py:8 in main                    │
│                                           │
│ ❱  8 │   raise Declined(text)             │
╰───────────────────────────────────────────╯
"""
BOX = "╭─── Sub-exception #1 ───╮\n│ ValueError: 1          │\n╰────────────────────────╯"
CHAIN = "\n\nDuring handling of the above exception, another exception occurred:\n\n"
LARAVEL = r"""[2025-01-31 12:00:05] dev.ERROR: % {"exception":"[object] (App\\Declined(code: 0): %)
[stacktrace]
#0 {main}

[previous exception] [object] (PDOException(code: 2002): refused at /srv/Db.php:70)
[stacktrace]
#0 /srv/Db.php(70): PDO->__construct()
#1 {main}
"}"""
TRACEBACKS = [
    LOGURU_GROUP,
    f"{RICH}Declined: one (1 sub-exception)\n\n{BOX}",
    f"{RICH}Declined: no card\n[NOTE] order 7",
    *(
        frames + rest
        for frames in (LOGURU, RICH)
        for rest in (
            "Declined",
            "Declined: a\nb c\nd e",
            f"Other: a\nb c{CHAIN}{frames}Declined: d",
        )
    ),
]


def colored(text: str) -> str:
    return re.sub(r"(?m)^[^\s>]+", "\x1b[31m\\g<0>\x1b[0m", text)


@pytest.mark.parametrize("traceback", TRACEBACKS, ids=range(len(TRACEBACKS)))
@pytest.mark.parametrize("level", ["ERROR", "WARNING", "INFO"])
def test_logged_traceback_stays_with_its_line(traceback: str, level: str) -> None:
    for lines, prefix in ((traceback, ""), (colored(traceback), f"{STAMP} stderr F ")):
        text = f"{ERROR.replace('ERROR', level)}\n{lines}"
        logged, _ = read([text, INFO], prefix)
        assert logged["message"] == text
        assert (logged["level"], logged["exception.type"]) == (level, "Declined")


@pytest.mark.parametrize("before", [INFO, "plain text"])
def test_crash_in_a_box_is_an_error(before: str) -> None:
    text = RICH.replace("main    ", "<module>") + "Declined: no card"
    _, crash = read([before, text])
    assert (crash["message"], crash["level"]) == (text, "ERROR")


@pytest.mark.parametrize("message", ["no card", "no card\nfor order 7"])
def test_laravel_exception_stays_whole(message: str) -> None:
    text = LARAVEL.replace("%", message)
    error, _ = read([text, INFO])
    assert (error["message"], error["exception.type"]) == (text, r"App\Declined")


@pytest.mark.parametrize("first", [INFO, f"{ERROR}\n{LOGURU}Declined", f"{ERROR}\n{RICH}Declined"])
@pytest.mark.parametrize("printed", ["done", "> a quotation", "╭───╮\n│ a │\n╰───╯"])
def test_other_output_is_not_joined(first: str, printed: str) -> None:
    texts = [first, *printed.split("\n"), INFO]
    assert messages(texts) == texts


@pytest.mark.real
@pytest.mark.parametrize(
    ("line", "is_noted"),
    [
        ("2025-01-31 12:00:05,123 - /srv/pay.py[line:17] - ERROR: declined", True),
        ("[ 2025-01-31 12:00:05,123 ] 17 shop.pay - CRITICAL - declined", True),
        ("shop.pay 2025-01-31 12:00:05,123 ERROR declined", True),
        ("2025-01-31 12:00:05,123-ERROR-declined", True),
        ("2025-01-31 12:00:05,123 [WARNI] declined", True),
        ("shop [error] declined", True),
        (f"{INFO} after an ERROR", False),
        ("there was no error, and ERROR_RATE is 0", False),
        ('10.0.0.1 - - [31/Jan/2025:12:00:05 +0000] "GET /ERROR HTTP/1.1" 200 5', False),
    ],
)
async def test_missed_level_gets_one_note_whose_advice_works(
    tmp_path: Path, line: str, is_noted: bool
) -> None:
    (tmp_path / "app.log").write_text(f"{line}\n" * 2)
    command = ["ship", "logs", str(tmp_path / "app.log"), "--dry-run"]
    patterns = re.findall("--pattern '(.*)'", (await cute_here(*command)).stderr)
    assert len(patterns) == is_noted
    for pattern in patterns:
        done = await cute_here(
            *command, "--pattern", f"(?i){pattern}" if line.islower() else pattern
        )
        assert "no level" not in done.stderr
        assert re.search(rb'"level": ?"(WARNING|ERROR|CRITICAL)"', done.stdout)
