"""The usual formats of text logs: where a line has its time and its level.

A word counts as a level only where loggers write one, so that a message cannot pass for it.
Patterns see only the beginning of a line, or never backtrack.
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

import msgspec

from cute_logger.common.log_levels import LEVELS, SPELLINGS, normalized_level

from .times import ZONE_HOURS, Clock

_HEAD_CHARS: Final = 320
_LOGFMT_CHARS_MAX: Final = 65_536
_LEVELS: Final = {
    **{level: level for level in LEVELS},
    **dict(zip("VDIWEF", SPELLINGS, strict=True)),
    **{f"{name}{n}": "DEBUG" for name in ("D", "DEBUG") for n in range(1, 6)},
    **{f"trace{n}": "TRACE" for n in range(1, 9)},
    "LOG": "INFO",
    "Note": "INFO",
}
"""Levels of glog, MongoDB, PostgreSQL, Apache and MySQL, beside the usual names."""

_NAMES: Final = "|".join(name for names in SPELLINGS.values() for name in names)
_UPPER: Final = _NAMES.upper()
_BRACKETS: Final = r"\[(?>[^\[\]]++|\[[^\[\]]*+\])*+\]"
_LEVEL: Final = re.compile(
    # Up to five of: [thread], process id, dotted.name or user@database, and a column of its own.
    rf"[\s,:|\]-]*+(?>(?:{_BRACKETS}|\([^()]*+\)|#?\d++\b|root\b|\w*[.@_][\w.@$/-]*+(?::\d++)?"
    r"|[\w-]++@[\w.-]++|\{[\w.:]++\}|user=\S++(?= [A-Z]++:  )"
    # After Python's milliseconds also a logger's plain name, unless it reads like prose.
    r"|(?<=,\d{3} )(?!(?i:no|an?|the|got|saw|found|\w*ed) )[\w-]++"
    r"(?= (?:DEBUG|INFO|WARNING|ERROR|CRITICAL)\b)"
    r"|[\w-]++(?= - | ?\||  |\t|:[A-Z]))[\s:|@\]-]*+){0,5}?"
    rf"(?:(?:\w++\.(?=[A-Z]++: ))?({_UPPER}|LOG(?=:  )|DEBUG\d)(?:[\s:|\]]|/\w[\w-]*+\]|$)"
    rf"|[\[<](?:\w*+:)? *+((?i:{_NAMES})|Note|trace\d) *+[\]>]"
    rf"|((?i:{_NAMES}))(?:  |\t| ?\|)(?! *+(?:{_UPPER})(?:  | \|))"
    r"|(error|warn|info|debug): |level=([a-zA-Z]++))",
    re.ASCII,
)
"""The text from the end of a line's time to its level."""
_LEVEL_FIRST: Final = re.compile(
    rf"(?:({_UPPER})(?::| |\t|(?=\[))|\[ ?((?i:{_NAMES})) *\]|(panic|fatal)(?: error)?: "
    r"| (INFO|WARN)[ :]"  # Log4j's %5p
    rf"|(?:[DIWEF], (?=\[\d)))\s*+(?:- )?(?:(?!\[\d){_BRACKETS} )?",
    re.ASCII,
)
_PRIORITY: Final = re.compile(r"<(\d\d?|1[0-8]\d|19[01])>(?:1 )?", re.ASCII)
_SYSLOG_TAG: Final = re.compile(
    r" (?P<host>[\w.-]++) (?P<service>[\w./-]++)(?:\(\w++\))?(?:\[\d++\])?: (?P<text>)"
    r"(?:\[?(?P<level>DEBUG|INFO|WARN|WARNING|ERROR|CRITICAL|FATAL)\]?[: ])?",
    re.ASCII,
)
_RFC_5424_TAG: Final = re.compile(
    r" (?:-|(?P<host>\S++)) (?!- )(?P<service>\S++) \S++ \S++ "
    r"(?:-|(?>\[(?>[^\]\\]++|\\.)*+\]?)++) ?\ufeff?(?P<text>)(?P<level>)"
)
CRASH: Final = re.compile(
    rb"(?: {2}\+ Exception Group )?Traceback \(most recent call last\):|Fatal Python error: "
    rb"|Exception in thread \"|Unhandled [Ee]xception[.:] "
    rb"|thread '[^']*+' (?:\(\d++\) )?panicked at "
    rb"|(?:\[[^\]]*+\] )?PHP Fatal error: |terminate called after throwing "
    rb"|[^\s:]++:\d++:in [`'][^']*+': .* \([A-Z][\w:]*+\)(?:\n|$)"
)
"""The first line of an uncaught exception in Python, Java, .NET, Rust, PHP, C++ or Ruby."""
EXCEPTION: Final = re.compile(rb"[\w.$]++(?:(?<=Error)|(?<=Exception))(?: \[\w++\])?(?:: |\n|$)")
"""The line of a traceback that names the exception."""
COLOR: Final = re.compile(r"\x1b\[[\d;]*+m")
_PAIR: Final = re.compile(r'([\w.@/-]++)=("(?>[^"\\]++|\\.)*+"|[^\s"]*+)(?: ++|\Z)')
_LOGFMT_NAMES: Final = frozenset({"time", "ts", "t", "timestamp", "level", "lvl", "msg"})

