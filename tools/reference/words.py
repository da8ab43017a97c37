"""Texts of the HTTP API's reference that no docstring in the code provides."""

from __future__ import annotations

from typing import Final

ABOUT: Final = """\
Streams are ordered logs of records, replicated to all nodes of a cluster. Any node accepts any
request, and forwards it to the leader if necessary.

Requests and responses are JSON or msgpack, as set by `Content-Type` and `Accept`. Keys and values
are bytes. In JSON they are strings if they are valid UTF-8, and otherwise base64 in `key_b64` and
`value_b64`. Timestamps are milliseconds since the Unix epoch.

Unknown fields and parameters are refused, and the error suggests the closest match. Every error
has a stable `code`, and `side_effect` says whether anything may have been written. Errors have the
same `Cute-…` headers as successful responses.

A URL is limited to 8 kB. For longer keys and search terms, use `QUERY` instead of `GET`, with the
parameters in the body (`application/x-www-form-urlencoded`).

To generate a client, use `/v1/openapi-clients.json`, which is this document simplified for code
generators.
"""

_APPEND: Final = (
    "partition_required",
    "misplaced_key",
    "idempotency_conflict",
    "out_of_order_sequence",
    "producer_fenced",
    "producer_expired",
    "unknown_index",
    "offset_trimmed",
    "condition_failed",
    "record_too_large",
)
_LOGS: Final = (
    "unknown_stream",
    "idempotency_conflict",
    "record_too_large",
    "batch_too_large",
    "no_leader",
    "outcome_unknown",
    "disk_full",
    "limit_reached",
)
CODES: Final = {
    "put_stream": ("stream_exists", "not_implemented", "limit_reached"),
    "patch_stream": ("not_implemented", "not_caught_up", "limit_reached"),
    "trim_stream": ("beyond_high_watermark",),
    "append_records": (*_APPEND, "limit_reached"),
    "append_lines": _LOGS,
    "export_logs": _LOGS,
    "transact": (
        *_APPEND,
        "transaction_undone",
        "unknown_stream",
        "stream_replaced",
        "lease_lost",
        "beyond_high_watermark",
        "limit_reached",
    ),
    "get_partitioner": ("partition_required", "not_found"),
    "fix_partitioner": ("partition_required", "not_found", "not_caught_up"),
    "list_groups": ("partition_required",),
    "read_records": ("partition_required", "offset_trimmed", "beyond_high_watermark"),
    "get_receipt": ("no_leader", "not_caught_up", "unknown_idempotency_key"),
    "find_receipt": ("no_leader", "not_caught_up", "unknown_idempotency_key"),
    "get_newest": ("partition_required", "unknown_key", "offset_trimmed", "beyond_high_watermark"),
    "find_newest": ("partition_required", "unknown_key", "offset_trimmed", "beyond_high_watermark"),
    "search_records": ("unknown_index",),
    "search_by_query": ("partition_required", "unknown_index", "offset_trimmed"),
    "count_records": ("offset_trimmed",),
    "read_log": ("offset_trimmed",),
    "get_index": ("unknown_index",),
    "put_index": ("unknown_stream",),
    "delete_index": ("unknown_index",),
    "get_group": ("unknown_group",),
    "delete_group": ("unknown_group", "lease_lost"),
    "get_offset": ("unknown_group",),
    "put_offset": (
        "stream_replaced",
        "lease_lost",
        "condition_failed",
        "beyond_high_watermark",
        "limit_reached",
    ),
    "delete_offset": ("lease_lost",),
    "acquire_lease": ("lease_lost", "offset_trimmed", "limit_reached"),
    "list_jobs": ("unknown_group",),
    "resend": (
        "not_found",
        "offset_trimmed",
        "beyond_high_watermark",
        "stream_replaced",
        "condition_failed",
        "record_too_large",
        "disk_full",
    ),
    "dismiss": ("stream_replaced",),
    "work_jobs": ("lease_lost", "limit_reached"),
    "release_lease": ("lease_lost",),
    "found_cluster": ("not_found", "membership_conflict", "outcome_unknown"),
    "add_member": ("membership_conflict", "not_caught_up"),
    "remove_member": ("not_found", "membership_conflict", "not_caught_up"),
    "drain_member": ("not_found", "membership_conflict", "not_caught_up"),
    "undrain_member": ("not_found", "membership_conflict"),
    "transfer_leadership": ("membership_conflict", "not_caught_up"),
    "get_segment": ("not_found",),
    "renew_hold": ("not_found",),
    "begin_restore": ("stream_exists", "not_implemented", "limit_reached"),
    "stage_piece": ("not_implemented", "limit_reached", "record_too_large"),
    "publish_restore": ("stream_exists", "not_implemented", "limit_reached"),
    "discard_restore": ("not_implemented",),
    "readyz": ("not_ready",),
    "get_metrics": ("not_ready",),
    "revoke_token": ("not_found",),
}
"""Problem codes by handler, besides those that `codes_of` derives from the route."""

