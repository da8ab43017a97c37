"""Reports of clients: the rows of one node's table, and the sum of several nodes' reports."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from itertools import chain
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from cute_logger.common.client_report import ClientReport, ClientUse, CountingNode
from cute_logger.common.partitions import topic_of
from cute_logger.replication.runtime.steps import in_steps

from .clients import ClientTable, RowKey, Usage
from .recorder import Activity
from .summary import UnsentResponse, printable

_ROWS_PER_STEP: Final = 200
_identity_of: Final = attrgetter("stream", "access", "token", "client", "address", "protocol")


async def node_report(
    activity: Activity, node: str, *, stream: str | None, token: str | None
) -> ClientReport:
    """Return the rows of a stream or pattern and of a token; `merge_reports` sums them."""

    def is_selected(used_token: str, used_stream: str) -> bool:
        return token in (None, used_token) and (stream is None or _overlap(stream, used_stream))

    table = activity.clients
    counting = CountingNode(node, int(1000 * table.complete_since), table.dropped)
    # Both are copied in one step, so that a read which ends meanwhile is in one of them.
    rows = list(table.rows.items())
    open_reads = [summary for source in activity.open_reads for summary in source()]
    unsent_rows = map(_unsent_row, activity.unsent_responses())
    open_table = ClientTable()
    open_uses = ((read, name) for read in open_reads for name in read.streams or [""])
    async for pairs in in_steps(open_uses, _ROWS_PER_STEP):
        for read, name in pairs:
            if is_selected(read.caller.name, name):  # the others could displace it
                open_table.record(replace(read, streams=[name]))
    uses: list[ClientUse] = []
    async for step in in_steps(chain(rows, open_table.rows.items(), unsent_rows), _ROWS_PER_STEP):
        for key, usage in step:
            used_token, _, used_stream, _ = key
            if is_selected(used_token, used_stream):
                uses.append(_describe(node, key, usage))
    return ClientReport(uses, open_table.dropped, [counting], [])


def _unsent_row(response: UnsentResponse) -> tuple[RowKey, Usage]:
    """Return a row with only the unsent bytes, to add to that of the request's first stream."""
    request = response.request.for_first_stream()
    access = request.access if request.streams else "other"
    stream = "" if access == "other" else topic_of(*request.streams)
    began_at = time.time() - (time.perf_counter() - request.began)
    usage = Usage(last_at=began_at, unsent_bytes=response.size)
    return (request.caller.name, request.sender, stream, access), usage


def _overlap(wanted: str, used: str) -> bool:
    """Return whether two names or patterns can select the same stream."""
    wanted, used = topic_of(wanted), topic_of(used)
    if not used or wanted.startswith("_") != used.startswith("_"):
        return False
    if "*" not in used:
        return fnmatchcase(used, wanted)
    if "*" not in wanted:
        return fnmatchcase(wanted, used)
    # The wildcards of each pattern can cover the middle of the other.
    wanted_start, *_, wanted_end = wanted.split("*")
    used_start, *_, used_end = used.split("*")
    starts_agree = wanted_start.startswith(used_start) or used_start.startswith(wanted_start)
    ends_agree = wanted_end.endswith(used_end) or used_end.endswith(wanted_end)
    return starts_agree and ends_agree


def _describe(node: str, key: RowKey, usage: Usage) -> ClientUse:
    token, sender, stream, access = key
    return ClientUse(
        stream=printable(stream),
        access=access,
        token=token,
        client=printable(sender.name),
        address=sender.address or "",
        protocol=sender.protocol,
        requests=usage.requests,
        errors=usage.errors,
        last_error=usage.last_error,
        last_at=int(1000 * usage.last_at),
        nodes=[node],
        unsent_bytes=usage.unsent_bytes,
    )


async def merge_reports(reports: Sequence[ClientReport], limit: int) -> ClientReport:
    """Return one report with the `limit` most recently used rows; it reuses those of `reports`."""
    uses = await _sum_uses(chain.from_iterable(report.clients for report in reports))
    by_node = attrgetter("node")
    return ClientReport(
        clients=uses[:limit],
        omitted=len(uses[limit:]) + sum(report.omitted for report in reports),
        nodes=sorted((node for report in reports for node in report.nodes), key=by_node),
        missed=sorted((node for report in reports for node in report.missed), key=by_node),
    )


async def _sum_uses(uses: Iterable[ClientUse]) -> list[ClientUse]:
    sums: dict[object, ClientUse] = {}
    newest_first = sorted(uses, key=attrgetter("last_at"), reverse=True)
    async for step in in_steps(newest_first, _ROWS_PER_STEP):
        for use in step:
            total = sums.setdefault(_identity_of(use), use)
            if total is not use:
                total.requests += use.requests
                total.errors += use.errors
                total.unsent_bytes += use.unsent_bytes
                total.last_error = total.last_error or use.last_error
                total.nodes = sorted({*total.nodes, *use.nodes})
    return list(sums.values())
