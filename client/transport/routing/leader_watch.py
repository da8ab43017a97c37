"""The leader watch: background probes that find the leader and the reachable nodes.

While the client is in use, one node is asked for the members periodically, and unavailable nodes
are probed (`endpoints.py`).

A missing response may mean that the node hangs, or that it is busy. To tell these apart, all nodes
are probed while an attempt is slow: one probe per node at a time, however many attempts wait. An
attempt is abandoned, and retried elsewhere, when

- another node names another leader, of a newer term than was known when the attempt was sent: the
  node asked is no longer the leader, or forwarded the attempt to a former leader;
- the node asked is silent for a while, and `WAITED_S` longer than another node takes to respond. A
  write waits longer for a node that is still the leader: any other node would forward it there;
- a page or a long poll is overdue, and the leader has lost contact with that node too;
- a linearizable read waits at a node without contact to a leader, and another node has contact;
- a linearizable read, or any read with `read_from`, waits for a Raft index that was committed
  `LAG_S` ago, and that the node has not applied;
- a download is slow because of its node's own link (`slow_links.py`).

A node whose bytes are moving is not silent, and a response that has begun outlasts a change of
leader. Neither holds once the leader has lost the node too: a frozen node's kernel keeps sending.

The client keeps waiting for a leader that responds to other requests: a retry would only add to its
load. A subscriber waits for its next page in the same way.

Probes add to that load too, so a node is probed only every `STEADY_PERIOD_S` while the awaited
nodes respond, and its own view shows no sign of a change of leader. Over a slow link, the
other nodes are then probed even less often. So are all nodes during an outage (`outage.py`), unless
an append or a similar write is waiting. A node that misses a probe's time limit gets fewer probes,
not more connections (`late_probes.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from time import monotonic
from typing import TypeAlias

import msgspec

from ...errors import CuteError, NotCaughtUp, ShuttingDown
from ...host.loggers import get_logger
from ...models.cluster import ClusterInfo
from ..calls.session import Session
from ..endpoints import Endpoints, Probe
from ..links.lifetime import BackgroundLoop, Lifetime
from ..links.progress import STALL_S, Download, Progress
from ..links.urls import base_url
from . import selection, slow_links
from .late_probes import LateProbes, PatientAsk
from .outage import Outage, round_s

_log = get_logger(__name__)

WAITED_S = 0.25
"""Time that an attempt waits before the nodes are probed."""
PERIOD_S = 0.1
"""Shortest time between two probes of a node."""
STEADY_PERIOD_S = 0.4
"""Shortest time between two probes of a node while the leader is stable. It is below the default
election timeout.
"""
SPARED_LATENCIES = 20
"""Multiple of its latency for which a node is not probed, while the awaited ones are steady."""
OVERDUE_S = 0.65
"""Time without a steady view from an awaited node after which that no longer applies."""
STALL_LATENCIES = 10
"""Multiple of another node's latency for which a transfer may pause, since full links drop packets.
"""
PROBE_LATENCIES = 4
"""Multiple of another node's latency within which a working node answers some probe."""
DOUBT_MS = 150
"""Time without a heartbeat, or a response of the leader's disk, that may precede an election."""
WAKE_S = 1.0
"""Shortest time after which a calling thread wakes the event loop to start the probes that are due.
"""
SILENT_S = 1.0
"""Time without a response after which an attempt is abandoned and retried at another node."""
LEADER_SILENT_S = 2.0
"""Time without a response after which a write is abandoned if its node may still be the leader."""
NO_CONTACT_MS = 500
"""Time without contact between the leader and a node after which readers waiting at that node treat
it as down.
"""
LAG_S = 0.1
"""Time after a commit within which a node must apply it, to keep the reads that need it."""
TIMER_SLACK_S = 0.02
"""Time by which an event loop's timer may fire early."""
POLL_CHECK_S = 2.0
"""With `read_from`, the interval of probes of a node at which a long poll waits."""
DISCOVERY_S = 0.25
"""Longest wait of a client's first read for the probes that find the nodes for `read_from`."""
DISCOVERY_MARGIN_S = 0.05
"""Wait for the other nodes' first probes, besides twice the time that the first response took."""
SEARCH_S = 1.0
"""Longest wait of a client's first read at an unfit node for the probes that find a better one."""
ASKED_MAX = 8
"""Maximum number of nodes that are probed at once."""
RESPONSE_S = 5.0
"""Time limit of a probe while no attempt waits for it."""

