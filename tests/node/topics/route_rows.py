"""The meaning of a topic's name in each HTTP route."""

from __future__ import annotations

import json
import re
from typing import Any

import msgspec

from cute_logger.node.http.routes import ROUTES as DECLARED

from . import rows
from .rows import ALL_KEYS, KEY, REFUSED, Call, Refusal, Row, Table, Topic, fails, shows

STREAM = "/v1/streams/{stream}"
POSITION = "/v1/groups/{group}/streams/{stream}"


def declared_routes() -> dict[str, set[str]]:
    """Return the names of each route's parameters and of the fields of its body."""
    found = {}
    for route in DECLARED:
        types = filter(None, (route.query, route.body and route.body.json))
        fields = re.findall(r"name='(\w+)'", str([*map(msgspec.inspect.type_info, types)]))
        found[f"{route.method} {route.path}"] = {*fields, *re.findall(r"{(\w+)}", route.path)}
    return found


def request(line: str, body: object = None, **headers: str) -> Call:
    """Return a call that gives the body of the response, and of each page that follows it."""
    method, path = line.format(stream="NAME", group="GROUP", index="{index}", key="{key}").split()

    async def send(topic: Topic, path: str, body: object) -> str:
        data = body if body is None or isinstance(body, str) else topic.fill(json.dumps(body))
        sent = {"Content-Type": "text/plain" if isinstance(body, str) else "application/json"}
        sent |= {name.replace("_", "-"): topic.fill(value) for name, value in headers.items()}
        url = topic.node.url(topic.fill(path))
        async with topic.node.http.request(method, url, data=data, headers=sent) as response:
            text = await response.text()
        assert response.status < 500, text
        if not response.ok:
            problem = json.loads(text)
            raise Refusal(problem["detail"], problem["code"], problem.get("partitions"))
        return text

    async def call(topic: Topic) -> str:
        pages = [await send(topic, path, body)]
        while cursor := re.search(r'"cursor":"([^"]+)"', pages[-1]):
            if isinstance(body, dict):
                pages.append(await send(topic, path, {**body, "cursor": cursor[1]}))
            else:
                pages.append(await send(topic, f"{path}&cursor={cursor[1]}", body))
        return "\n".join(pages)

    return call


def table(*entries: tuple[str, Row]) -> Table:
    found: Table = {}
    for route, each in entries:
        found.setdefault(route, []).append(each)
    return found


def row(
    line: str,
    whole: rows.Check,
    first: rows.Check,
    body: object = None,
    prepare: Call | None = None,
    **headers: str,
) -> tuple[str, Row]:
    """Return a route and its row. In `line`, `{key=a}` is the parameter `key` with the value a."""
    route = re.sub(r"{(\w+)=[^}]*}", r"{\1}", line.partition("?")[0])
    filled = re.sub(r"{\w+=([^}]*)}", r"\1", line)
    return route, Row(request(filled, body, **headers), whole, first, prepare)


def keyed(*keys: str) -> dict[str, Any]:
    return {"records": [{"key": key, "value": "v"} for key in keys]}


async def add_json_record(topic: Topic) -> None:
    await topic.log.produce(f"{topic.name}@2", json={"service": "pay"})


async def hold_first_lease(topic: Topic) -> None:
    await topic.log.lease(topic.group, f"{topic.name}@0", member="m")