WORDS: Final = {
    "cluster_id": "The cluster's id.",
    "commit_index": "Newest entry known to be committed.",
    "config": "The stream's settings, by name.",
    "duplicate": "True if the request is a duplicate; this is the original receipt.",
    "group": "Name of a consumer group.",
    "headers": "Header names and their string values.",
    "high_watermark": "The offset that the stream's next record gets.",
    "id": "The stream's id. A recreated stream gets a new id.",
    "index": "Raft index, an entry's number in the log. A read with `after` is at least as new.",
    "key": "A string, or null for no key.",
    "key_b64": "The key in base64, if it is not valid UTF-8.",
    "lag_ms": "Time since this node last heard from the leader, in ms.",
    "lease": "Number of the lease under which the operation runs.",
    "log_start_offset": "Offset of the oldest record kept.",
    "name": "The name.",
    "node": "A node's id.",
    "offset": "A record's number in its stream, from 0.",
    "records": "The records, in the requested order.",
    "stream": "Name of a stream. A topic's first partition is `NAME@0`.",
    "stream_id": "The expected stream id. The request is refused if the id differs.",
    "term": "The Raft term, which increases with each election.",
    "timestamp": "Milliseconds since the Unix epoch.",
    "value": "A string, or null for a tombstone, which deletes the key.",
    "value_b64": "The value in base64, if it is not valid UTF-8.",
}
"""Descriptions of fields by name, for those that have no docstring."""

NAMES: Final = {
    "ClusterInfo": "ClusterStatus",
    "NodeInfo": "NodeStatus",
    "LimitInfo": "LimitUse",
    "JsonAppend": "Append",
    "JsonPart": "AppendPart",
    "JsonRecord": "NewRecord",
    "JsonTx": "Transaction",
    "MsgpackAppend": "AppendOfBytes",
    "MsgpackPart": "AppendPartOfBytes",
    "MsgpackRecord": "NewRecordOfBytes",
    "MsgpackTx": "TransactionOfBytes",
    "RecordPage_PackedRecord_": "RecordPageOfBytes",
    "RecordPage_TextRecord_": "RecordPage",
    "SearchPage_PackedRecord_": "SearchPageOfBytes",
    "SearchPage_TextRecord_": "SearchPage",
    "PackedRecord": "RecordOfBytes",
    "LeasedJob_PackedRecord_": "JobOfBytes",
    "LeasedJob_TextRecord_": "Job_TextRecord_",
    "Jobs_PackedRecord_": "JobsOfBytes",
    "TextRecord": "Record",
}
"""Public names of types, by their names in the code. `…OfBytes` is what msgpack carries."""

IN_PATH: Final = {
    "group": "Name of a consumer group.",
    "index": "Name of a secondary index.",
    "key": "A key, percent-encoded: any bytes.",
    "member": "Id of a node.",
    "stream": "Name of a stream, of a whole topic, or of a partition such as `orders@0`.",
    "token": "Name of a token.",
}

REQUEST_HEADERS: Final = {
    "Cute-Request-Id": "An id for this request, used in responses and logs. Generated if missing.",
    "Cute-Cluster": "The expected cluster id. Nodes of another cluster refuse the request.",
    "Cute-Attempt": "The call's id, the attempt's number and a ticket. With them, no attempt takes"
    " effect after a later one.",
    "Cute-First-Partition": "Deprecated: use `NAME@0`. Names of topics, separated by commas, that"
    " mean their first partition. An entry `NAME@0` makes NAME mean exactly that partition.",
    "Cute-If-Stream-Id": "A condition: the stream's id. Any other stream is `unknown_stream`.",
    "Cute-Prefer-Index": "A Raft index and a wait in ms, such as `42;500`. A fit node waits that"
    " long for the index, at most 1 s, and then serves the read with or without it.",
    "Cute-Uploads": "Up to 100 sizes of bodies or frames in flight, separated by commas. The same"
    " header of the response has those that are arriving slowly, or `none`.",
    "Cute-Stream": "The stream that gets the logs; `logs` by default.",
    "Cute-Parse": "With `auto`, recognize time and level in text that has no severity.",
    "Cute-Time-Zone": "With `Cute-Parse`, the zone of times that have none; by default the node's.",
    "Content-Encoding": "`gzip`, `deflate` or `zstd`. Size limits apply to the decompressed body.",
    "Cute-Stream-Id": "The same as the parameter `stream_id`.",
    "Cute-Whole-Topics": "The same as the parameter `whole_topics`.",
    "Idempotency-Key": "1 to 256 visible ASCII characters. A retry with the same key is applied"
    " once, and returns the original receipt.",
    "Last-Event-ID": "The last event id received, unchanged, to resume an event stream.",
}

RESPONSE_HEADERS: Final = {
    "Cute-Node": "The responding node's id.",
    "Cute-Leader": "The leader's id, or empty if this node knows no leader.",
    "Cute-Term": "The Raft term.",
    "Cute-Index": "This node's Raft index. A read that passes it as `after` is at least as new.",
    "Cute-Cluster": "The cluster's id.",
    "Cute-Feature-Level": "Deprecated: use `GET /v1/cluster`. The cluster's feature level.",
    "Cute-Unfit": "If clients should leave this node: `not_a_member`, `stalled` or `no_leader`.",
    "Cute-Request-Id": "The request's id, as in the logs.",
    "Cache-Control": "`no-store`: a cached response would be stale.",
}
OF_BATCHES: Final = {
    "Cute-Offset": "Offset of the first requested record; the first batch may begin before it.",
    "Cute-Next-Offset": "The offset to continue from; the last batch may end after it.",
    "Cute-Log-Start-Offset": "As `log_start_offset` in JSON.",
    "Cute-High-Watermark": "As `high_watermark` in JSON.",
    "Cute-Lag-Ms": "As `lag_ms` in JSON.",
    "Cute-Stream-Id": "As `id` in JSON.",
    "Cute-Tombstones-From": "As `tombstones_from` in JSON.",
    "Cute-Why": "As `why` in JSON.",
}
