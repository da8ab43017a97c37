"""Builders of the frames that a node sends."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ...common import frames
from ...replication.model.types import Receipt, StreamInfo
from ..requests.context import Context
from ..requests.problems import RETRY_AFTER_S, Problem, describe
from ..requests.reads.pages import Page
from . import codec


def hello_frame(
    context: Context, frame_bytes_max: int, requests_max: int, *, needs_token: bool
) -> bytes:
    replica = None if needs_token else context.replica
    status = replica.status if replica is not None else None
    greeting = frames.Hello(
        frames.VERSION,
        context.config.id,
        status.leader_id if status else None,
        frame_bytes_max,
        requests_max,
        status.clients_cluster_id if status else None,
        needs_token,
        int(1000 * codec.BEAT_S),
        context.fitness.unfit if status else None,
        has_partition_names=True,
        counts_calls=True,
        pushes_log=True,
    )
    return frames.frame(frames.HELLO, 0, greeting)


def receipt_frames(context: Context, receipts: Iterable[tuple[int, Receipt]]) -> list[bytes]:
    """Return a RECEIPT for each request id and receipt."""
    node, leader, term, index = _node_progress(context)
    stream, partitions, made = None, 1, []
    for request_id, receipt in receipts:
        if receipt.stream != stream:
            stream, partitions = receipt.stream, _partition_count(context, receipt.stream)
        fields: Any = receipt  # a struct is encoded as a map
        if partitions > 1:
            fields = context.with_public_name(receipt)
        response = frames.ReceiptResponse(fields, node, leader, term, index, partitions)
        made.append(frames.frame(frames.RECEIPT, request_id, response))
    return made


def problem_frame(
    context: Context, request_id: int, problem: Problem, token: str | None = None
) -> bytes:
    """Return a PROBLEM frame.

    `request_id` 0 means the whole connection. `token` is the `request_id` inside the problem, which
    logs name too.
    """
    described = describe(problem, token or context.request_id(None))
    retry_after_s = None
    if problem.status in (429, 503):
        retry_after_s = int(problem.headers.get("Retry-After", RETRY_AFTER_S))
    is_known = request_id and problem.code != "unauthenticated"
    seen = _node_progress(context) if is_known else (context.config.id, None, 0, 0)
    response = frames.ProblemResponse(described, retry_after_s, *seen)
    return frames.frame(frames.PROBLEM, request_id, response)


def page_payload(context: Context, stream: str, page: Page, start: int) -> bytes:
    """Return the payload of a PAGE frame for a subscriber whose next offset is `start`."""
    result = page.result
    head = frames.PageHead(
        start,
        page.next_offset,
        result.log_start_offset,
        result.high_watermark,
        result.lag_ms,
        *_node_progress(context),
        result.id,
        _partition_count(context, stream),
    )
    return codec.encode_page(head, (batch.data for batch in page.batches))


def heartbeat_payload(context: Context, stream: StreamInfo, offset: int) -> bytes:
    """Return the payload of an empty PAGE for a subscriber whose next offset is `offset`."""
    head = frames.PageHead(
        offset,
        offset,
        stream.log_start_offset,
        stream.high_watermark,
        context.live_replica().status.lag_ms,
        *_node_progress(context),
        stream.id,
        _partition_count(context, stream.name),
    )
    return codec.encode_page(head, ())


def log_page_payload(context: Context, lag_ms: int, body: bytes) -> bytes:
    """Return the payload of a PAGE with an encoded page of the global order."""
    return codec.encode_page(frames.PageHead(0, 0, 0, 0, lag_ms, *_node_progress(context)), [body])


def _node_progress(context: Context) -> tuple[str, str | None, int, int]:
    """Return this node's id, the leader, the term and the applied Raft index."""
    replica = context.replica
    if replica is None:
        return context.config.id, None, 0, 0
    return (
        context.config.id,
        replica.status.leader_id,
        replica.status.term,
        replica.status.applied_index,
    )


def _partition_count(context: Context, stream: str) -> int:
    return 1 if context.replica is None else context.replica.reads.partition_count(stream)