FIRST, LETTER, LAST_INDEX = rows.add_first_record, rows.add_dead_letter, rows.add_last_index
QUERY = {"any": [[{"index": "by-key", "eq": key}] for key in [*ALL_KEYS, "key-first"]]}
OTLP = {"resourceLogs": [{"scopeLogs": [{"logRecords": [{"body": {"stringValue": "line"}}]}]}]}
NO_LAST_INDEX = shows("by-key", without=("last",))
RESTORE = "/v1/backup/restore"
RUN = {"stream": "NAME", "run": "a"}
OUTLINE = {"source": "a", "config": {}, "partitions": [{"start": 0, "end": 0}]}
NO_RESTORE, WHOLE_ONLY = fails("no restore of TOPIC"), fails("a whole stream", "TOPIC@0")
ROUTES = table(
    row("GET /v1/streams?streams=NAME", rows.ALL_LISTED, rows.ONE_LISTED),
    row(f"GET {STREAM}", rows.ALL_PARTITIONS, rows.NOTHING),
    row(f"PUT {STREAM}", rows.ALL_PARTITIONS, shows()),
    row(f"PATCH {STREAM}", rows.ALTERED, rows.NEEDS_TOPIC, {"config": {"retention.records": 77}}),
    row(f"DELETE {STREAM}", rows.is_deleted, rows.NEEDS_TOPIC),
    row(f"POST {STREAM}/preview", rows.ALL_PARTITIONS, rows.NEEDS_TOPIC, {"config": {}}),
    row(f"GET {STREAM}/partitioner", rows.ALL_PARTITIONS, rows.NEEDS_TOPIC),
    row(f"POST {STREAM}/partitioner", rows.ALL_PARTITIONS, rows.NEEDS_TOPIC),
    row(f"GET {STREAM}/trims", shows("(.*through){3}"), shows(r'"partitions":\[\{[^}]*\}\]')),
    row(f"POST {STREAM}/trim", REFUSED, rows.FIRST_TRIMMED, {"before": 1}, FIRST),
    row(f"POST {STREAM}/resend", REFUSED, rows.NOTHING, {"offset": 0}, LETTER),
    row(f"POST {STREAM}/dismiss", REFUSED, rows.NOTHING, {"offsets": [0]}, LETTER),
    row(f"GET {STREAM}/dead-letters", REFUSED, rows.only_first("the job fails"), None, LETTER),
    row(f"POST {STREAM}/records", rows.APPENDED_BY_KEY, rows.APPENDED_TO_FIRST, keyed(KEY)),
    row(f"POST {STREAM}/records", rows.refused("/v1/tx"), rows.NOT_SPLIT, keyed(*ALL_KEYS)),
    row(
        f"POST {STREAM}/records",
        REFUSED,
        rows.APPENDED_TO_FIRST,
        {**keyed(KEY), "if": {"offset": 0}},
    ),
    row(f"GET {STREAM}/records", rows.refused("/v1/log"), rows.FIRST_RECORD, None, FIRST),
    row("POST /v1/logs", *[rows.APPENDED_TO_FIRST] * 2, OTLP, Cute_Stream="NAME"),
    row("POST /v1/logs/lines?stream=NAME", *[rows.APPENDED_TO_FIRST] * 2, '{"message": "a"}\n'),
    row("GET /v1/log?streams=NAME", rows.ALL_RECORDS, rows.NOTHING),
    *(
        row(line, shows("TOPIC@2"), fails("unknown"), None, rows.add_receipt)
        for line in (f"GET {STREAM}/idempotency/{{key=once}}", f"GET {STREAM}/idempotency?key=once")
    ),
    row(f"GET {STREAM}/keys/{{key=KEY}}", rows.KEYS_RECORD, fails("unknown_key")),
    row(f"GET {STREAM}/keys?key=KEY", rows.KEYS_RECORD, fails("unknown_key")),
    row(f"GET {STREAM}/keys?key=key-first&as_of=1", REFUSED, rows.FIRST_RECORD, None, FIRST),
    row(f"GET {STREAM}/search?index=by-key&prefix=k", rows.ALL_RECORDS, rows.NOTHING),
    row(f"POST {STREAM}/search", rows.ALL_RECORDS, rows.NOTHING, QUERY),
    row(f"POST {STREAM}/search", REFUSED, rows.NOTHING, {**QUERY, "after": 0}, FIRST),
    row(f"GET {STREAM}/counts?order=asc", shows("TOPIC@1", "TOPIC@2"), rows.NOTHING),
    row(
        f"GET {STREAM}/hints?where=servce=pay",
        shows("service"),
        shows(without=("service",)),
        prepare=add_json_record,
    ),
    row(f"GET {STREAM}/indexes", shows("last"), NO_LAST_INDEX, None, LAST_INDEX),
    row(
        f"GET {STREAM}/indexes/{{index=last}}",
        shows("last"),
        fails("unknown_index"),
        prepare=LAST_INDEX,
    ),
    row(
        f"PUT {STREAM}/indexes/{{index=other}}",
        rows.INDEXED,
        rows.FIRST_INDEXED,
        {"on": "header:a", "kind": "btree"},
    ),
    row(f"DELETE {STREAM}/indexes/{{index=by-key}}", rows.UNINDEXED, rows.FIRST_UNINDEXED),
    row(
        "POST /v1/tx",
        rows.SPLIT,
        rows.NOT_SPLIT,
        {"appends": [{"stream": "NAME", **keyed(*ALL_KEYS)}]},
    ),
    row(
        "POST /v1/tx",
        REFUSED,
        rows.FIRST_COMMITTED,
        {"commits": [{"group": "GROUP", "stream": "NAME", "offset": 1}]},
        FIRST,
    ),
    row("GET /v1/indexes?streams=NAME", shows("last"), NO_LAST_INDEX, None, LAST_INDEX),
    row("GET /v1/groups?streams=NAME", rows.ALL_PARTITIONS, rows.only_first("TOPIC@0")),
    row("GET /v1/groups?stream=NAME", rows.refused("`streams`"), rows.only_first("TOPIC@0")),
    row(f"GET {POSITION}/offset", REFUSED, rows.only_first('"offset":0')),
    row(f"PUT {POSITION}/offset", REFUSED, rows.FIRST_COMMITTED, {"offset": 1}, FIRST),
    row(f"DELETE {POSITION}/offset", REFUSED, rows.changes(offset=[None, 0, 0])),
    row(f"POST {POSITION}/lease", REFUSED, rows.only_first('"lease"'), {"member": "m"}),
    row(f"DELETE {POSITION}/lease", REFUSED, rows.NOTHING, {"member": "m"}, hold_first_lease),
    row(f"GET {POSITION}/jobs", REFUSED, rows.NOTHING),
    row(f"POST {POSITION}/jobs", REFUSED, rows.FIRST_RECORD, {"take": 9}, FIRST),
    row("GET /v1/clients?stream=NAME", shows("TOPIC"), shows("TOPIC")),
    row(
        "POST /v1/tokens",
        shows(),
        rows.INVALID_PATTERN,
        {"name": "GROUP", "role": "read", "streams": ["NAME"], "groups": []},
    ),
    row(f"PUT {RESTORE}", fails("stream_exists"), WHOLE_ONLY, RUN | {"outline": OUTLINE}),
    row(f"POST {RESTORE}/piece", NO_RESTORE, WHOLE_ONLY, RUN | {"sequence": 0, "piece": {}}),
    row(f"POST {RESTORE}/publication", NO_RESTORE, WHOLE_ONLY, RUN | {"source": "a", "pieces": 0}),
    row(f"DELETE {RESTORE}", shows(), WHOLE_ONLY, RUN),
)

ROUTES_WITHOUT_A_STREAM = {
    *("GET /livez", "HEAD /livez", "GET /readyz", "HEAD /readyz", "GET /metrics"),
    *("GET /v1/openapi.json", "GET /v1/openapi-clients.json"),
    *("GET /v1/dead-letters", "GET /v1/group-notes", "POST /v1/producers"),
    *("GET /v1/groups/{group}", "DELETE /v1/groups/{group}"),
    *("GET /v1/tokens", "DELETE /v1/tokens/{token}", "PUT /v1/access"),
    *("GET /v1/cluster", "POST /v1/cluster/found", "POST /v1/cluster/leader"),
    *("POST /v1/cluster/members", "GET /v1/cluster/members/{member}"),
    *("DELETE /v1/cluster/members/{member}", "PUT /v1/cluster/members/{member}/drain"),
    "DELETE /v1/cluster/members/{member}/drain",
    *("POST /v1/backup", "GET /v1/backup/checkpoint", "GET /v1/backup/log"),
    *("PUT /v1/backup/hold", "DELETE /v1/backup/hold", "POST /v1/backup/verification"),
    *("POST /v1/backup/archive", "DELETE /v1/backup/archive", "GET /v1/backup/segment"),
}
