"""Plain bodies and OTLP, sent to any node, gzipped or not."""

from __future__ import annotations

import gzip
import json
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

from support import otlp
from support.awkward import Document

from ..contents import EPOCH_MS, SPAN_MS
from ..model import Content, each_to, require
from ..run import Run, eventually, operation

TEXTS = ("ü 😀", 'a "quoted", \\ one', "two\nlines\r", "\0", "")


async def _post(run: Run, path: str, body: bytes, headers: dict[str, str]) -> bytes:
    """Send a request until its outcome is certain, and return the body of the response."""
    url, responses = run.cluster.url(run.node()) + path, []
    headers = headers | {"Idempotency-Key": f"step-{len(run.steps)}"}
    if run.random.random() < 0.5:
        body, headers["Content-Encoding"] = gzip.compress(body), "gzip"
    run.note(f"{url} {headers}")

    async def send() -> None:
        async with run.http.post(url, data=body, headers=headers) as response:
            responses.append((response.status, await response.read()))
        require(response.status not in (429, 503, 504), f"{path}: {responses[-1]}")

    await eventually(send)
    require(responses[-1][0] == 200, f"{path}: {responses[-1]}")
    return responses[-1][1]


def _document(run: Run, fields: dict[str, Any]) -> bytes:
    """Return the fields as JSON, which the model of indexes then knows."""
    data = json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()
    run.model.documents[data] = Document(data, fields["id"], fields["tags"])
    return data


def _some(run: Run) -> list[tuple[int, dict[str, Any]]]:
    """Return times, each with the fields that the model's indexes cover."""
    choose = run.random.choice
    return [
        (
            EPOCH_MS + run.random.randrange(SPAN_MS),
            {"id": choose([7, "k"]), "tags": [choose(TEXTS)]},
        )
        for _ in range(choose([1, 3, 25]))
    ]


@operation(weight=2)
async def produce_plain(run: Run) -> None:
    """Append lines of text, JSON lines or an array, with keys and times from fields or without."""
    partition = await run.partition()
    kind = run.random.choice(["text/plain", "application/x-ndjson", otlp.JSON])
    contents = [
        Content(str(fields["id"]).encode(), _document(run, fields | {"at": ms}), timestamp=ms)
        for ms, fields in _some(run)
    ]
    query = "?key_field=id&time_field=at"
    if not partition.compacts and run.random.random() < 0.5:
        query, contents = "", [Content(None, each.value) for each in contents]
        contents += [Content(None, b""), Content(None, b"\xff no JSON")] * (kind == "text/plain")
    values, end = [each.value for each in contents], run.random.choice([b"\n", b"\r\n"])
    body = b"[%b]" % b", ".join(values) if kind == otlp.JSON else end.join([*values, b""])
    path = f"/v1/streams/{partition.name}/records{query}"
    receipt = json.loads(await _post(run, path, body, {"Content-Type": kind}))
    run.model.acknowledge(partition, contents, SimpleNamespace(**receipt))


@operation(weight=2)
async def export_logs(run: Run) -> None:
    partition = await run.partition(lambda each: not each.compacts)
    kind = run.random.choice([otlp.PROTOBUF, otlp.JSON])
    records, contents = [], []
    headers = {"level": "ERROR", "logger": "cart"}
    for ms, fields in _some(run):
        text, attributes = run.random.choice(TEXTS), otlp.pairs(fields)
        records.append(
            otlp.line(text, timeUnixNano=ms * 10**6, severityNumber=17, attributes=attributes)
        )
        time = datetime.fromtimestamp(ms / 1000, UTC).isoformat().replace("+00:00", "Z")
        value = _document(
            run, {"time": time, **headers, "service": "shop", "message": text} | fields
        )
        contents.append(Content(None, value, tuple(headers.items()), ms))
    named = {"Content-Type": kind, "Cute-Stream": partition.name}
    response = await _post(run, "/v1/logs", otlp.export(kind, records), named)
    require(response in (b"", b"{}"), f"partial success: {response!r}")
    run.model.write(each_to(partition, contents))
