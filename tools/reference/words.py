"""Texts of the HTTP API's reference that no docstring in the code provides."""

from __future__ import annotations

from typing import Final

ABOUT: Final = """\
Streams are ordered logs of records, replicated to all nodes of a cluster. Every node answers every
request; what needs the leader is passed on to it.

Bodies are JSON or msgpack, whichever `Content-Type` says, and so are answers, as `Accept` says.
Keys and values are bytes. In JSON they are text where they are UTF-8; other bytes are base64, under
`key_b64` and `value_b64`. Timestamps are milliseconds since the Unix epoch.

Unknown fields and parameters are refused, with the name of the nearest known one. Every failure is
a problem with a stable `code`; `side_effect` says whether anything may have been written. Every
answer has the headers `Cute-…` that are listed with the successful ones.

An address has room for 8 kB. A `QUERY` is a `GET` with its parameters in the body, in the same form
(`application/x-www-form-urlencoded`), for keys and terms that are longer.
"""

_APPEND: Final = (
    "idempotency_conflict",
    "out_of_order_sequence",
    "producer_fenced",
    "producer_expired",
    "unknown_index",
    "offset_trimmed",
    "condition_failed",
    "record_too_large",
)
CODES: Final = {
    "put_stream": ("stream_exists", "not_implemented"),
    "patch_stream": ("not_implemented",),
    "trim_stream": ("beyond_high_watermark",),
    "append_records": _APPEND,
    "transact": (
        *_APPEND,
        "unknown_stream",
        "stream_replaced",
        "lease_lost",
        "beyond_high_watermark",
        "limit_reached",
    ),
    "read_records": ("offset_trimmed", "beyond_high_watermark"),
    "get_receipt": ("no_leader", "not_caught_up", "unknown_idempotency_key"),
    "get_newest": ("unknown_key", "offset_trimmed", "beyond_high_watermark"),
    "search_records": ("unknown_index",),
    "search_by_query": ("unknown_index", "offset_trimmed"),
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
    "acquire_lease": ("lease_lost", "limit_reached"),
    "list_jobs": ("unknown_group",),
    "resend": ("not_found", "offset_trimmed", "beyond_high_watermark", "stream_replaced"),
    "work_jobs": ("lease_lost", "limit_reached"),
    "release_lease": ("lease_lost",),
    "found_cluster": ("not_found", "membership_conflict", "outcome_unknown"),
    "add_member": ("membership_conflict", "not_caught_up"),
    "remove_member": ("not_found", "membership_conflict", "not_caught_up"),
    "drain_member": ("not_found", "membership_conflict", "not_caught_up"),
    "undrain_member": ("not_found", "membership_conflict"),
    "transfer_leadership": ("membership_conflict", "not_caught_up"),
    "get_segment": ("not_found",),
    "readyz": ("not_ready",),
    "get_metrics": ("not_ready",),
    "revoke_token": ("not_found",),
}
"""Problem codes by handler, beside those that `codes_of` derives from the route."""

WORDS: Final = {
    "cluster_id": "The cluster's id.",
    "commit_index": "Newest entry known to be committed.",
    "config": "Settings of the stream, by name.",
    "duplicate": "True if the request was done already: this is its first receipt.",
    "group": "Name of a consumer group.",
    "headers": "Names and texts.",
    "high_watermark": "The offset that the stream's next record gets.",
    "id": "The stream's id. Another one of the same name has another id.",
    "index": "Raft index, an entry's number in the log. A read with `after` is at least as new.",
    "key": "Text, or null: none.",
    "key_b64": "The key in base64, if it is no text.",
    "lag_ms": "Time since this node last heard from the leader, in ms.",
    "lease": "Number of the lease that it is done under.",
    "log_start_offset": "Offset of the oldest record kept.",
    "name": "Its name.",
    "node": "A node's id.",
    "offset": "A record's number in its stream, from 0.",
    "records": "The records, in the order asked for.",
    "stream": "Name of a stream.",
    "stream_id": "The stream that is meant: refused if another one has its name now.",
    "term": "Raft's term: rises with each election.",
    "timestamp": "ms since the Unix epoch.",
    "value": "Text, or null: a tombstone, which deletes the key.",
    "value_b64": "The value in base64, if it is no text.",
}
"""Descriptions of fields by name, for those that have no docstring."""

NAMES: Final = {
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
    "stream": "Name of a stream.",
    "token": "Name of a token.",
}

REQUEST_HEADERS: Final = {
    "Cute-Request-Id": "A name for this request, for answers and logs; else the node makes one.",
    "Cute-Cluster": "The cluster that the client remembers: refused by the nodes of another one.",
    "Cute-Stream-Id": "The same as the parameter `stream_id`.",
    "Idempotency-Key": "1 to 256 visible ASCII characters. The same key again is done once, and"
    " answers the first receipt.",
    "Last-Event-ID": "Offset of the last record that the client of a stream of events has.",
}

RESPONSE_HEADERS: Final = {
    "Cute-Node": "The id of the node that answers.",
    "Cute-Leader": "The leader's id, as far as that node knows; else empty.",
    "Cute-Term": "Raft's term.",
    "Cute-Index": "That node's Raft index. Give it as `after`, and no later read shows less.",
    "Cute-Cluster": "The cluster's id.",
    "Cute-Request-Id": "The request's name, as in the logs.",
    "Cache-Control": "`no-store`: a kept answer would be an old one.",
}
OF_BATCHES: Final = {
    "Cute-Offset": "First record that is meant; the first batch may begin before it.",
    "Cute-Next-Offset": "The offset to go on from; the last batch may end behind it.",
    "Cute-Log-Start-Offset": "As `log_start_offset` in JSON.",
    "Cute-High-Watermark": "As `high_watermark` in JSON.",
    "Cute-Lag-Ms": "As `lag_ms` in JSON.",
    "Cute-Stream-Id": "As `id` in JSON.",
    "Cute-Why": "As `why` in JSON.",
}
