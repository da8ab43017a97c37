"""The client decodes every response type that a node declares, with all of its fields."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import asdict, fields, is_dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import msgspec
import pytest
from msgspec import inspect

from cute_logger import ClusterInfo, Lease, NodeInfo, Receipt
from cute_logger.client.models import cluster, descriptions, groups, indexes, jobs, streams, tokens
from cute_logger.client.protocol.wire import MalformedResponse
from cute_logger.node.http.bodies import BodyTypes
from cute_logger.node.http.routes import ROUTES

pytestmark = pytest.mark.slow

_STREAM = "/v1/streams/{stream}"
_POSITION = "/v1/groups/{group}/streams/{stream}"
RENAMED = {"id": "stream_id", "lease": "number"}
"""Maps the node's field names to those that some of the client's classes use instead."""
UNTAKEN_OF_POSITION = {"group", "index", "metadata", "leader_epoch", "negative_offset"}
LOGGED = {"type_mismatches"}
"""Fields that the client logs as a warning, before it decodes the page."""


class Answer(NamedTuple):
    route: str
    decode: Callable[[Any], Any]
    untaken: set[str]
    """Fields that the client leaves out on purpose."""
    listed_in: str | None = None
    """The field with the list that `decode` returns."""


ANSWERS = [
    Answer("GET /v1/cluster", cluster.cluster_from, set()),
    Answer("POST /v1/cluster/members", cluster.node_from, set()),
    Answer(f"POST {_STREAM}/records", streams.receipt_from, set()),
    Answer(
        f"GET {_STREAM}/records",
        partial(streams.parse_page, stream="s"),
        {"partitions", "tombstones_from", *LOGGED},
    ),
    Answer(f"GET {_STREAM}", descriptions.stream_info_from, set()),
    Answer("GET /v1/streams", descriptions.streams_from, set(), "streams"),
    Answer(f"GET {_STREAM}/indexes/{{index}}", indexes.index_from, {"records", "lag"}),
    Answer(f"GET {_STREAM}/indexes", indexes.indexes_from, {"records", "lag"}, "indexes"),
    Answer(
        f"GET {_STREAM}/search",
        indexes.search_page_from,
        {"log_start_offset", "trimmed", "term", "lag_ms", "types", "terms", *LOGGED},
    ),
    Answer(f"POST {_POSITION}/lease", groups.lease_from, {"high_watermark", "term"}),
    Answer(f"PUT {_POSITION}/offset", groups.commit_receipt_from, {"term"}),
    Answer(f"GET {_POSITION}/offset", groups.position_from, UNTAKEN_OF_POSITION),
    Answer("GET /v1/groups/{group}", groups.group_from, UNTAKEN_OF_POSITION),
    Answer("GET /v1/groups", groups.groups_from, UNTAKEN_OF_POSITION, "groups"),
    Answer("POST /v1/tx", groups.tx_receipt_from, {"term", "durability"}),
    Answer(f"GET {_POSITION}/jobs", jobs.jobs_from, set(), "jobs"),
    Answer("GET /v1/tokens", tokens.tokens_from, set(), "tokens"),
]
each_answer = pytest.mark.parametrize("answer", ANSWERS, ids=lambda answer: answer.route)

SAMPLES: dict[type, object] = {
    inspect.BoolType: True,
    inspect.IntType: 7,
    inspect.FloatType: 0.5,
    inspect.StrType: "text@1",  # also the name of a partition
    inspect.BytesType: b"bytes",
    inspect.NoneType: None,
    inspect.AnyType: None,
    inspect.DictType: {},
}


def sample(answer: Answer, *, nulls: bool = False, **unknown: object) -> dict[str, Any]:
    """Return a body with every field that the node's type has, and `unknown` in each object."""

    def value_of(kind: inspect.Type) -> Any:
        match kind:
            case inspect.StructType() | inspect.DataclassType():
                return {each.encode_name: value_of(each.type) for each in kind.fields} | unknown
            case inspect.UnionType():
                return None if nulls and kind.includes_none else value_of(kind.types[0])
            case inspect.CollectionType():
                return [value_of(kind.item_type)]
            case inspect.TupleType():
                return [*map(value_of, kind.item_types)]
            case inspect.LiteralType():
                return kind.values[0]
            case inspect.Metadata():
                return value_of(kind.type)
        return SAMPLES[type(kind)]

    (kind,) = (each.returns for each in ROUTES if f"{each.method} {each.path}" == answer.route)
    body: dict[str, Any] = value_of(
        inspect.type_info(kind.msgpack if isinstance(kind, BodyTypes) else kind)
    )
    return body


