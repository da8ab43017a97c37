"""Deliberate bugs in the client and protocol handlers, for `cute sim --mode whole` to detect."""

from __future__ import annotations

import inspect
import pkgutil
import re
import textwrap
from types import CodeType
from typing import Any, NamedTuple


class Bug(NamedTuple):
    function: str
    right: str
    wrong: str
    """The source text that replaces `right`."""
    clients: str
    """The names of the simulated clients to run, separated by spaces."""
    faults: str = ""
    """Restricts the kinds of fault, for a bug that shows too rarely with the usual ones."""


BUGS = {
    "a produce is sent again without its sequence": Bug(
        "client.async_client:AsyncClient.produce", "with_stamp(stamp)", "with_stamp()", "appender"
    ),
    "a record counts as done when it is handed out": Bug(
        "client.consumer.consumer:Consumer.take",
        "del self._unread[0]",
        "del self._unread[0]; self._done = self._progress_after(self._in_hand)",
        "producer consumer",
    ),
    "a consumer's transaction leaves its commit for later": Bug(
        "client.consumer.consumer:Consumer.transact",
        "commits, idempotency_key=key, timeout=timeout)\n    self._done = done\n"
        "    self._mark_committed(done, commits)",
        "[], idempotency_key=key, timeout=timeout)\n    self._done = done",
        "appender copier",
    ),
    "a tail goes on at the end when it changes nodes": Bug(
        "client.tail.pushed_pages:PushedPages._next_pushed_page",
        "self.stream, offset, after",
        "self.stream, offset if self._seen is None else -1, after",
        "producer tail",
    ),
    "events resume at Last-Event-ID": Bug(
        "node.http.handlers.events:_resume_offset",
        "int(given) + 1",
        "int(given)",
        "appender browser",
    ),
    "a late attempt is executed": Bug(
        "node.http.routes:Route.handle", "ATTEMPT_HEADER in request.headers", "False", "rebuilder"
    ),
    "an attempt from an earlier term is executed": Bug(
        "node.http.attempts:serve_attempt",
        "_Execution(attempt,",
        "_Execution(attempt._replace(ticket=type(attempt.ticket)("
        "request.context.live_replica().status.term)),",
        "rebuilder",
        "kill-leader",
    ),
    "a linearizable read does not ask the leader": Bug(
        "node.http.request:wait_for_consistency", '== "linearizable"', '== ""', "http producer"
    ),
    "a forwarded append without an answer counts as not sent": Bug(
        "node.http.forward:_send_without_retry",
        "raise ResponseLost(",
        "raise NotConnected(",
        "http",
        "kill-leader",
    ),
    "a relayed append without a reply counts as not sent": Bug(
        "node.http.relay.link:Link._fail", "if call.is_sent", "if False", "http", "kill-leader"
    ),
    "a relayed append's idempotency key is dropped": Bug(
        "node.http.relay.leader_end:RelayConnection._submit",
        "append.key is None",
        "True",
        "http",
        "kill-leader",
    ),
    "a frame's idempotency key is dropped": Bug(
        "node.frames.append_call:_decode_append",
        "head.idempotency_key is UNSET",
        "True",
        "appender",
    ),
    "a frame's if_offset is dropped": Bug(
        "node.frames.append_call:_decode_append",
        "head.if_offset is UNSET",
        "True",
        "appender producer",
    ),
    "the receipts of a vector are sent in reverse order": Bug(
        "replication.engine.batcher:CommandGroup.on_applied",
        "len(self.commands)])",
        "len(self.commands)][::-1])",
        "appender producer",
    ),
    "a Kafka transaction's records are appended at once": Bug(
        "node.kafka.handlers.produce:_append", "not batch.is_transactional", "True", "kafka-tx"
    ),
    "a Kafka producer's sequence is dropped": Bug(
        "node.kafka.handlers.produce:_append",
        "appends.add(append,",
        "appends.add(__import__('msgspec').structs.replace(append, producer=None),",
        "kafka",
        "kill-leader",
    ),
    "jobs that a worker fetches ahead count as begun": Bug(
        "client.work.worker:Worker._send",
        "is_ahead=self._is_prefetch(take)",
        "is_ahead=False",
        "producer worker",
    ),
    "a client that only follows learns no other node": Bug(
        "client.transport.subscriptions:Subscriptions.next_page",
        "self._watch.record_response(node)",
        "pass",
        "appender tail",
        "lose-node",
    ),
    "a new cluster gives out the old one's Kafka producer ids": Bug(
        "replication.model.kafka_ids:kafka_base", "str(cluster_id)", "''", "kafka", "make-anew"
    ),
    "a new cluster's leader epochs begin where the old one's did": Bug(
        "replication.model.epochs:FirstEpochs.of",
        "_seconds(timestamp)",
        "1",
        "producer epochs",
        "make-anew",
    ),
    "a Kafka consumer is not told where a restored stream ends": Bug(
        "node.kafka.handlers.offsets:end_of_epoch",
        '"offset": end[1]',
        '"offset": offsets.stop',
        "producer epochs",
        "restore",
    ),
    "a Fetch's last fetched epoch is ignored": Bug(
        "node.kafka.handlers.fetch:_FetchRead._check_position",
        "last >= 0",
        "False",
        "producer epochs",
        "restore",
    ),
    "a follower serves Kafka consumers without asking the leader": Bug(
        "node.kafka.follower_reads:FollowerReads.confirm",
        "is_strict or now - self._confirmed_at > CONFIRMED_S",
        "False",
        "producer racks",
        "cut-off-follower",
    ),
    "a follower that cannot serve resets a Kafka consumer's offset": Bug(
        "node.kafka.handlers.fetch:_FetchRead._respond",
        "NOT_LEADER if is_for_leader",
        "1 if is_for_leader and self._call.fields['rack'] == self._context.config.id",
        "producer racks",
        "cut-off-follower",
    ),
    "a new leader knows no members of Kafka's groups": Bug(
        "node.kafka.groups.coordinator:Coordinator.check_leading",
        "stored = replica.group_metadata.all()",
        "stored = {}",
        "appender assignee",
        "kill-leader transfer",
    ),
    "an evicted member of a Kafka group commits": Bug(
        "node.kafka.groups.coordinator:Coordinator.committer",
        "group = self.find(name)",
        "return None",
        "appender member",
    ),
    "a partition is assigned before its owner has revoked it": Bug(
        "node.kafka.groups.reconciliation:reconcile",
        "name not in taken",
        "name not in kept",
        "appender assignee",
    ),
    "a revocation counts as done without the member's word": Bug(
        "node.kafka.groups.reconciliation:reconcile",
        " or may_own(state.revoking)",
        "",
        "appender assignee",
    ),
    "a former owner commits with its old member epoch": Bug(
        "replication.model.group_metadata:ConsumerState.may_commit",
        "self.epoch if claim is None",
        "1 if claim is None",
        "appender assignee",
    ),
    "an assignment is sent before it is durable": Bug(
        "node.kafka.handlers.consumer_groups:consumer_group_heartbeat",
        "await call.broker.coordinator.save(group)",
        "pass",
        "appender assignee",
        "kill-leader cut-off-leader",
    ),
    "a new leader forgets which partitions are being revoked": Bug(
        "node.kafka.groups.consumer_group:ConsumerGroup.__init__",
        "member.state.assigned, member.state.revoking",
        "member.state.assigned",
        "appender assignee",
        "kill-leader transfer",
    ),
    "a Kafka commit is answered before it is durable": Bug(
        "node.kafka.handlers.commits:offset_commit",
        "return request.response",
        "return {'topics': request.topics}",
        "appender member",
    ),
    "a Kafka transaction's offsets are dropped": Bug(
        "node.kafka.handlers.transactions:commit_offsets",
        "if commits:",
        "if False:",
        "appender kafka-copy",
    ),
    "a connection outlives its token": Bug(
        "node.requests.admission.access:Access.check_valid",
        "tokens.find(token.digest) is None",
        "False",
        "guest",
    ),
    "the data folder's name is not made durable": Bug(
        "storage.folder.data_folder:DataFolder.open.__func__",
        'files.sync_folder(posixpath.dirname(path) or ".")',
        "pass",
        "appender",
        "power-all",
    ),
}


def compile_bug(bug: Bug) -> tuple[Any, CodeType]:
    """Return the product's function, and its code with the bug."""
    function = inspect.unwrap(pkgutil.resolve_name(f"cute_logger.{bug.function}"))
    source = textwrap.dedent(inspect.getsource(function))
    source = re.sub(r"^@(property|classmethod)\n", "", source)
    assert source.count(bug.right) == 1, f"{bug.function} has changed"
    made = dict(function.__globals__)
    exec(f"from __future__ import annotations\n{source.replace(bug.right, bug.wrong)}", made)
    return function, made[function.__name__].__code__


def with_bug(name: str) -> Any:
    """Inject the bug, and return the scenario; called in the simulator's process."""
    function, code = compile_bug(BUGS[name])
    function.__code__ = code
    return without_bug(name)


def without_bug(name: str) -> Any:
    """Return the scenario, restricted to the clients of the bug `name`, without injecting it."""
    from cute_logger.testing.sim.workload import whole

    whole.random_subset = lambda names: [
        each for each in names if each in BUGS[name].clients.split()
    ]
    return whole.simulate
