"""Generates the pages of docs/reference from the code."""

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

from cute_logger.commands.cli.main import cute
from cute_logger.common.health.verdict import CODES
from cute_logger.node.config import SETTINGS
from cute_logger.node.config_sources import default_text
from cute_logger.node.requests.problems import TABLE, Facts
from cute_logger.node.setting_values import Choice, Number
from cute_logger.node.stream_settings import STREAM_SETTINGS
from cute_logger.replication.model.limits import LIMITS

from . import python as python_names
from .docstrings import attributes
from .findings import KINDS
from .openapi import document
from .openapi_clients import for_clients

ROOT: Final = Path(__file__).parents[2]
DOCS: Final = ROOT / "docs"


def node_settings() -> str:
    rows = [
        (
            f"`{name}`",
            _code(default_text(setting))
            or ("required" if name in ("id", "data", "cluster") else ""),
            _values(setting.parse),
            setting.help,
            setting.takes.value,
        )
        for name, setting in SETTINGS.items()
    ]
    return _page(
        "Node settings",
        "Each setting is a key in the file for `cute node --config FILE`, a flag (`--key-name`)"
        " and an environment variable (`CUTE_KEY_NAME`). Flags override variables, which"
        " override the file. An unknown key fails startup, and the error suggests the closest"
        " match. [Sizes and durations](times.md) are bytes and milliseconds, or have a unit:"
        " `64MiB`, `7d`, `500ms`.",
        "A change takes effect after a [reload](../nodes.md#changing-settings) or a restart, as"
        " the last column says. An interval in progress keeps its old length.",
        _table(("key", "default", "values", "meaning", "applied by"), rows),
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
        "Stream settings",
        "Settings that Kafka also has use its names and meanings. [Sizes and"
        " durations](times.md) are bytes and milliseconds, or have a unit: `64MiB`, `7d`,"
        " `500ms`.\n\n"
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
        "Errors are RFC 9457 problem details (`application/problem+json`), with the fields"
        " `type`, `title`, `status`, `detail`, `code`, `retryable`, `side_effect` and"
        ' `request_id`. `"side_effect": "none"` means that nothing was or will be written; only'
        ' `outcome_unknown` has `"maybe"`. Responses with status 429 or 503 have'
        " `Retry-After`.\n\n"
        "    "
        '{"code": "condition_failed", "status": 412, "actual": 2, "retryable": false,'
        ' "side_effect": "none", …}',
        _table(("code", "status", "meaning", "extra fields", "retryable"), rows),
        "## Extra fields",
        "Some errors have these fields. A refused transaction always names the `part` at fault.",
        _table(("field", "meaning"), [(f"`{name}`", text) for name, text in facts.items()]),
    )


