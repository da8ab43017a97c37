"""The pages of docs/reference: made from the code, so that they say what it does."""

from __future__ import annotations

import ast
import inspect
import json
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, TypeGuard

import click

from cute_logger.node.cli.main import cute
from cute_logger.node.config import SETTINGS
from cute_logger.node.config_sources import default_text
from cute_logger.node.requests.problems import TABLE, Facts
from cute_logger.node.setting_values import Choice, Number
from cute_logger.node.stream_settings import STREAM_SETTINGS
from cute_logger.replication.model.limits import LIMITS

from . import python as python_names
from .docstrings import attributes
from .openapi import document

ROOT: Final = Path(__file__).parents[2]
DOCS: Final = ROOT / "docs"


def node_settings() -> str:
    rows = [
        (
            f"`{name}`",
            _code(default_text(setting)) or ("needed" if name in ("id", "data", "cluster") else ""),
            _values(setting.parse),
            setting.help,
            setting.takes.value,
        )
        for name, setting in SETTINGS.items()
    ]
    return _page(
        "Settings of a node",
        "Each is a key of the file that `cute node --config FILE` reads, a flag (`--key-name`)"
        " and a variable (`CUTE_KEY_NAME`). A flag beats a variable, that beats the file. An"
        " unknown key stops the start and names the nearest known one. [Sizes and durations]"
        "(times.md) are bytes and milliseconds, or texts: `64MiB`, `7d`, `500ms`.",
        "The last column says what it takes until a running node goes by another value: a"
        " [reload](../nodes.md#changing-settings), or a restart. A period that is under"
        " way ends as it began.",
        _table(("key", "default", "values", "meaning", "a change takes"), rows),
    )


def stream_settings() -> str:
    rows = []
    for name, setting in STREAM_SETTINGS.items():
        default = setting.default
        if isinstance(setting.parse, Number) and isinstance(default, int):
            default = setting.parse.show(default)
        shown = str(default).lower() if isinstance(default, bool) else str(default)
        rows.append((f"`{name}`", f"`{shown}`", _values(setting.parse), setting.help))
    return _page(
        "Settings of a stream",
        "Names and meanings are Kafka's where Kafka has them. [Sizes and"
        " durations](times.md) are bytes and milliseconds, or texts: `64MiB`, `7d`, `500ms`.\n\n"
        "    cute stream create orders --config retention.ms=7d\n"
        "    cute stream alter orders --config retention.bytes=10GiB",
        _table(("name", "default", "values", "meaning"), rows),
    )


def errors() -> str:
    facts = attributes(Facts)
    rows = [
        (
            f"`{code}`",
            str(row.status),
            f"{row.title}. {row.help}",
            ", ".join(f"`{fact}`" for fact in row.facts),
            "yes" if row.retryable else "",
        )
        for code, row in TABLE.items()
    ]
    return _page(
        "Errors",
        "Every failure is a problem of RFC 9457, `application/problem+json`: `type`, `title`,"
        " `status`, `detail`, and `code`, `retryable`, `side_effect`, `request_id`. With"
        ' `"side_effect": "none"` nothing was written and never will be; `"maybe"` comes with'
        " `outcome_unknown` alone. Answers with 429 and 503 have `Retry-After`.\n\n"
        "    "
        '{"code": "condition_failed", "status": 412, "actual": 2, "retryable": false,'
        ' "side_effect": "none", …}',
        _table(("code", "status", "meaning", "facts", "retry as it is"), rows),
        "## Facts",
        "Fields that some problems have beside these. A refused transaction says in any case which"
        " `part` it is about.",
        _table(("field", "meaning"), [(f"`{name}`", text) for name, text in facts.items()]),
    )


def limits() -> str:
    names = {"stream": "STREAM", "group": "GROUP", "producer": "PRODUCER"}
    rows = [
        (
            f"`{name}`",
            f"{limit.most:,}",
            limit.things.format_map(names),
            limit.beyond,
            limit.remedy,
        )
        for name, limit in LIMITS.items()
    ]
    return _page(
        "Limits",
        "Every node keeps this in memory, so there is a limit to it. Records are limited by disks"
        " alone.\n\n"
        "A limit is announced before it stops anybody. From 80 % on `cute doctor`, the"
        " page of the nodes, the leader's log and the alert `CuteLimitNear` name it, with the"
        " stream or group that uses most. The [metrics](metrics.md) `cute_limit_used` and"
        " `cute_limit` have all. At the limit one more is refused with `limit_reached`, which no"
        " client repeats; Kafka's clients get `POLICY_VIOLATION`.",
        _table(("limit", "most", "of what", "beyond it", "what to do"), rows),
    )


def metrics() -> str:
    rows = [
        (f"`{name}`", kind, ", ".join(f"`{label}`" for label in labels), text)
        for name, kind, labels, text in sorted(declared_metrics())
    ]
    return _page(
        "Metrics",
        "`GET /metrics` answers in Prometheus' text format, also during recovery, and says what"
        " each means. `process_resident_memory_bytes`, `process_cpu_seconds_total`,"
        " `process_open_fds` and their like are those of every process.",
        _table(("metric", "kind", "labels", "meaning"), rows),
    )