Ask: TypeAlias = Callable[[str, float], Awaitable[ClusterInfo | None]]
"""A function of a URL and a timeout that returns the node's view of the cluster, or None for
another response. It raises ConnectionError if there is none.
"""


@dataclass(eq=False)  # without slots, the fields that are set later add no work to each call
class Waiting:
    """One attempt that waits for its response."""

    node: str
    since: float
    """Time from which the response is due: when the attempt was sent, plus a long poll's wait."""
    term: int
    """The newest Raft term with a known leader when the attempt was sent."""
    writes: bool
    give_up: Callable[[str], None]
    """A function that ends the attempt, given the reason."""
    is_held: bool = False
    """True if the attempt is a read that should leave a node without contact to the leader: a long
    poll, a subscription, a linearizable read, or any read under `read_from`.
    """
    index: int = 0
    """Raft index that a watched read needs, and that the node may lack; else 0."""
    committed_at: float | None = field(default=None, init=False)
    """A time at which `index` was known to be committed; never set for a forged index."""
    is_linearizable: bool = field(default=False, init=False)
    needs_leader_index: bool = field(default=False, init=False)
    """True for a linearizable read, until a probe of the leader sets `index`."""
    lag_timer: asyncio.TimerHandle | None = field(default=None, init=False)
    silence_timer: asyncio.TimerHandle | None = field(default=None, init=False)
    progress: Callable[[], Progress | None] | None = None
    """A function that returns the progress of the attempt's transfer."""
    is_bound: bool = False
    """True if the attempt belongs to a series that one node should serve."""
    is_urgent: bool = False
    """True if the probes keep their pace for this attempt, even in an outage."""
    rate: slow_links.DownloadRate | None = field(default=None, init=False)


class View(msgspec.Struct, frozen=True):
    """One node's view of the cluster."""

    node: str
    term: int
    leader: str | None
    """Base URL of the leader, as far as that node knows."""
    unheard: Collection[str | None] = ()
    """Base URLs of the nodes from which this node has not heard for `NO_CONTACT_MS`."""
    latency_s: float = 0.0
    """Duration of the probe."""

    @property
    def response_s(self) -> float:
        """The silence after which a probe that an attempt has started would bring this view."""
        return WAITED_S + self.latency_s

    def has_lost(self, node: str) -> bool:
        """Return whether this is the leader's view, and it has no contact with `node`."""
        return self.node == self.leader and node in self.unheard


def reason_to_abandon(waiting: Waiting, view: View, heard_at: float, now: float) -> str | None:
    """Return the reason to abandon the attempt given `view`, or None.

    `heard_at` is when the attempt's node last responded.
    """
    if view.node == waiting.node or now < waiting.since:
        return None
    other_leads = view.leader is not None and view.leader != waiting.node
    if other_leads and view.term > waiting.term > 0:
        return f"{view.leader} is now the leader"
    if waiting.is_held and view.has_lost(waiting.node):
        return "the leader has lost contact with it too"
    silent_s = now - max(waiting.since, heard_at)
    patience_s = SILENT_S if other_leads or not waiting.writes else LEADER_SILENT_S
    patience_s = max(patience_s, view.response_s)  # or equally slow nodes would take turns
    return f"no response for {silent_s:.1f} s" if silent_s >= patience_s else None


def is_saved_by(
    progress: Progress, waiting: Waiting, view: View, heard_at: float, now: float
) -> bool:
    """Return whether the attempt's progress overrules a reason to abandon it."""
    is_download = isinstance(progress, Download)
    has_new_leader = view.leader not in (None, waiting.node) and view.term > waiting.term > 0
    if has_new_leader and (waiting.writes or not is_download):
        return False
    paused_s = now - progress.moved_at
    if view.has_lost(waiting.node):
        answers_probes = now - heard_at < max(SILENT_S, PROBE_LATENCIES * view.latency_s)
        return answers_probes and paused_s < max(NO_CONTACT_MS / 1000, 2 * view.latency_s)
    return paused_s < max(SILENT_S, min(STALL_S, STALL_LATENCIES * view.latency_s))