def lacking(sent: Any, decoded: Any) -> Iterator[str]:
    """Yield the names of the fields of `sent` that are missing from `decoded`."""
    if isinstance(sent, list):
        for pair in zip(sent, decoded, strict=True):
            yield from lacking(*pair)
    elif is_dataclass(decoded):
        names = {field.name for field in fields(decoded)}
        flat = {name: each for name, each in sent.items() if name != "quota"}
        for name, value in (flat | sent.get("quota", {})).items():
            own = name if name in names else RENAMED.get(name, name)
            yield from lacking(value, getattr(decoded, own)) if own in names else [name]
    elif not isinstance(decoded, msgspec.Struct):  # a record, which test_wire.py is about
        assert decoded == sent


@each_answer
@pytest.mark.parametrize("nulls", [False, True], ids=["values", "nulls"])
def test_client_declares_every_response_field(answer: Answer, *, nulls: bool) -> None:
    body = sample(answer, nulls=nulls)
    sent = body if answer.listed_in is None else body[answer.listed_in]
    missing = set(lacking(sent, answer.decode(body)))
    assert missing == answer.untaken, (
        f"add {missing - answer.untaken} to the answer's class in client/models/, with a default;"
        " or list it here as untaken"
    )


@each_answer
def test_fields_of_a_newer_node_are_ignored(answer: Answer) -> None:
    assert answer.decode(sample(answer, later={"a": [1]})) == answer.decode(sample(answer))


def test_a_newer_nodes_stream_settings_may_be_of_any_type() -> None:
    config = {"retention.ms": 1, "ratio": 0.5, "names": ["a"], "none": None}
    body = {"name": "s", "log_start_offset": 0, "high_watermark": 0, "bytes": 0, "segments": 0}
    body["last_timestamp"] = None
    assert descriptions.stream_info_from(body | {"config": config}).config == config


@each_answer
@pytest.mark.parametrize("body", [None, [], "text", b"bytes", {}, {"\ud800": 1}], ids=ascii)
def test_body_that_is_not_the_expected_response_is_malformed(answer: Answer, body: object) -> None:
    with pytest.raises(MalformedResponse):
        answer.decode(body)


@each_answer
def test_a_field_of_another_type_is_malformed(answer: Answer) -> None:
    body = sample(answer)
    for name in [answer.listed_in] if answer.listed_in else body.keys() - answer.untaken:
        with pytest.raises(MalformedResponse):
            answer.decode(body | {name: [[]]})


BARE_NODE = {
    "id": "n1",
    "http": None,
    "raft": "h:1",
    "role": "voter",
    "state": "leader",
    "match_index": 7,
    "connected": True,
    "last_seen_ms": 0,
}
BARE_CLUSTER = {
    "cluster_id": "c",
    "node": "n1",
    "leader": "n1",
    "term": 1,
    "commit_index": 7,
    "applied_index": 7,
    "nodes": [BARE_NODE],
}
BARE_RECEIPT = {
    "stream": "s",
    "first_offset": 0,
    "last_offset": 1,
    "count": 2,
    "timestamp": 9,
    "term": 1,
    "index": 7,
    "duplicate": False,
    "durability": "quorum",
}
BARE_LEASE = {
    "group": "g",
    "stream": "s",
    "member": "m",
    "lease": 3,
    "expires_in_ms": 5,
    "offset": None,
    "high_watermark": 2,
    "term": 1,
    "index": 7,
}


def test_missing_optional_fields_get_their_defaults() -> None:
    node = NodeInfo("n1", None, "h:1", "voter", "leader", 7, True, 0)
    assert cluster.cluster_from(BARE_CLUSTER) == ClusterInfo("c", "n1", "n1", 1, 7, 7, None, [node])
    assert streams.receipt_from(BARE_RECEIPT) == Receipt("s", 0, 1, 2, 9, 1, 7, False, "quorum")
    assert groups.lease_from(BARE_LEASE) == Lease("g", "s", "m", 3, 5, None, 7)


def test_responses_share_no_mutable_default() -> None:
    first, second = cluster.cluster_from(BARE_CLUSTER), cluster.cluster_from(BARE_CLUSTER)
    assert first.waits_for is not second.waits_for


def test_a_cluster_without_its_nodes_is_malformed() -> None:
    with pytest.raises(MalformedResponse, match="nodes"):
        cluster.cluster_from({key: each for key, each in BARE_CLUSTER.items() if key != "nodes"})


def test_responses_are_plain_dataclasses() -> None:
    receipt, lease = streams.receipt_from(BARE_RECEIPT), groups.lease_from(BARE_LEASE)
    assert asdict(receipt) == BARE_RECEIPT | {"stream_id": None}
    assert replace(lease, offset=4).offset == 4
