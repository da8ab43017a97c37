"""Deliberate bugs in the client and the three protocols, for `cute sim --mode whole` to notice."""

from __future__ import annotations

import inspect
import pkgutil
import textwrap
from typing import Any, NamedTuple


class Bug(NamedTuple):
    function: str
    right: str
    wrong: str
    """The source text that takes the place of `right`."""
    clients: str
    """The scenario's clients that take part."""
    fault: str | None = None
    """The only kind of fault, for a bug that shows too rarely among all."""


BUGS = {
    "a produce is sent again without its sequence": Bug(
        "client.async_client:AsyncClient.produce", "with_stamp(stamp)", "with_stamp()", "appender"
    ),
    "a record counts as done when it is handed out": Bug(
        "client.consumer.consumer:Consumer.take",
        "self._unread.popleft()",
        "self._unread.popleft(); self._done = self._behind(self._in_hand)",
        "producer consumer",
    ),
    "a consumer's transaction leaves its commit for later": Bug(
        "client.consumer.consumer:Consumer.transact",
        "[commit], idempotency_key=key, timeout=timeout)\n    self._done = self._committed =",
        "[], idempotency_key=key, timeout=timeout)\n    self._done =",
        "appender copier",
    ),
    "a tail goes on at the end when it changes nodes": Bug(
        "client.tail.pushed_pages:PushedPages._pushed",
        "self.stream, offset, after,",
        "self.stream, offset if self._seen is None else -1, after,",
        "producer tail",
    ),
    "events resume at Last-Event-ID": Bug(
        "node.http.handlers.events:_resumed", "int(given) + 1", "int(given)", "appender browser"
    ),
    "a linearizable read does not ask the leader": Bug(
        "node.http.request:reach_level", '== "linearizable"', '== ""', "http producer"
    ),
    "a forwarded append without an answer counts as not sent": Bug(
        "node.http.forward:_one_attempt",
        "raise AnswerLost(",
        "raise NotConnected(",
        "http",
        "kill-leader",
    ),
    "a frame's idempotency key is dropped": Bug(
        "node.frames.append_call:_sent",
        "isinstance(head.idempotency_key, UnsetType)",
        "True",
        "appender",
    ),
    "a frame's if_offset is dropped": Bug(
        "node.frames.append_call:_sent",
        "isinstance(head.if_offset, UnsetType)",
        "True",
        "appender producer",
    ),
    "a Kafka transaction's records are appended at once": Bug(
        "node.kafka.handlers.produce:_append", "not batch.is_transactional", "True", "kafka-tx"
    ),
    "a Kafka producer's sequence is dropped": Bug(
        "node.kafka.handlers.produce:_append",
        "submit_append(append,",
        "submit_append(__import__('msgspec').structs.replace(append, producer=None),",
        "kafka",
        "kill-leader",
    ),
}


def with_bug(name: str) -> Any:
    """Put the bug in, and return the scenario; called in the simulator's process."""
    from cute_logger.testing.sim.workload import whole

    bug = BUGS[name]
    function = inspect.unwrap(pkgutil.resolve_name(f"cute_logger.{bug.function}"))
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(bug.right) == 1, f"{bug.function} has changed"
    made: dict[str, Any] = {}
    exec(f"from __future__ import annotations\n{source.replace(bug.right, bug.wrong)}", made)
    function.__code__ = made[function.__name__].__code__
    whole.drawn = lambda names: [each for each in names if each in bug.clients.split()]
    return whole.simulate