_HOUR: Final = r"\d\d:\d\d"
_MONTH: Final = "[A-Z][a-z][a-z]"
_SECOND: Final = (
    r":(?P<second>[0-5]\d)(?>[.,:](?P<fraction>\d++))?+(?!\d)"
    r"(?> ?(?P<half>[AP]M|[ap]m(?! \S++(?<=:)))(?![\w.-]))?+"
    r"(?:(?! (?:INFO|DEBUG|WARN|ERROR)\b)"  # no zone: this saves trying each one
    r" ?(?:UTC|GMT)??(?P<zone>[+-]\d\d(?::\d\d|00|30|45)|(?<! )[+-]\d\d"
    rf"|[+-]\d\d(?= \[|$| (?:{_UPPER})\b)"
    rf"|(?:{'|'.join(ZONE_HOURS)}|[ABCI][SD]T)(?![+-]\d)"
    rf"|(?=[A-Z]{{3,4}} \[\d+\] .*:  )(?!{_UPPER})[A-Z]{{3,4}})\b"
    r"(?: UTC| [A-Z]{1,2}[ESD]T\b)?)?"
)


class _Format(NamedTuple):
    before: str
    """Pattern of the text before the time."""
    minute: str
    """Pattern of the date, hour and minute."""
    layout: str
    """The same for `Clock.minute_s`, followed by the group `year` if there is one."""
    after: str = ""
    """Pattern of the text after the seconds and the zone."""
    has_level: bool = True
    """Whether `_LEVEL` may follow. A group `letter` is the level too."""


_FORMATS: Final = {
    "Python, Java, Go, PostgreSQL, MariaDB, nginx's errors, RFC 5424": _Format(
        r"\[?", r"\d{4}[-/.]\d\d[-/.]\d\d(?:[T ]\d|  )\d:\d\d", "%Y %m %d %H %M"
    ),
    "syslog": _Format("", rf"{_MONTH} [ \d]?\d {_HOUR}", "%b %d %H %M", "(?= )", has_level=False),
    "access logs": _Format(
        r"(?:[^\s\[]++ ){3,5}\[",
        rf"\d\d/{_MONTH}/\d{{4}}[: ]{_HOUR}",
        "%d %b %Y %H %M",
        r'\] "',
        has_level=False,
    ),
    "Apache's errors": _Format(
        rf"\[?{_MONTH} ", rf"{_MONTH} [ \d]?\d {_HOUR}", "%b %d %H %M %Y", r" (?P<year>\d{4})\b"
    ),
    "Tomcat, PHP, Django's server, Redis": _Format(
        r"(?:\[|\d++:[MSCX] )?", rf"\d\d[-/ ]{_MONTH}[-/ ]\d{{4}} {_HOUR}", "%d %b %Y %H %M"
    ),
    "java.util.logging": _Format(
        "", rf"{_MONTH} \d\d?, \d{{4}} \d?\d:\d\d", "%b %d %Y %H %M", r"(?P<caption> \S++ ?\S*+$)?"
    ),
    "glog": _Format("(?P<letter>[IWEF])", rf"\d{{4}} {_HOUR}", "%m%d %H %M", r" ++\d++ "),
    "Spark": _Format(
        "", rf"\d\d/\d\d/\d\d {_HOUR}", "%y %m %d %H %M", rf"(?= (?:{_UPPER}) [\w.$]++: )"
    ),
}
_ACCESS: Final = _FORMATS["access logs"]
_PATTERNS: Final = [
    (re.compile(f"{each.before}(?P<minute>{each.minute}){_SECOND}{each.after}", re.ASCII), each)
    for each in _FORMATS.values()
]
_UNSURE_TIME: Final = re.compile(
    rf"\[?(?:(?:[\d./-]{{6,10}},?  ?)?\d?\d:{_HOUR}(?:[.,]\d++)?(?i: ?[ap]m)?|\d{{6}} \d{{6}}\b)"
)
"""A time without a date, or with one such as 01/02/2026. Only the level after it is used."""


