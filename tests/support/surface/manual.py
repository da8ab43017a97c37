"""Decide which facts of a release's surface its manual shows.

A name counts as shown if it is a word of the code in the relevant part of the manual. In doubt, a
fact is kept.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Final

PAGES: Final = ("README.md", "SECURITY.md", "deploy/*.md", "docs/**/*.md", "examples/**/*.md")
"""The pages for users, except that of `cute_logger.storage`, which counts only for that module."""
TWINS: Final = (
    ("AsyncClient", "Client"),
    ("AsyncHistoryClient", "HistoryClient"),
    ("BatchingProducer", "SyncProducer"),
    ("Consumer", "SyncConsumer"),
    ("Worker", "SyncWorker"),
)
"""Classes for asyncio and their blocking forms, which the reference describes together."""

_CODE: Final = re.compile(r"^ *```.*?^ *```|^ {4}[^\n]*|^#+ \w+$|`[^`]+`", re.MULTILINE | re.DOTALL)
_PYTHON_FACT: Final = re.compile(
    r"(?P<module>client\.eventsourcing|testing\.sim|[a-z]+)\.(?P<name>\w+)"
    r"(\.(?P<member>\w+))?(\(\*?(?P<parameter>\w*)\))?( is a (?P<base>\w+))?"
)


class Manual:
    """The manual in a checkout, with its generated reference and OpenAPI documents."""

    def __init__(self, checkout: Path) -> None:
        pages = [page for pattern in PAGES for page in checkout.glob(pattern)]
        self._code = "\n".join(_code_of(page.read_text()) for page in pages)
        self._storage = _code_of((checkout / "storage/README.md").read_text())
        self._reference = {
            page.stem: page.read_text() for page in checkout.glob("docs/reference/*.md")
        }
        self._openapi = "".join(path.read_text() for path in checkout.glob("docs/openapi*.json"))

    def shows(self, subject: str, detail: str) -> bool:
        """Return whether the manual shows a fact that `facts_of` has found."""
        if parts := _PYTHON_FACT.fullmatch(subject):
            return self._shows_python(detail, **parts.groupdict())
        match subject.split():
            case ["cute", *_]:
                return self._shows_command(subject)
            case ["exit", "code", *_]:
                return detail in _words(self._reference["commands"])
            case ["setting", name]:
                return self._has_row("node-settings", name)
            case ["stream", "setting", name]:
                return self._has_row("stream-settings", name)
            case ["metric", series]:
                name = series.partition("{")[0]
                histogram = re.sub("_(bucket|count|sum)$", "", name)
                return self._has_row("metrics", name) or self._has_row("metrics", histogram)
            case ["openapi", _, path, _]:
                return f'"{path}"' in self._openapi
            case ["header", name]:
                return self._has_http_name(name)
            case [*_, "answers", field]:
                return self._has_http_name(field.rpartition(".")[2])
            case ["GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE", *_]:
                request = subject.partition(" {")[0]
                parameters = re.findall(r"[?&](\w+)", request)
                headers = re.findall(r" ([\w-]+):", request)
                return all(map(self._has_http_name, [*parameters, *headers]))
        raise ValueError(f"expected a known kind of fact, got {subject!r}")

    def _has_row(self, page: str, name: str) -> bool:
        return f"\n| `{name}` |" in self._reference[page]

    def _has_http_name(self, name: str) -> bool:
        return name in _words(self._openapi) or name in _words(self._code)

    def _shows_command(self, subject: str) -> bool:
        command, *option = re.split(r" (?=-|argument )", subject)
        section = _section(self._reference["commands"], f"## {command}")
        if not section:  # an alias, or a hidden command
            return f"`{command}`" in self._reference["commands"]
        if not option or option[0].startswith("argument "):
            return True
        flag, _, choice = option[0].partition("=")
        setting = flag.removeprefix("--").removeprefix("no-").replace("-", "_")
        if command == "cute node" and self._has_row("node-settings", setting):
            return True
        return {flag, choice or flag} <= _words(section)

    def _shows_python(
        self,
        detail: str,
        module: str,
        name: str,
        member: str | None,
        parameter: str | None,
        base: str | None,
    ) -> bool:
        if not self._has_name(module, name):
            return False
        if base is not None:
            return self._has_name(module, base)
        if detail == "protocol":
            return True
        words = _words(self._description(module, name))
        if member is not None and member not in words:
            return False
        if member is None and parameter is not None and not self._is_called(module, name):
            return False
        return not parameter or parameter in words or detail.endswith("needed")

    def _has_name(self, module: str, name: str) -> bool:
        """Return whether the manual names a class or function, or has the code of an error."""
        if module == "storage":
            return name in _words(self._storage)
        error_code = re.sub(r"\B([A-Z])", r"_\1", name).lower()
        return (
            name in _words(self._code)
            or name in _words(self._reference["python"])
            or self._has_row("errors", error_code)
        )

    def _description(self, module: str, name: str) -> str:
        """Return the code of a class's section if that lists its members, or else all code."""
        if module == "storage":
            return self._storage
        names = next((pair for pair in TWINS if name in pair), [name])
        text = "".join(_section(self._reference["python"], f"### {each}") for each in names)
        lists_members = re.search(r"^(#### |\| field |    \w+\()", text, re.MULTILINE)
        return _code_of(text) if lists_members else self._code

    def _is_called(self, module: str, name: str) -> bool:
        """Return whether programs call a function or class; they only receive the other classes."""
        if module == "storage":
            typed = re.findall(r"(?m)^ +(?:>>>|\.\.\.) .*", self._storage)
            return any(re.search(rf"\b{name}\(", line) for line in typed)
        page = self._reference["python"]
        names = next((pair for pair in TWINS if name in pair), [name])
        has_signature = any(f"\n    {each}(" in page for each in names)
        return has_signature or f"\n### {name}\n" in _section(page, "## Arguments")


@cache
def _code_of(page: str) -> str:
    """Return a page's blocks and spans of code, and its headings of one word."""
    return "\n".join(_CODE.findall(page))


@cache
def _section(page: str, heading: str) -> str:
    """Return a heading with its text and subsections; empty if the page lacks it."""
    level = heading.index(" ")
    pattern = rf"^{re.escape(heading)}\n.*?(?=^#{{1,{level}}} |\Z)"
    found = re.search(pattern, page, re.MULTILINE | re.DOTALL)
    return found[0] if found else ""


@cache
def _words(text: str) -> set[str]:
    """Return the names in a text, including flags and headers with their hyphens."""
    return set(re.findall(r"[\w-]+", text))
