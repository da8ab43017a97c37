"""The meaning of a topic's name in each HTTP route."""

from __future__ import annotations

import re

import msgspec

from cute_logger.node.http.routes import ROUTES as DECLARED

from .rows import (
    DEAD_LETTERS,
    LOG_LINES,
    PARTITION_COUNT,
    VALUES,
    Call,
    Covers,
    Signals,
    Table,
    Topic,
    is_altered,
    is_deleted,
    names_all_partitions,
)

STREAM = "/v1/streams/{stream}"
POSITION = "/v1/groups/{group}/streams/{stream}"
HEADER = f"Cute-Partitions: {PARTITION_COUNT}"


def routes_with_a_stream() -> set[str]:
    found = {"POST /v1/logs"}  # OTLP names its stream in a header
    for route in DECLARED:
        types = filter(None, (route.query, route.body and route.body.json))
        described = str([*map(msgspec.inspect.type_info, types)])
        if "{stream}" in route.path or re.search(r"name='(stream|topic)s?'", described):
            found.add(f"{route.method} {route.path}")
    return found


def request(line: str, body: object = None, status: int | None = None) -> Call:
    """Return a call that gives the response as text; without `status`, it must succeed."""

    async def call(topic: Topic) -> str:
        names = {"stream": topic.name, "group": topic.name, "index": "by-key", "key": "absent"}
        method, path = line.format_map(names).split()
        data = body and msgspec.json.encode(body).replace(b"TOPIC", topic.name.encode())
        url, headers = topic.node.url(path), {"Content-Type": "application/json"}
        async with topic.node.http.request(method, url, data=data, headers=headers) as response:
            text = await response.text()
        assert response.status == status if status else response.ok, text
        return f"Cute-Partitions: {response.headers.get('Cute-Partitions')}\n{text}"

    return call


def with_header(
    route: str, query: str = "", body: object = None, status: int | None = None
) -> Table:
    return {route: [Signals(request(route + query, body, status), HEADER)]}


def each_key(line: str) -> Call:
    async def call(topic: Topic) -> list[str]:
        return [await request(line.replace("KEY", key))(topic) for key in VALUES]

    return call


async def list_indexes_of_all(topic: Topic) -> str:
    await topic.cute("index create TOPIC by-key key --all-partitions")
    return await request("GET /v1/indexes?streams={stream}")(topic)


RECORDS = {"records": [{"value": "value"}]}
ROUTES: Table = {
    "GET /v1/streams": [Covers(request("GET /v1/streams?streams={stream}"), names_all_partitions)],
    **with_header(f"GET {STREAM}"),
    f"PUT {STREAM}": [Covers(request(f"PUT {STREAM}"), names_all_partitions)],
    f"PATCH {STREAM}": [
        Covers(request(f"PATCH {STREAM}", {"config": {"retention.records": 77}}), is_altered)
    ],
    f"DELETE {STREAM}": [Covers(request(f"DELETE {STREAM}"), is_deleted)],
    **with_header(f"POST {STREAM}/trim", body={"before": 1}),
    f"POST {STREAM}/resend": DEAD_LETTERS,
    f"POST {STREAM}/dismiss": DEAD_LETTERS,
    f"GET {STREAM}/dead-letters": DEAD_LETTERS,
    **with_header(f"POST {STREAM}/records", body=RECORDS),
    f"GET {STREAM}/records": [
        Signals(request(f"GET {STREAM}/records"), HEADER),
        Signals(request(f"GET {STREAM}/records?partition=all", status=400), "/v1/log?streams="),
    ],
    "POST /v1/logs": LOG_LINES,
    "POST /v1/logs/lines": LOG_LINES,
    "GET /v1/log": [Covers(request("GET /v1/log?streams={stream}"))],
    **with_header(f"GET {STREAM}/idempotency/{{key}}", status=404),
    **with_header(f"GET {STREAM}/idempotency", "?key=absent", status=404),
    f"GET {STREAM}/keys/{{key}}": [
        Signals(request(f"GET {STREAM}/keys/absent", status=404), "partition=all"),
        Covers(each_key(f"GET {STREAM}/keys/KEY?partition=all")),
    ],
    f"GET {STREAM}/keys": [
        Signals(request(f"GET {STREAM}/keys?key=absent", status=404), "partition=all"),
        Covers(each_key(f"GET {STREAM}/keys?key=KEY&partition=all")),
    ],
    **with_header(f"GET {STREAM}/search", "?index=by-key&prefix=k"),
    **with_header(f"POST {STREAM}/search", body={"any": [[{"index": "by-key", "eq": "k1"}]]}),
    **with_header(f"GET {STREAM}/counts"),
    **with_header(f"GET {STREAM}/hints"),
    **with_header(f"GET {STREAM}/indexes"),
    **with_header(f"GET {STREAM}/indexes/{{index}}"),
    **with_header(f"PUT {STREAM}/indexes/{{index}}", body={"on": "key", "kind": "btree"}),
    **with_header(f"DELETE {STREAM}/indexes/{{index}}"),
    **with_header("POST /v1/tx", body={"appends": [{"stream": "TOPIC", **RECORDS}]}),
    "GET /v1/indexes": [Covers(list_indexes_of_all, names_all_partitions)],
    "GET /v1/groups": [
        Covers(request("GET /v1/groups?streams={stream}&waits=1"), names_all_partitions)
    ],
    **with_header(f"GET {POSITION}/offset"),
    **with_header(f"PUT {POSITION}/offset", body={"offset": 1}),
    **with_header(f"POST {POSITION}/lease", body={"member": "m"}),
    **with_header(f"DELETE {POSITION}/lease", body={"member": "m"}),
    **with_header(f"GET {POSITION}/jobs"),
    **with_header(f"POST {POSITION}/jobs", body={"take": 1}),
    "GET /v1/clients": "clients are counted under a topic's name, whatever the partition",
    "POST /v1/tokens": "its patterns are matched against a topic's name, whatever the partition",
    "GET /v1/backup/segment": "a backup asks for each partition's files, by the partition's id",
}