class Header(msgspec.Struct, gc=False):
    """The facts at the beginning of a line of text."""

    us: int | None = None
    has_zone: bool = False
    level: str | None = None
    service: str | None = None
    is_caption: bool = False
    """True if the level and the message are on the next line."""
    host: str | None = None
    """The host that a syslog line names."""
    text: str = ""
    """The service's own text within a syslog line."""


def higher_level(level: str | None, other: str | None) -> str | None:
    """Return the more severe level. One with an unknown name stays."""
    if level in LEVELS and other in LEVELS:
        return max(level, other, key=LEVELS.index)
    return level or other


def level_named(name: str) -> str | None:
    """Return the level for a name that is certain to be one, even if it is a single letter."""
    return _LEVELS.get(name) or normalized_level(name)


def read_header(text: str, clock: Clock) -> Header | None:
    """Return the time and the level of a line; None unless it begins like a logger's."""
    head, header = text[:_HEAD_CHARS], Header()
    if "\x1b" in head:
        head = COLOR.sub("", head)
    has_time = _read_time(head, clock, header)
    if not has_time and (found := _PRIORITY.match(head)):
        header.level = normalized_level(str(int(found[1]) % 8))
        tag = _RFC_5424_TAG if found[0].endswith(" ") else _SYSLOG_TAG
        if not (has_time := _read_time(head[found.end() :], clock, header, tag)):
            return None
    if has_time:
        if header.text:
            header.text += text[_HEAD_CHARS:]
        return header
    if found := _LEVEL_FIRST.match(head):
        header.level = level_named(found[found.lastindex or 0])
        _read_time(head[found.end() :], clock, header)
    elif (found := _UNSURE_TIME.match(head)) and (found := _LEVEL.match(head, found.end())):
        header.level = level_named(found[found.lastindex or 0])
    return header if header.level else None


def _read_time(head: str, clock: Clock, header: Header, tag: re.Pattern[str] = _SYSLOG_TAG) -> bool:
    """Fill `header` from a time and the text after it; return False if no format matches."""
    if head.count(":") < 2:  # every time has two
        return False
    for pattern, form in _PATTERNS:  # noqa: B007  # used after the loop
        if found := pattern.match(head):
            break
    else:
        return False
    minute, second, fraction, zone = found.group("minute", "second", "fraction", "zone")
    last_group = found.lastgroup
    if last_group == "year":
        minute += f" {found['year']}"
    layout, header.is_caption = form.layout, last_group == "caption"
    if half := found["half"]:
        minute, layout = f"{minute} {half}", f"{layout.replace('%H', '%I')} %p"
    if (start := clock.minute_s(minute, layout, zone)) is not None:
        part = int(fraction[:6].ljust(6, "0")) if fraction else 0
        header.us, header.has_zone = (start + int(second)) * 1_000_000 + part, zone is not None
    if form is _ACCESS:
        return True
    if form.after and "letter" in pattern.groupindex:
        header.level = level_named(found["letter"])
        return True
    program = tag.match(head, found.end()) if zone or not form.has_level else None
    if form.has_level and not header.level and (level := _LEVEL.match(head, found.end())):
        header.level = level_named(level[level.lastindex or 0])
        at = level.start(level.lastindex or 0)
        if program and (at < program.start("text") or program["host"].isdigit()):
            return True  # not syslog: "INFO shop: text", or a process id
    if program:
        header.host, header.service = program.group("host", "service")
        header.level = higher_level(header.level, level_named(program["level"] or ""))
        header.text = head[program.start("text") :]
    return True


def read_logfmt(text: str) -> dict[str, Any] | None:
    """Return the fields of a line of `name=value` pairs, if it has a time, level or message."""
    fields: dict[str, Any] = {}
    at = 0
    while at < len(text) <= _LOGFMT_CHARS_MAX:
        if not (pair := _PAIR.match(text, at)):
            return None
        name, value, at = pair[1], pair[2], pair.end()
        if name in fields and (name := f"attribute.{name}") in fields:
            return None
        try:
            fields[name] = msgspec.json.decode(value) if value[:1] == '"' else value
        except msgspec.DecodeError:  # an escape that JSON lacks
            fields[name] = value[1:-1]
    names = _LOGFMT_NAMES.intersection(fields)
    is_measurement = names == {"level"} and not fields["level"].isalpha()
    return fields if len(fields) > 1 and names and not is_measurement else None
