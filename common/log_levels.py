"""The levels of log lines, and the names and numbers that loggers write for them."""

from __future__ import annotations

from typing import Final

SPELLINGS: Final = {
    "TRACE": ("trace", "trc", "verbose", "vrb", "finest", "finer", "silly"),
    "DEBUG": ("debug", "dbg", "dbug", "fine"),
    "INFO": ("info", "inf", "information", "informational", "notice", "success"),
    "WARNING": ("warning", "warn", "wrn"),
    "ERROR": ("error", "err", "erro", "eror", "severe", "fail", "exception"),
    "CRITICAL": (
        "critical",
        "crit",
        "fatal",
        "ftl",
        "alert",
        "emerg",
        "emergency",
        "panic",
        "dpanic",
    ),
}
"""The usual names of each level, in lower case. Loggers also write them in upper and title case."""
LEVELS: Final = tuple(SPELLINGS)
"""The normalized levels, from the least to the most severe."""

_SYSLOG: Final = ("CRITICAL", "CRITICAL", "CRITICAL", "ERROR", "WARNING", "INFO", "INFO", "DEBUG")
_LEVEL_OF: Final = {
    **{name: level for level, names in SPELLINGS.items() for name in names},
    **{str(number): level for number, level in enumerate(_SYSLOG)},
    **{str(10 * number): level for number, level in enumerate(LEVELS, 1)},  # pino and bunyan
}


def normalized_level(text: str) -> str | None:
    """Return the level that a name in any case, or a number of syslog or pino, means; else None."""
    return _LEVEL_OF.get(text.strip().lower())
