"""The type of the exception that a traceback shows."""

from __future__ import annotations

import re
from typing import Final

from cute_logger.node.log_lines.formats import COLOR

from .decorations import BOX_EDGE, BOX_HEADING

TRACEBACK_FIELDS: Final = ("exception", "exc_info", "stack_trace", "stack")
"""The fields of JSON and logfmt in which logging libraries write a traceback."""

_HEAD_CHARS: Final = 65_536
"""Length of the text before a stack's first frame that is searched."""
_NAME: Final = r"[^\W\d][\w.$<>]{0,249}+"
_PYTHON: Final = "Traceback (most recent call last):\n"
_PYTHON_CHAINS: Final = ("\nDuring handling of the above", "\nThe above exception was")
_AFTER_FRAMES: Final = re.compile(rf"(?>[ \t>].*+\n|\n)*+({_NAME})(?::|$)", re.MULTILINE)
_AFTER_GROUP_FRAMES: Final = re.compile(
    rf"(?>  \|(?: [ >].*+)?\n)*+  \| ({_NAME})(?::|$)", re.MULTILINE
)
_BOXES: Final = re.compile(
    rf"^ *+{BOX_HEADING}.*+\n(?> *+{BOX_EDGE}.*+\n)*(?: *+({_NAME})(?::|$))?", re.MULTILINE
)
"""A traceback of rich, and the exception below it."""
_MONOLOG: Final = re.compile(r'"exception":"\[object\] \(([\w\\]{1,250}+)\(code: ')
"""An exception in Laravel's log. It is within JSON, so its backslashes are doubled."""
_SYNTAX_ERROR: Final = re.compile(r"\n((?:Syntax|Indentation|Tab)Error): ")

_CRASH: Final = re.compile(
    rf'Exception in thread "[^"\n]*+" ({_NAME})'
    rf"|Unhandled [Ee]xception[.:] ({_NAME})"
    r"|(?:\[[^\]\n]*+\] )?PHP Fatal error: ++Uncaught ([\w\\]{1,250}+)"
    r"|terminate called after throwing an instance of '([^'\n]{1,250}+)'"
    r"|[^\s:]++:\d++:in [`'][^'\n]*+': .* \(([A-Z][\w:]{0,249}+)\)(?:\n|$)"
    r"|thread '[^'\n]*+' (?:\(\d++\) )?(panic)ked at "
)
"""The first line of an uncaught exception in Java, .NET, PHP, C++, Ruby or Rust."""
_GO: Final = re.compile(r"(panic|fatal error)(?:: | serving )")

_FRAME: Final = re.compile(r"\n(?:[ \t]++at \S|Stack trace:)")
_END: Final = r"(?: \[\w++\]| \(\w++\))?(?::(?!\S)|$)"
"""The text after a type. Node.js and .NET may add an error code."""
_USUAL_NAME: Final = r"[\w.$\\]{1,250}+(?:(?<=Error)|(?<=Exception)|(?<=Throwable))"
_QUALIFIED_NAME: Final = r"(?>\w{1,40}+[.$]){1,20}+[A-Z]\w{0,99}+"
_BEFORE_FRAMES: Final = [
    re.compile(pattern + _END, re.MULTILINE)
    for pattern in (
        rf"^(?: *+({_USUAL_NAME})|({_QUALIFIED_NAME}))",
        rf"\A.*? (?!(?:Error|Exception): {_USUAL_NAME})({_USUAL_NAME})",  # in the logger's line
        r"\n([A-Z][a-z]\w{0,99}+)",
        r"\A([A-Z][a-z]++[A-Z]\w{0,99}+)",
    )
]
"""The places where Java, JavaScript, .NET and PHP name the type, the most certain first."""


def exception_type(text: str) -> str | None:
    """Return the type of the exception that was raised last, as printed; None without a traceback.

    Its causes, the members of a group, and names within its message do not count.
    """
    if "\x1b" in text:
        text = COLOR.sub("", text)
    if " \n" in text or "\t\n" in text or text[-1:] == " ":
        text = "\n".join(line.rstrip(" \t") for line in text.split("\n"))
    if found := _MONOLOG.search(text):
        return found[1].replace("\\\\", "\\")
    if "─ Traceback" in text and (names := _BOXES.findall(text)):
        return names[-1] or None
    found = _CRASH.match(text) or _find_in_python(text) or _find_before_frames(text)
    return found[found.lastindex or 0] if found else None


def _find_in_python(text: str) -> re.Match[str] | None:
    start = text.find(_PYTHON)
    if start < 0:  # a script that does not compile has no such heading
        return _SYNTAX_ERROR.search(text) if '  File "' in text else None
    last_chain = max(map(text.rfind, _PYTHON_CHAINS))
    if last_chain > start:
        start = max(start, text.find(_PYTHON, last_chain))
    is_group = text.endswith("Exception Group ", 0, start)
    pattern = _AFTER_GROUP_FRAMES if is_group else _AFTER_FRAMES
    return pattern.match(text, start + len(_PYTHON))


def _find_before_frames(text: str) -> re.Match[str] | None:
    if frame := _FRAME.search(text, 0, _HEAD_CHARS):
        for pattern in _BEFORE_FRAMES:
            if found := pattern.search(text, 0, frame.start()):
                return found
    elif (end := text.find("\ngoroutine ")) > 0:
        return _GO.search(text, 0, end)
    return None
