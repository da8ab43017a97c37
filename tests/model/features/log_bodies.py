"""Plain bodies, log lines and OTLP, sent to any node, compressed or not."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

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
        name = run.random.choice([*otlp.COMPRESSORS])
        body, headers["Content-Encoding"] = otlp.COMPRESSORS[name](body), name.split()[0]
    run.note(f"{url} {headers}")

    async def send() -> None:
        async with run.http.post(url, data=body, headers=headers) as response:
            responses.append((response.status, await response.read()))
        require(response.status not in (429, 503, 504), f"{path}: {responses[-1]}")

    await eventually(send)
    require(responses[-1][0] == 200, f"{path}: {responses[-1]}")
    return responses[-1][1]


def _document(run: Run, fields: dict[str, Any]) -> bytes:
    """Return the fields as JSON, and register them with the model's indexes."""
    data = json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()
    run.model.documents[data] = Document(data, fields["id"], fields["tags"])
    return data


def _some(run: Run) -> list[tuple[int, dict[str, Any]]]:
    """Return random timestamps, each with the fields that the model's indexes cover."""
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
    """Append text lines, JSON lines or an array, sometimes with `key_field` and `time_field`."""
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
    named = {"Content-Type": kind, "Cute-Stream": partition.name}
    if is_parsed := run.random.random() < 0.5:
        named |= {"Cute-Parse": "auto", "Cute-Time-Zone": "UTC"}
    for ms, fields in _some(run):
        text, attributes = run.random.choice(TEXTS), otlp.pairs(fields)
        time = datetime.fromtimestamp(ms / 1000, UTC).isoformat().replace("+00:00", "Z")
        given = {"timeUnixNano": ms * 10**6, "severityNumber": 17}
        if is_parsed and run.random.random() < 0.5:
            text, given = f"{time[:-1]} ERROR {text}.", {"observedTimeUnixNano": 1}
        if run.random.random() < 0.2:
            fields["amount"] = 1.5
            number = {"intValue" if kind == otlp.JSON else "doubleValue": 1.5}
            attributes.append({"key": "amount", "value": number})
        records.append(otlp.line(text, attributes=attributes, **given))
        value = _document(
            run, {"time": time, **headers, "service": "shop", "message": text} | fields
        )
        contents.append(Content(None, value, tuple(headers.items()), ms))
    response = await _post(run, "/v1/logs", otlp.export(kind, records), named)
    require(response in (b"", b"{}"), f"partial success: {response!r}")
    run.model.write(each_to(partition, contents))


@operation(weight=2)
async def append_lines(run: Run) -> None:
    """Post pino-style log lines to `/v1/logs/lines`; some have a time in 1970, one is malformed."""
    partition = await run.partition(lambda each: not each.compacts)
    kind = run.random.choice(["application/x-ndjson", otlp.JSON])
    lines, contents, redated = [], [], 0
    for ms, fields in _some(run):
        text, is_dated = run.random.choice(TEXTS[:-1]), run.random.random() < 0.8
        sent = {"level": 50, "time": ms if is_dated else 12, "name": "shop", "msg": text}
        lines.append(json.dumps(sent | fields, ensure_ascii=False, separators=(",", ":")).encode())
        line = {"level": "ERROR", "severity": 50, "service": "shop", "message": text}
        if is_dated:
            time = datetime.fromtimestamp(ms / 1000, UTC).isoformat().replace("+00:00", "Z")
            line = {"time": time} | line
        else:  # with an idempotency key, only the record has the arrival time
            line |= {"redated": True, "attribute.time": 12}
            redated += 1
        value = _document(run, line | fields)
        contents.append(Content(None, value, (("level", "ERROR"),), ms if is_dated else None))
    lines.append(b"{broken}")
    contents.append(Content(None, b'{"message":"{broken}"}'))
    body = b"[%b]" % b",".join(lines) if kind == otlp.JSON else b"\r\n".join(lines)
    path = f"/v1/logs/lines?stream={quote(partition.name)}"
    counts = json.loads(await _post(run, path, body, {"Content-Type": kind}))
    require((counts["stored"], counts["redated"]) == (len(lines), redated), f"counts: {counts}")
    receipts = []

    async def get_receipt() -> None:
        url = f"{run.cluster.url(run.node())}/v1/streams/{partition.name}/idempotency"
        async with run.http.get(url, params={"key": f"step-{len(run.steps)}"}) as response:
            require(response.status == 200, f"{url}: {await response.read()!r}")
            receipts.append(await response.json())

    await eventually(get_receipt)
    run.model.acknowledge(partition, contents, SimpleNamespace(**receipts[-1]))
