"""Clients that read by a query on any node, then append only if nothing new matches it.

Their events have a type and tags, each with a secondary index that occasionally changes its kind.
Searches, appends and refusals are checked by a plain scan of all events that were ever applied.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from cute_logger.replication.engine.guards import AppendCondition
from cute_logger.replication.errors import ConditionFailed, OutcomeUnknown, ReplicationError
from cute_logger.replication.model.types import AskedItems, NoRecord, Receipt, RequestedTerm
from cute_logger.replication.state.commands import AppendBatch, Command, CreateIndex
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.search.parts import Page
from cute_logger.replication.streams.search.query_pages import QueryRequest, query_page
from cute_logger.storage.batches.record import Record, decode_rows, encode_records

from ..cluster import Cluster
from ..world.node import SimNode
from .callers import AGAIN_SHARE, TIMEOUT_S, Caller, build_untracked_append

STREAM = "decided"
CONFIG: dict[str, int | str | bool] = {"segment.bytes": 2 << 10}
INDEXES = {"type": "header:type", "tag": "header:tags[]"}
VALUES = {"type": ("A", "B", "C"), "tag": ("p", "q", "r", "ä")}
"""The possible values of each index; the last tag tests JSON's escaping of non-ASCII text."""
DECIDE_EVERY_S = 0.3
EVENTS_MAX = 3
"""The maximum number of events in one append."""
REDEFINE_SHARE = 0.03
LOOKED_BACK_MAX = 60
"""The maximum number of events by which a search or a stale condition reaches back."""
STALE_SHARE = 0.15
"""The share of conditions that also cover events from before the end of their search."""

Items = list[list[tuple[str, list[str]]]]
Event = dict[str, list[str]]
"""An event's values by index."""


@dataclass(slots=True)
class Decision:
    name: str
    events: list[Event]
    items: Items
    after: int
    once: str | None
    """The idempotency key, if any; an append that has one is retried until its outcome is known."""
    is_done: bool = False