class LeaderWatch:
    """The prober of one client, used on one event loop.

    It owns the waiting attempts and the probe tasks, and runs at most one probe per node.
    `ask` sends a probe, and `ask_patiently` one that may stay in flight when it is late. `learn`
    is called with each view.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        ask: Ask,
        learn: Callable[[ClusterInfo], None],
        lifetime: Lifetime,
        session: Session,
        ask_patiently: PatientAsk | None = None,
    ) -> None:
        self._session = session
        self.outage = Outage(lifetime)
        self._late = LateProbes(endpoints, ask_patiently or (lambda url, s, _: ask(url, s)))
        self.needs_discovery = endpoints.read_from is not None
        """True while a read should call `discover` first."""
        self._search_ends_at: float | None = None
        """End of the client's only wait in `find_fitter`; None before that wait."""
        self._lifetime = lifetime
        self._endpoints = endpoints
        self._ask = ask
        self._learn = learn
        self._waiting: dict[Waiting, None] = {}
        self._heard_at: dict[str, float] = {}
        self._steady_at: dict[str, float] = {}
        """Start of each node's latest probe, if that showed a steady leader."""
        self._steady_views: dict[str, tuple[float, float]] = {}
        """End and duration of each node's latest finished probe, if that showed a steady leader."""
        self._cut_off_at: dict[str, float] = {}
        """Start of each node's latest probe, if that showed no contact with a leader."""
        self._slow_nodes = slow_links.SlowNodes()
        self._timer: asyncio.TimerHandle | None = None
        self._looks_at = 0.0
        """Time at which `_timer` fires."""
        self._looked_around_at = float("-inf")
        self._probed_all_at = float("-inf")
        self._poll_checks: asyncio.Task[None] | None = None
        self._doubted: set[str] = set()
        """Nodes that become unavailable if their running probe fails."""
        self._asking: dict[str, asyncio.Task[None]] = {}

    def watch_for_lag(self, waiting: Waiting, index: int, began: float) -> None:
        """With `read_from`, have a read abandoned if its node is late to apply `index`.

        Call this before `begin`.
        """
        if self._endpoints.read_from and not self._endpoints.has_applied(waiting.node, index):
            waiting.index = index
            waiting.committed_at = None if self._session.may_be_forged(index) else began

    def begin(self, waiting: Waiting) -> None:
        """Watch an attempt until `end`, and call its `give_up` if waiting is pointless."""
        self._waiting[waiting] = None
        if self._timer is None or waiting.since + WAITED_S < self._looks_at:
            self._schedule_probe(waiting.since + WAITED_S)
        if waiting.index:
            self._schedule_lag_check(waiting)
        is_checked = self._endpoints.read_from and _is_long_poll(waiting)
        if is_checked and self._poll_checks is None and not self._lifetime.is_over:
            self._poll_checks = asyncio.create_task(self._check_long_polls())

    def has_attempts(self) -> bool:
        return bool(self._waiting)

    def end(self, waiting: Waiting) -> None:
        self._waiting.pop(waiting, None)
        if waiting.lag_timer is not None:
            waiting.lag_timer.cancel()
        if waiting.silence_timer is not None:
            waiting.silence_timer.cancel()
        if self._timer and not self._waiting and isinstance(self._lifetime.loop, BackgroundLoop):
            self._timer.cancel()
            self._timer = None

    async def discover(self, timeout_s: float) -> None:
        """Wait briefly for the first probes, which find the members and the leader."""
        began = monotonic()
        deadline = began + min(timeout_s, DISCOVERY_S)
        # One URL at a time: as for any call, the first that responds determines the cluster.
        for node in selection.candidates(self._endpoints):
            if self._heard_at or self._lifetime.is_over or monotonic() >= deadline:
                break
            self._start_probe(node, RESPONSE_S)
            await asyncio.wait([self._asking[node]], timeout=deadline - monotonic())
        now = monotonic()
        # A node that takes much longer than the first is far or unreachable.
        deadline = min(deadline, now + 2 * (now - began) + DISCOVERY_MARGIN_S)
        while self._asking and monotonic() < deadline:
            await asyncio.wait(self._asking.values(), timeout=deadline - monotonic())
        self.needs_discovery = False

    def may_find_fitter(self, unfit: str) -> bool:
        """Return whether a read that the node `unfit` has served should call `find_fitter`."""
        is_over = self._search_ends_at is not None and monotonic() >= self._search_ends_at
        return not (is_over or selection.fitter_than(self._endpoints, unfit))

    async def find_fitter(self, unfit: str, timeout_s: float) -> None:
        """Wait for the probes by which a new client finds a better node than `unfit`.

        The reads that wait at the same time share one period of `SEARCH_S`; later ones do not wait.
        """
        if self._search_ends_at is None:
            self._search_ends_at = monotonic() + SEARCH_S
            self._start_probe(unfit, RESPONSE_S)  # its view starts the probes of the members
            self._probe_due_nodes(monotonic())
        deadline = min(self._search_ends_at, monotonic() + timeout_s)
        while self._asking and self.may_find_fitter(unfit) and monotonic() < deadline:
            await asyncio.wait(
                self._asking.values(),
                timeout=deadline - monotonic(),
                return_when=asyncio.FIRST_COMPLETED,
            )

    async def wait_for_probe(self, node: str, timeout_s: float) -> None:
        """Wait briefly for the running probe of `node`, if there is one."""
        if probe := self._asking.get(node):
            await asyncio.wait([probe], timeout=min(timeout_s, SILENT_S))

    async def _check_long_polls(self) -> None:
        """While long polls wait, treat those at a silent or leaderless node as overdue."""
        while True:
            await asyncio.sleep(POLL_CHECK_S)
            polls = [each for each in self._waiting if _is_long_poll(each)]
            if not polls:
                break
            polled = {poll.node for poll in polls}
            nodes = {node for node in polled if selection.has_other_fit_node(self._endpoints, node)}
            for node in nodes:
                self._start_probe(node, SILENT_S)
            await asyncio.sleep(WAITED_S)
            doubtful = nodes - self._steady_at.keys()
            for poll in polls:
                if poll.node in doubtful:
                    poll.since = min(poll.since, monotonic() - WAITED_S)
            if doubtful:
                self._schedule_probe(monotonic())
        self._poll_checks = None

    def _schedule_lag_check(self, waiting: Waiting) -> None:
        if waiting.lag_timer is not None:
            waiting.lag_timer.cancel()
        age_s = 0.0 if waiting.committed_at is None else monotonic() - waiting.committed_at
        loop = asyncio.get_running_loop()
        waiting.lag_timer = loop.call_later(LAG_S - age_s, self._probe_for_lag, waiting)

    def _probe_for_lag(self, waiting: Waiting) -> None:
        """Ask the leader whether the read's index is committed, or else whether the node has it."""
        endpoints = self._endpoints
        if endpoints.has_applied(waiting.node, waiting.index):
            return
        if selection.has_other_fit_node(endpoints, waiting.node):
            leader = endpoints.reachable_leader if waiting.committed_at is None else None
            self._start_probe(leader or waiting.node, SILENT_S)

    def _abandon_lagging(self, node: str, info: ClusterInfo, asked_at: float) -> None:
        """Abandon the reads at `node` that wait for a Raft index that it should have had when it
        was probed, at `asked_at`.
        """
        for waiting in list(self._waiting):
            if waiting.needs_leader_index and info.node == info.leader:
                waiting.needs_leader_index = False
                waiting.index = info.applied_index
                waiting.committed_at = None
            if waiting.committed_at is None:
                if 0 < waiting.index <= info.applied_index:
                    waiting.committed_at = monotonic()
                    self._schedule_lag_check(waiting)
            elif waiting.node == node and info.applied_index < waiting.index:
                is_overdue = asked_at >= waiting.committed_at + LAG_S - TIMER_SLACK_S
                if is_overdue and selection.has_other_fit_node(self._endpoints, node):
                    del self._waiting[waiting]
                    waiting.give_up(f"it has not applied index {waiting.index}")

    def _abandon_unconfirmed(self, node: str, info: ClusterInfo, asked_at: float) -> None:
        """Abandon the linearizable reads at nodes that are cut off, if `node` is not."""
        if not _has_contact(info):
            self._cut_off_at[node] = asked_at
            return
        self._cut_off_at.pop(node, None)
        for waiting in list(self._waiting):
            cut_off_at = self._cut_off_at.get(waiting.node)
            if waiting.is_linearizable and cut_off_at is not None and cut_off_at >= waiting.since:
                del self._waiting[waiting]
                waiting.give_up("it has no contact with a leader that could confirm the read")

    def record_response(self, node: str) -> None:
        """Note that `node` has responded. A calling thread may do so too."""
        now = self._heard_at[node] = monotonic()
        if now - self._looked_around_at < PERIOD_S:
            return
        if not self._lifetime.is_off_loop():
            self._probe_due_nodes(now)
        elif self._lifetime.loop is not None and now - self._looked_around_at >= WAKE_S:
            self._looked_around_at = now
            with suppress(RuntimeError):  # the loop is closed
                self._lifetime.loop.call_soon_threadsafe(self._probe_due_nodes, now)

    def record_refusal(self, node: str, refusal: CuteError, given_index: int) -> None:
        """Note that `node` cannot serve now, unless the caller's index may be the cause."""
        if isinstance(refusal, NotCaughtUp) and self._session.may_be_forged(given_index):
            return
        self._endpoints.record_refusal(node, monotonic())
        if isinstance(refusal, NotCaughtUp | ShuttingDown):
            self._endpoints.exclude_from_reads(node, monotonic())

    def check_node(self, node: str) -> None:
        """Probe `node`, and mark it as unavailable if it does not respond either."""
        self._doubted.add(node)
        self._start_probe(node, SILENT_S)

    def probe_unconfirmed(self) -> None:
        """If all nodes are unavailable, probe the learnt ones that have never responded."""
        for node in selection.unconfirmed_nodes(self._endpoints)[:ASKED_MAX]:
            self._start_probe(node, RESPONSE_S)

    def _probe_due_nodes(self, now: float) -> None:
        """Probe the nodes that are due."""
        self._looked_around_at = now
        for due in self._endpoints.urls_to_probe(now):
            self._start_probe(due, RESPONSE_S)

    def _schedule_probe(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._looks_at = at
        self._timer = asyncio.get_running_loop().call_later(at - monotonic(), self._probe_all)

    def _probe_all(self) -> None:
        """Probe the known nodes (at most `ASKED_MAX`) if an attempt has waited for `WAITED_S` and
        the client knows more than one node, or has yet to find the others.
        """
        self._timer = None
        if not self._waiting:
            return
        now, late_at = monotonic(), WAITED_S + min(waiting.since for waiting in self._waiting)
        if self.outage.is_lasting and not any(each.is_urgent for each in self._waiting):
            late_at = max(late_at, self._probed_all_at + round_s(len(self._endpoints.urls)))
        if now >= late_at and (len(self._endpoints.urls) > 1 or self._needs_members()):
            self._probed_all_at = now
            best = selection.candidates(self._endpoints, leader_first=True)
            everybody = dict.fromkeys([*best, *self._endpoints.urls])
            spared = self._spared_nodes(now)
            spared |= self._late.spared_nodes(self._awaited_nodes(now), now)
            for node in islice(everybody, ASKED_MAX):
                if node not in spared:
                    # A timeout costs a slow link a new connection.
                    usual_s = min(self._probe_durations(node), default=0.0)
                    timeout_s = max(SILENT_S, min(STALL_S, STALL_LATENCIES * usual_s))
                    self._start_probe(node, timeout_s, self._late.ask)
        self._schedule_probe(max(late_at, now + PERIOD_S))

    def _needs_members(self) -> bool:
        """Return whether a linearizable read waits at the only node, whose peers are unknown."""
        return not self._endpoints.members and any(each.is_linearizable for each in self._waiting)

    def _awaited_nodes(self, now: float) -> set[str]:
        return {each.node for each in self._waiting if now >= each.since + WAITED_S}

    def _spared_nodes(self, now: float) -> set[str]:
        """Return the nodes that need no probe in this round."""
        steady = {node for node, at in self._steady_at.items() if now - at < STEADY_PERIOD_S}
        awaited = self._awaited_nodes(now)
        spared = steady if awaited <= steady else set()
        views = self._steady_views.items()
        rested = {node for node, (at, took_s) in views if now - at < SPARED_LATENCIES * took_s}
        if len(self._heard_at) == 1:
            return spared | rested  # only another node's response can end an attempt
        responsive = {node for node, (at, took_s) in views if now - at < max(OVERDUE_S, 2 * took_s)}
        if awaited <= responsive and not any(each.needs_leader_index for each in self._waiting):
            spared |= rested - awaited
        return spared

    def _start_probe(self, node: str, timeout_s: float, ask: Ask | None = None) -> None:
        if node not in self._asking and not self._lifetime.is_over:
            probe = self._probe_node(node, timeout_s, ask or self._ask)
            self._asking[node] = asyncio.create_task(probe)

    async def _probe_node(self, node: str, timeout_s: float, ask: Ask) -> None:
        self._steady_at.pop(node, None)
        committed_index = self._session.index
        is_excluded = self._endpoints.is_excluded_from_reads(node)
        try:
            if is_excluded:
                await asyncio.sleep(LAG_S / 2)  # its time to apply `committed_index`
            began = monotonic()
            info = await ask(node, timeout_s)
        except ConnectionError as error:
            _log.debug("node is not responding", extra={"node": node, "error": str(error)})
            if node in self._doubted:
                self._endpoints.record_failure(node, monotonic())
            else:
                self._endpoints.record_probe_failure(node, monotonic())
            return
        finally:
            del self._asking[node]
            self._steady_views.pop(node, None)
            self._doubted.discard(node)
        now = self._heard_at[node] = monotonic()
        probe = probe_from(info, now - began, committed_index if is_excluded else None)
        self._endpoints.record_probe(node, probe, now)
        if info is None:
            return
        self.outage.record_response(info.leader)
        self._learn(info)
        self._abandon_lagging(node, info, began)
        self._abandon_unconfirmed(node, info, began)
        if _is_steady(info):
            self._steady_at[node] = began
            self._steady_views[node] = now, now - began
        gone = [member.id for member in info.nodes if (member.last_seen_ms or 0) >= NO_CONTACT_MS]
        unheard = [_url_in(info, name) for name in gone]
        view = View(node, info.term, _url_in(info, info.leader), unheard, now - began)
        self._abandon_stalled(view, now)
        self._probe_due_nodes(now)  # the view may list new nodes

    def _abandon_stalled(self, view: View, now: float) -> None:
        for waiting in list(self._waiting):
            self._abandon_if_stalled(waiting, view, now)
            if view.node != waiting.node:
                self._keep_slow_view(waiting, view, now)

    def _keep_slow_view(self, waiting: Waiting, view: View, now: float) -> None:
        """Use `view` again once the silence is as long: the next one would come much later.

        A silence below `SILENT_S` is no reason: even a fast node has one between two probes.
        """
        silent_s = now - max(waiting.since, self._heard_at.get(waiting.node, 0.0))
        if not SILENT_S <= silent_s < view.response_s:
            return
        loop = asyncio.get_running_loop()
        delay_s = view.response_s - silent_s + TIMER_SLACK_S
        if waiting.silence_timer is not None:
            if 0 < waiting.silence_timer.when() - loop.time() <= delay_s:
                return
            waiting.silence_timer.cancel()
        waiting.silence_timer = loop.call_later(
            delay_s, self._abandon_if_stalled, waiting, view, now + delay_s
        )

    def _abandon_if_stalled(self, waiting: Waiting, view: View, now: float) -> None:
        if waiting in self._waiting and (reason := self._reason_to_leave(waiting, view, now)):
            del self._waiting[waiting]
            waiting.give_up(reason)

    def _reason_to_leave(self, waiting: Waiting, view: View, now: float) -> str | None:
        if view.node == waiting.node or now < waiting.since:
            return None
        heard_at = self._heard_at.get(waiting.node, 0.0)
        reason = reason_to_abandon(waiting, view, heard_at, now)
        may_move = not (waiting.writes or waiting.is_bound)
        progress = waiting.progress() if waiting.progress and (reason or may_move) else None
        if progress is None or (reason and not is_saved_by(progress, waiting, view, heard_at, now)):
            return reason
        if may_move and self._is_outpaced(waiting, progress, view, now):
            return str(progress) if self._slow_nodes.add(waiting.node, now) else None
        return None

    def _is_outpaced(self, waiting: Waiting, progress: Progress, view: View, now: float) -> bool:
        """Return whether the attempt's download is slow, and the node of `view` seems faster."""
        if not isinstance(progress, Download) or view.node not in self._steady_at:
            return False
        rate = waiting.rate = waiting.rate or slow_links.DownloadRate(now, progress.arrived_bytes)
        rate.update(progress, now)
        elapsed_s = now - waiting.since
        unanswered_s = min(elapsed_s, now - self._heard_at.get(waiting.node, 0.0))
        is_jammed = unanswered_s >= max(SILENT_S, slow_links.JAMMED_FACTOR * view.latency_s)
        if is_jammed and elapsed_s < slow_links.REMAINING_S:
            return True
        own_s = min(self._probe_durations(waiting.node), default=0.0)
        is_faster = view.latency_s < max(slow_links.PROMPT_S, own_s / slow_links.SLOWER_FACTOR)
        return (is_jammed or is_faster) and rate.is_worth_restarting(elapsed_s)

    def _probe_durations(self, node: str) -> tuple[float, ...]:
        endpoint = self._endpoints.by_url.get(node)
        return () if endpoint is None else endpoint.probes_s

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        asking = list(self._asking.values())
        if self._poll_checks is not None:
            asking.append(self._poll_checks)
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)
        await self._late.close()


