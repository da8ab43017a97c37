"""The reference of the Python names: signatures, fields and docstrings of the public classes."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Iterator, Mapping
from typing import Final

from cute_logger import client, history, testing
from cute_logger.testing import sim

from .docstrings import attributes, paragraphs
from .modules import PUBLIC_MODULES

SECTIONS: Final[Mapping[str, tuple[type, ...]]] = {
    "The client": (client.Client, history.HistoryClient),
    "Arguments": (
        client.Record,
        client.Unchanged,
        client.NoMatch,
        client.NoMatchAny,
        client.TxAppend,
        client.TxCommit,
        client.TxJob,
    ),
    "Results": (
        client.Receipt,
        client.Page,
        client.LogPage,
        client.LogGap,
        client.SearchPage,
        client.Counts,
        client.Count,
        client.QueryResult,
        client.StreamInfo,
        client.IndexInfo,
        client.GroupInfo,
        client.GroupPosition,
        client.KafkaMember,
        client.CommitReceipt,
        client.Lease,
        client.JobInfo,
        client.JobCounts,
        client.DeadLetter,
        client.TxReceipt,
        client.TokenInfo,
        client.ClusterInfo,
        client.NodeInfo,
    ),
    "Producers, consumers, workers": (
        client.SyncProducer,
        client.SyncConsumer,
        client.Consumer,
        client.SyncWorker,
        client.Worker,
        client.Job,
        client.LogHandler,
    ),
    "Tables": (client.SyncTable, client.Table, client.Change),
    "Errors": (
        client.CuteError,
        client.Refused,
        client.OutcomeUnknown,
        client.MixedOutcome,
        client.Gap,
    ),
    "Failover tests": (testing.CuteCluster, testing.Program),
    "Simulation": (sim.Sim,),
}
MADE_BY_CALLERS: Final = {
    client.Client,
    client.LogHandler,
    history.HistoryClient,
    testing.CuteCluster,
}
"""Classes whose constructor signature is documented, because its arguments are not fields."""
INTERNAL: Final[Mapping[type, set[str]]] = {
    client.SyncProducer: {"begin", "offer", "take_over"},
    client.Consumer: {"fetch", "take"},
    client.Worker: {"fetch", "take"},
    client.SyncTable: {"keys"},  # as in any mapping
    history.HistoryClient: {*dir(client.Client)},  # documented there
}
"""Methods without an underscore that are meant for the package's own use, and are left out."""
BLOCKING: Final[Mapping[type, type]] = {
    client.SyncConsumer: client.Consumer,
    client.SyncWorker: client.Worker,
    client.SyncTable: client.Table,
}
"""Blocking wrappers, with the class that documents the methods which they share."""
_GLUE: Final = "\0"


def sections() -> Iterator[str]:
    yield "## Modules"
    yield "Import only from these modules: their submodules and all others are internal."
    rows = (f"| `{name}` | {contents} |" for name, contents in PUBLIC_MODULES.items())
    yield "\n".join(("| module | contents |", "| --- | --- |", *rows))
    for title, kinds in SECTIONS.items():
        yield f"## {title}"
        for kind in kinds:
            yield from _describe(kind)


def _describe(kind: type) -> Iterator[str]:
    yield f"### {kind.__name__}"
    if kind in MADE_BY_CALLERS:
        yield _signature(kind.__name__, kind)
    if not (kind.__doc__ or "").startswith(f"{kind.__name__}("):  # what a dataclass has by itself
        yield from paragraphs(kind)
    texts = attributes(kind)
    fields = [*getattr(kind, "__struct_fields__", getattr(kind, "__dataclass_fields__", ()))]
    fields += getattr(kind, "_fields", ())
    fields = [name for name in fields if not name.startswith("_")]
    if fields:
        types = {name: note for base in kind.__mro__[::-1] for name, note in _notes(base).items()}
        rows = (f"| `{name}` | {_cell(types[name])} | {texts.get(name, '')} |" for name in fields)
        yield "\n".join(("| field | type | |", "| --- | --- | --- |", *rows))
    twin = BLOCKING.get(kind)
    shared = [
        name
        for name, member in _public(kind)
        if twin and inspect.getdoc(getattr(twin, name, None)) == inspect.getdoc(member)
    ]
    if twin and shared:
        names = ", ".join(f"`{name}`" for name in shared)
        yield f"Methods as in [`{twin.__name__}`](#{twin.__name__.lower()}), but blocking: {names}."
    for name, member in _public(kind):
        if name in fields or name in INTERNAL.get(kind, ()) or name in shared:
            continue
        yield f"#### {name}"
        if not isinstance(member, property):
            yield _signature(name, member)
        yield from paragraphs(member)


def _notes(kind: type) -> Mapping[str, str]:
    notes = inspect.get_annotations(kind).items()
    return {name: str(getattr(note, "__forward_arg__", note)) for name, note in notes}


def _cell(note: str) -> str:
    return f"`{note}`".replace("|", "\\|")


def _public(kind: type) -> Iterator[tuple[str, object]]:
    """Yield the public, documented methods and properties that this package defines."""
    for name, member in inspect.getmembers(kind):
        code = member.fget if isinstance(member, property) else member
        is_ours = (getattr(code, "__module__", None) or "").startswith("cute_logger")
        if not name.startswith("_") and is_ours and member.__doc__:
            yield name, member


def _signature(name: str, call: object) -> str:
    """Return the call as an indented block, with its types."""
    assert callable(call)
    said = inspect.signature(call)
    parts = []
    is_named = False
    for each in said.parameters.values():
        if each.name == "self":
            continue
        if each.kind is each.KEYWORD_ONLY and not is_named:
            parts.append("*")
            is_named = True
        text = each.name if each.annotation is each.empty else f"{each.name}: {each.annotation}"
        if each.kind is each.VAR_POSITIONAL:
            text, is_named = f"*{text}", True
        parts.append(text if each.default is each.empty else f"{text} = {each.default!r}")
    result = "" if said.return_annotation in (said.empty, "None") else said.return_annotation
    # A line ends between two arguments, not within one.
    text = f"{name}({', '.join(part.replace(' ', _GLUE) for part in parts)})"
    text += f" -> {result}".replace(" ", _GLUE) if result else ""
    lines = textwrap.wrap(text, 96, subsequent_indent=" " * 4, break_on_hyphens=False)
    return textwrap.indent("\n".join(lines), " " * 4).replace(_GLUE, " ")