class Decider(Caller):
    """A client that searches by query and then appends with that query as its condition.

    It checks every search result, receipt and refusal against the applied events.
    """

    def __init__(self, world: Cluster, rng: Random, number: int) -> None:
        super().__init__(world, rng)
        self._number = number
        self._decisions: dict[bytes, Decision] = {}
        self._stream_id: int | None = None

    def begin(self) -> None:
        self.create(STREAM, CONFIG, self._search_soon)

    def _search_soon(self) -> None:
        # On a timer: a search never returns if its node dies.
        if not self.world.is_healing:
            self.call_later(self.rng.expovariate(1 / DECIDE_EVERY_S), self._search_soon)
            node = self.world.nodes[self.rng.choice(self.world.node_ids)]
            node.enter(partial(self._search_node, node))

    def _search_node(self, node: SimNode) -> None:
        process, rng = node.process, self.rng
        assert process is not None
        stream = process.recovered.machine.streams.get(STREAM)
        if not process.core.synced or stream is None:
            return
        self._stream_id = stream.id
        lacking = [name for name in INDEXES if name not in stream.indexes]
        if lacking or rng.random() < REDEFINE_SHARE:
            name, kind = rng.choice(lacking or [*INDEXES]), rng.choice(("btree",) * 3 + ("bloom",))
            self.call(
                lambda node: CreateIndex(STREAM, name, kind, INDEXES[name], node.wall_ms()),
                lambda outcome: None,
            )
        else:
            node.run(self._search(node, stream))

    def _random_items(self) -> Items:
        rng = self.rng
        shapes = (("tag",), ("type", "tag"), ("type", "tag", "tag"), ("tag", "tag"), ())
        return [
            [(name, rng.sample(VALUES[name], rng.choice((1, 1, 2)))) for name in shape]
            for shape in rng.choices(shapes, (3, 6, 6, 3, 1), k=rng.choice((1, 1, 2)))
        ]

    async def _search(self, node: SimNode, stream: Stream) -> None:
        assert node.process is not None
        reads, items, limit = node.process.reads, self._random_items(), self.rng.choice((2, 50))
        after = max(-1, stream.next_offset - self.rng.randrange(1, LOOKED_BACK_MAX))
        asked = QueryRequest(_to_query_items(items), after, is_descending=self.rng.random() < 0.3)
        found: list[tuple[int, bytes | None]] = []
        cursor: str | None = None
        try:
            while True:
                records, cursor, end = await query_page(
                    reads.searches,
                    stream,
                    asked,
                    Page(limit, 1 << 20),
                    cursor=cursor,
                    applied_index=0,
                    find_timestamp=partial(reads.find_timestamp, STREAM),
                )
                found += [(record.offset, record.value) for record in records]
                if cursor is None or len({*found}) < len(found):  # repeated pages would never end
                    break
        except ReplicationError as error:
            self.world.trace.add(f"{node.id} gives up a query: {error.code}")
            return
        self.world.checks.reads += 1
        expected = [each for each in self._matching_events(items, after) if each[0] < end]
        if found != sorted(expected, reverse=asked.is_descending):
            text = f"{node.id}: {items} from {after} to {end} finds {found}, not {expected}"
            self.world.checks.violate("wrong search", text)
        self._decide(items, end - 1)

    def _decide(self, items: Items, after: int) -> None:
        if self.world.is_healing:
            return
        rng, name = self.rng, f"{self._number}.{len(self._decisions)}"
        events = [
            {"type": [rng.choice(VALUES["type"])], "tag": rng.sample(VALUES["tag"], count)}
            for count in rng.choices((0, 1, 2, 3), k=rng.choice((1, 1, EVENTS_MAX)))
        ]
        if rng.random() < STALE_SHARE:
            after = max(-1, after - rng.randrange(LOOKED_BACK_MAX))
        decision = Decision(name, events, items, after, name if rng.random() < 0.5 else None)
        self._decisions[name.encode()] = decision
        self.call_later(
            rng.choice((0.0, 0.0, 0.3, 1.5)) * rng.random(), partial(self._attempt, decision)
        )

    def _attempt(self, decision: Decision) -> None:
        if not self.world.is_healing:
            self.call(partial(self._build_command, decision), partial(self._on_outcome, decision))

    def _build_command(self, decision: Decision, node: SimNode) -> Command:
        headers = [{"type": e["type"][0], "tags": json.dumps(e["tag"])} for e in decision.events]
        body = encode_records([Record(decision.name.encode(), None, each) for each in headers])
        return build_untracked_append(STREAM, body, 50, node, count=len(headers), key=decision.once)

    def _submit(
        self, node: SimNode, make: Callable[[SimNode], Command], callback: Callable[[Any], None]
    ) -> None:
        command = make(node)
        if isinstance(command, AppendBatch):
            node.run(self._submit_decision(node, command, callback))
        else:
            super()._submit(node, make, callback)

    async def _submit_decision(
        self, node: SimNode, command: AppendBatch, callback: Callable[[Any], None]
    ) -> None:
        assert node.process is not None
        decision = self._decisions[decode_rows(command.body)[0][1] or b""]
        condition = AppendCondition(
            STREAM, NoRecord(_to_query_items(decision.items), decision.after), None
        )
        try:
            size = len(command.body)
            callback(await node.process.writes.call_if(command, size, [condition], TIMEOUT_S))
        except ReplicationError as error:
            callback(error)

    def _on_outcome(self, decision: Decision, outcome: Any) -> None:
        violate = self.world.checks.violate
        newer = [offset for offset, _ in self._matching_events(decision.items, decision.after)]
        if isinstance(outcome, Receipt):
            decision.is_done = True
            if in_the_way := [offset for offset in newer if offset < outcome.first_offset]:
                violate("condition did not hold", f"{decision} at {outcome}: {in_the_way} match")
            later = self._matching_events([[]], decision.after)
            own = [offset for offset, name in later if name == decision.name.encode()]
            if own != [*range(outcome.first_offset, outcome.last_offset + 1)]:
                violate("claimed twice", f"{decision} at {outcome} is at {own}")
            if decision.once is not None and self.rng.random() < AGAIN_SHARE:
                self._attempt(decision)
        elif isinstance(outcome, ConditionFailed):
            if decision.is_done:
                violate("another answer to a repeat", f"{decision}: {outcome!r}")
            # A restore or a forced recovery may have lost the record that was seen.
            is_lost = decision.after >= 0 and not any(
                self._matching_events([[]], decision.after - 1)
            )
            if ([-1] if is_lost else newer[:1]) != [outcome.facts["actual"]]:
                violate("a condition that holds was refused", f"{decision}: {outcome!r}, {newer}")
        elif decision.once is not None or not isinstance(outcome, OutcomeUnknown):
            self.call_later(0.1, partial(self._attempt, decision))

    def _matching_events(self, items: Items, after: int) -> Iterator[tuple[int, bytes | None]]:
        """Yield the offset and value of every event after `after` that was applied and matches."""
        assert self._stream_id is not None
        for first, body in self.world.checks.bodies_of(self._stream_id):
            rows = decode_rows(body) if first + EVENTS_MAX > after else ()
            for offset, (_, value, headers, _) in enumerate(rows, first):
                if offset <= after:
                    continue
                assert headers is not None
                has = {"type": {headers["type"]}, "tag": set(json.loads(headers["tags"]))}
                if any(all(has[name] & {*values} for name, values in item) for item in items):
                    yield offset, value


def _to_query_items(items: Items) -> AskedItems:
    return [
        [
            RequestedTerm(name, [(value.encode(), "text") for value in values])
            for name, values in item
        ]
        for item in items
    ]