def commands() -> str:
    return _page(
        "Commands",
        "`cute COMMAND --help` shows the same. Commands exit with 0 when all is done, 1 if they"
        " were refused or failed, 2 for wrong usage, 3 if it may have happened or not, 4 if no node"
        " could be reached. [Times, durations and sizes](times.md) may be written in many ways.",
        *_commands(cute, click.Context(cute, info_name="cute")),
    )


def python() -> str:
    return _page(
        "Python",
        "`from cute_logger import …` has every name of this page, and [the errors](errors.md) as"
        " exceptions: `unknown_stream` is `UnknownStream`, and so on. `AsyncClient` has the methods"
        " of `Client`, to be awaited, and `async with`, `async for` in the place of `with`, `for`."
        " A `Client` may be used by several threads at once. Times may be written in"
        " [many ways](times.md).",
        *python_names.sections(),
    )


def openapi() -> str:
    return json.dumps(document(), indent=1, ensure_ascii=False) + "\n"


PAGES: Final[Mapping[Path, Callable[[], str]]] = {
    DOCS / "openapi.json": openapi,
    DOCS / "reference" / "node-settings.md": node_settings,
    DOCS / "reference" / "stream-settings.md": stream_settings,
    DOCS / "reference" / "errors.md": errors,
    DOCS / "reference" / "limits.md": limits,
    DOCS / "reference" / "metrics.md": metrics,
    DOCS / "reference" / "commands.md": commands,
    DOCS / "reference" / "python.md": python,
}

_KINDS: Final = {
    "_gauge": "gauge",
    "_counter": "counter",
    "GaugeMetricFamily": "gauge",
    "CounterMetricFamily": "counter",
    "HistogramMetricFamily": "histogram",
    "InfoMetricFamily": "info",
}


def declared_metrics() -> Iterator[tuple[str, str, tuple[str, ...], str]]:
    """Yield name, kind, labels and meaning of every metric that the node's code makes."""
    for module in sorted((ROOT / "node").rglob("*.py")):
        for call in ast.walk(ast.parse(module.read_text())):
            if not isinstance(call, ast.Call) or ast.unparse(call.func) not in _KINDS:
                continue
            given = {word.arg: word.value for word in call.keywords}
            if not isinstance(call.args[0], ast.Constant):
                continue  # the helpers themselves
            name, text = map(ast.literal_eval, call.args[:2])
            labels = ast.literal_eval(given["labels"]) if "labels" in given else ()
            kind = _KINDS[ast.unparse(call.func)]
            suffix = {"counter": "_total", "info": "_info"}.get(kind, "")
            yield name + suffix, kind, labels, text


def _commands(command: click.Command, context: click.Context) -> Iterator[str]:
    """Describe a command, then those below it."""
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    options = [
        (_flags(each), each.help or _missing(f"{context.command_path} {each.opts[0]}"))
        for each in command.params
        if _is_shown(each) and not (command.name == "node" and each.name in SETTINGS)
    ]
    yield f"## {context.command_path}"
    yield f"    {usage}"
    yield from _paragraphs(command.help or "")
    if options:
        yield _table(("option", "meaning"), options)
    if command.name == "node":
        yield "The other options are the [settings of a node](node-settings.md)."
    yield from _paragraphs(command.epilog or "")
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            if not inner.hidden:
                yield from _commands(inner, click.Context(inner, info_name=name, parent=context))


def _missing(what: str) -> str:
    raise ValueError(f"{what} has no help: say in the code what it means")


def _is_shown(parameter: click.Parameter) -> TypeGuard[click.Option]:
    return isinstance(parameter, click.Option) and not parameter.hidden


def _flags(option: click.Option) -> str:
    names = ", ".join(f"`{name}`" for name in (*option.opts, *option.secondary_opts))
    if option.is_flag:
        return names
    if isinstance(option.type, click.Choice):
        return f"{names} {' or '.join(map(str, option.type.choices))}"
    return f"{names} {option.metavar or 'N'}"


def _paragraphs(text: str) -> Iterator[str]:
    """Yield a help text as Markdown; click leaves the lines behind `\\b` as they are."""
    for paragraph in re.split(r"\n\s*\n", inspect.cleandoc(text)):
        if paragraph.startswith("\b\n"):
            yield textwrap.indent(paragraph[2:], "    ")
        elif examples := re.match(r"Examples?: +", paragraph):
            yield "\n".join(
                f"    {each}" for each in re.split(r"\s{2,}", paragraph[examples.end() :])
            )
        elif paragraph:
            yield " ".join(paragraph.split())


def _values(parse: object) -> str:
    if isinstance(parse, Choice):
        return ", ".join(f"`{word}`" for word in parse.words)
    if isinstance(parse, Number):
        high = f" … `{parse.show(parse.high)}`" if parse.high < 2**53 - 1 else " or more"
        return f"`{parse.show(parse.low)}`{high}"
    return ""


def _code(text: str | None) -> str:
    return f"`{text}`" if text else ""


def _page(title: str, *parts: str) -> str:
    return "\n\n".join((f"# {title}", *parts)) + "\n"


def _table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [head, ("---",) * len(head), *rows]
    return "\n".join("| " + " | ".join(_cell(text) for text in row) + " |" for row in lines)


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")
