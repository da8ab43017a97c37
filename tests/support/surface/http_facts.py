"""A build's HTTP API as a client sees it: requests to a running node, and the response fields.

Each line of `tests/surface/requests.txt` is sent verbatim; `$lease` stands for the field `lease` of
an earlier response. Add a line there for each new field and route, so that it is kept once
released.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from http.client import HTTPResponse
from pathlib import Path
from string import Template
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from support.waiting import until_blocking

OPEN: Final = ("config", "facts", "growing", "headers", "largest", "settings", "without_retention")
"""Response fields whose keys are not recorded: they are user-defined, or listed separately."""

JSON: Final = ("application/json", "application/problem+json")

REQUESTS: Final = Path(__file__).parents[2] / "surface/requests.txt"


def http_facts(url: str, spare: str) -> Iterator[tuple[str, object]]:
    """Yield the status of each request, and the fields of each successful response.

    The node at `url` is a single-node cluster; `spare` is a Raft address for a second node.
    """
    known = {"spare": spare}
    for line in REQUESTS.read_text().splitlines():
        route = line.split(" {")[0].split("?")[0]
        if route == "POST /v1/cluster/members":
            until_blocking(lambda: _knows_connection_faults(url))
        if route == "GET /v1/cluster/members/n1":
            until_blocking(lambda: _has_samples(url))
        with _answer(url, Template(line).safe_substitute(known)) as answer:
            kind = answer.headers.get_content_type()
            body = json.loads(answer.read() or "null") if kind in JSON else None
            if answer.status >= 300:
                yield line, f"{answer.status} {body and body.get('detail')}"
                continue
            yield line, f"{answer.status}{f' {kind}' if 'Accept:' in line else ''}"
            if route == "GET /metrics":
                yield from _metrics(answer.read().decode())
        yield from (
            (f"header {name}", "of answers") for name in answer.headers if name[:5] == "Cute-"
        )
        if route == "GET /v1/openapi.json":
            yield from _operations(body)
        elif isinstance(body, dict) and route != "GET /v1/openapi-clients.json":
            if route.startswith("GET /v1/cluster") and "findings" in body:
                body["findings"] = []  # only a busy machine causes any; a later request forces one
            yield from ((f"{route} answers {field}", "field") for field in _fields(body))
            known |= {name: str(each) for name, each in body.items() if isinstance(each, int | str)}


def _knows_connection_faults(url: str) -> bool:
    """Return whether the node knows why each member is absent.

    Adding a member can finish before the first attempt to connect to it. So that request is listed
    twice, and its second response has the fault.
    """
    with _answer(url, "GET /v1/cluster") as response:
        nodes = json.load(response)["nodes"]
    return all(node["connection_fault"] for node in nodes if node["id"] != "n1")


def _has_samples(url: str) -> bool:
    """Return whether the node has taken its first sample."""
    with _answer(url, "GET /v1/cluster/members/n1") as response:
        return bool(json.load(response)["samples"])


def _answer(url: str, line: str) -> HTTPResponse | HTTPError:
    head, _, body = line.partition(" {")
    method, path, *headers = head.split()
    request = Request(url + path, ("{" + body).encode() if body else None, method=method)
    if body:
        request.add_header("Content-Type", "application/json")
    for header in headers:
        request.add_header(*header.split(":"))
    try:
        return urlopen(request, timeout=60)  # type: ignore[no-any-return]
    except HTTPError as refusal:
        return refusal


def _fields(value: Any, path: str = "") -> Iterator[str]:
    if isinstance(value, list):
        for each in value:
            yield from _fields(each, f"{path}[]")
    elif isinstance(value, dict):
        for name, each in value.items():
            yield f"{path}.{name}".lstrip(".")
            if name not in OPEN:
                yield from _fields(each, f"{path}.{name}")


def _operations(document: Any) -> Iterator[tuple[str, object]]:
    """Yield each operation's tag and id, from which generated clients take their method names."""
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            subject = f"openapi {method.upper()} {path}"
            yield f"{subject} tag", " ".join(operation["tags"])
            yield f"{subject} operationId", operation["operationId"]


def _metrics(text: str) -> Iterator[tuple[str, object]]:
    for name, kind in re.findall(r"^# TYPE (cute_\w+) (\w+)", text, re.MULTILINE):
        yield f"metric {name}", kind
    for name, labels in re.findall(r"^(cute_\w+){(.*)}", text, re.MULTILINE):
        yield from (
            (f"metric {name}{{{label}}}", "label") for label in re.findall(r'(\w+)="', labels)
        )