def findings() -> str:
    if differing := KINDS.keys() ^ {*CODES}:
        raise ValueError(f"tools/reference/findings.py and CODES differ in {sorted(differing)}")
    rows = [
        (
            "[`limit_NAME`](limits.md)" if code == "limit" else f"`{code}`",
            kind.condition,
            kind.severity,
            ", ".join(f"[{name}](../runbooks/{name}.md)" for name in kind.runbooks.split()),
        )
        for code, kind in KINDS.items()
    ]
    return _page(
        "Findings",
        "These are the problems behind [the verdict](../../deploy/monitoring.md#the-verdict) of"
        " `cute doctor`, `GET /v1/cluster` and the web UI. Match on a finding's `code`, which is"
        " stable; the wording of its `reason` may change.",
        "The severity `down` means that appends fail, or that doctor gets no status at all."
        " Doctor then exits with 2, and for `attention` with 1. A note does not affect the verdict."
        " Where several runbooks are listed, the finding names the one that fits its cause.",
        _table(("code", "condition", "severity", "runbook"), rows),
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
    rows.append(
        (
            "`memory`",
            "`memory_limit`",
            "[bytes that a node needs](../sizing.md#memory) for the whole state",
            "New streams, new groups and keys that enlarge a table are refused. The voter with"
            " the least room decides. Its alert is `CuteMemoryLow`.",
            "add memory, or [shrink the state](../runbooks/memory.md)",
        )
    )
    return _page(
        "Limits",
        "These limits bound the state that every node keeps in memory. Records are limited only"
        " by disk space.\n\nAt 80% of a limit, `cute doctor`, the web UI, the leader's log and the"
        " alert `CuteLimitNear` report it, with the stream or group that uses the most. The"
        " [metrics](metrics.md) `cute_limit_used` and `cute_limit` cover all limits. A request"
        " that a limit refuses gets `limit_reached`, which clients do not retry; Kafka clients get"
        " `POLICY_VIOLATION`.",
        _table(("limit", "maximum", "counts", "at the limit", "what to do"), rows),
    )


def metrics() -> str:
    rows = [
        (f"`{name}`", kind, ", ".join(f"`{label}`" for label in labels), text)
        for name, kind, labels, text in sorted(declared_metrics())
    ]
    return _page(
        "Metrics",
        "`GET /metrics` returns Prometheus' text format, even during recovery. It includes the"
        " standard process metrics, such as `process_resident_memory_bytes`,"
        " `process_cpu_seconds_total` and `process_open_fds`. Requests on [framed"
        " connections](http.md#framed-connections) have the `route` label `door`. Kafka's have"
        " `kafka`, and count as `4xx` or `5xx` if they are refused, also during a failover.",
        _table(("metric", "type", "labels", "meaning"), rows),
    )


def commands() -> str:
    return _page(
        "Commands",
        "`cute COMMAND --help` prints the same text. Exit codes: 0 for success, 1 if refused or"
        " failed, 2 for invalid usage, 3 if the outcome is unknown, 4 if no node is reachable."
        " See also the formats of [times, durations and sizes](times.md).",
        "## Common options",
        "Each command below lists those that it takes.",
        _table(("option", "meaning"), _common_options()),
        *_commands(cute, click.Context(cute, info_name="cute")),
    )


def python() -> str:
    return _page(
        "Python",
        "Import the client's classes from `cute_logger`, as well as [the errors](errors.md):"
        " `unknown_stream` is `UnknownStream`, and so on. `AsyncClient` has the same methods as"
        " `Client`, used with `await`, `async with` and `async for`. `Client` is thread-safe."
        " See also the [time formats](times.md).",
        *python_names.sections(),
    )


def openapi() -> str:
    return json.dumps(document(), indent=1, ensure_ascii=False) + "\n"


def openapi_clients() -> str:
    return json.dumps(for_clients(document()), indent=1, ensure_ascii=False) + "\n"


PAGES: Final[Mapping[Path, Callable[[], str]]] = {
    DOCS / "openapi.json": openapi,
    DOCS / "openapi-clients.json": openapi_clients,
    DOCS / "reference" / "node-settings.md": node_settings,
    DOCS / "reference" / "stream-settings.md": stream_settings,
    DOCS / "reference" / "errors.md": errors,
    DOCS / "reference" / "findings.md": findings,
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
    """Yield the name, type, labels and help text of every metric that the node declares."""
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


def _common_options() -> list[tuple[str, str]]:
    """Return (flags, help) of the options that most commands share, taken from `cute doctor`."""
    command = cute.get_command(click.Context(cute), "doctor")
    assert command is not None
    return [
        (_flags(each), each.help or "")
        for each in command.params
        if _is_shown(each) and each.opts[0] in ("--server", "--token-file", "--ca", "--json")
    ]


def _commands(command: click.Command, context: click.Context) -> Iterator[str]:
    """Describe a command, then its subcommands."""
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    options = [
        (_flags(each), each.help or _missing(f"{context.command_path} {each.opts[0]}"))
        for each in command.params
        if _is_shown(each) and not (command.name == "node" and each.name in SETTINGS)
    ]
    yield f"## {context.command_path}"
    yield f"    {usage}"
    yield from _paragraphs(command.help or "")
    common = _common_options()
    if own := [row for row in options if row not in common]:
        yield _table(("option", "meaning"), own)
    if shared := [row[0].split()[0] for row in options if row in common]:
        yield f"[Common options](#common-options): {', '.join(shared)}."
    if command.name == "node":
        yield "The other options are the [node settings](node-settings.md)."
    yield from _paragraphs(command.epilog or "")
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            if not inner.hidden:
                yield from _commands(inner, click.Context(inner, info_name=name, parent=context))


def _missing(what: str) -> str:
    raise ValueError(f"{what} has no help text")


def _is_shown(parameter: click.Parameter) -> TypeGuard[click.Option]:
    return isinstance(parameter, click.Option) and not parameter.hidden


def _flags(option: click.Option) -> str:
    names = ", ".join(f"`{name}`" for name in (*option.opts, *option.secondary_opts))
    if option.is_flag:
        return names
    if isinstance(option.type, click.Choice):
        return f"{names} {' or '.join(map(str, option.type.choices))}"
    return f"{names} {option.metavar or _placeholder(option.type.name)}"


def _placeholder(type_name: str) -> str:
    """Return the word for an option's value, from the name of its type in click."""
    if type_name.startswith(("integer", "float")):
        return "N"
    return {"directory": "DIR", "filename": "FILE"}.get(type_name, type_name.upper())


def _paragraphs(text: str) -> Iterator[str]:
    """Yield a help text as Markdown; click leaves the lines after `\\b` unwrapped."""
    for paragraph in re.split(r"\n\s*\n", inspect.cleandoc(text)):
        if examples := re.match(r"\x08\nExamples?:\n", paragraph):
            yield textwrap.indent(textwrap.dedent(paragraph[examples.end() :]), "    ")
        elif paragraph.startswith("\b\n"):
            yield textwrap.indent(paragraph[2:], "    ")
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