def probe_from(info: ClusterInfo | None, latency_s: float, needed_index: int | None) -> Probe:
    """Return the facts about a node in its own view of the cluster.

    `needed_index` is the Raft index that ends its exclusion from reads; None if it is not excluded.
    """
    if info is None:
        return Probe(latency_s)
    own = [member for member in info.nodes if member.id == info.node]
    has_index = needed_index is not None and info.applied_index >= needed_index
    return Probe(
        latency_s,
        info.node,
        info.applied_index,
        behind_ms=max((member.behind_ms or 0 for member in own), default=0),
        knows_no_leader=info.leader is None,
        is_drained=any(member.drained for member in own),
        has_caught_up=has_index and _has_contact(info),
    )


def _is_steady(info: ClusterInfo) -> bool:
    """Return whether the node leads, or has a leader whose heartbeats and disk are on time."""
    return info.node == info.leader or any(
        each.id == info.leader and max(each.last_seen_ms or 0, each.wal_wait_ms or 0) < DOUBT_MS
        for each in info.nodes
    )


def _is_long_poll(waiting: Waiting) -> bool:
    """Return whether the attempt is a read whose response is not due for a while."""
    return waiting.is_held and waiting.since > monotonic() + SILENT_S


def _has_contact(info: ClusterInfo) -> bool:
    """Return whether the node leads, or has heard from its leader within `NO_CONTACT_MS`."""
    return info.node == info.leader or any(
        each.id == info.leader and (each.last_seen_ms or 0) < NO_CONTACT_MS for each in info.nodes
    )


def _url_in(info: ClusterInfo, name: str | None) -> str | None:
    url = next((node.http for node in info.nodes if node.id == name), None)
    try:
        return base_url(url or "")
    except ValueError:
        return None
