"""Keeping subscriptions at the learner of the client's site; `site.py` has the rules.

While there are subscriptions, a nearby learner with `keep_readers` is probed every second. Probes
cross the link only while that learner receives nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from time import monotonic
from typing import Any

from ...errors import ClientUnusable, CuteError, NoLeader, NotCaughtUp, NotReady
from ...host.loggers import get_logger
from ...models.cluster import ClusterInfo
from ..calls.retry import is_conclusive
from ..endpoints import FAR_S, Endpoints
from ..links.lifetime import Lifetime
from . import selection
from .leader_watch import ASKED_MAX, LeaderWatch, probe_from
from .site import Site, reaches_leader

_log = get_logger(__name__)

PERIOD_S = 1.0
"""Interval between two probes of a nearby learner."""
RESPONSE_S = 3.0
"""Time limit of a probe."""
IDLE_S = 3.0
"""Time without a subscription's request or page after which the probes end."""
SEARCH_S = 2 * FAR_S
"""Duration of a client's first subscription request after which it looks for a nearer learner."""
WARNING_S = 10.0
"""Wait for the learner after which a subscription logs the cause."""
_CHECK_S = 0.1


class SiteWatch:
    """The choice of a learner for one client's subscriptions; used on its event loop.

    `ask` sends a probe, as for `LeaderWatch`, and passes every response to `record_view`.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        ask: Callable[[str, float], Awaitable[ClusterInfo | None]],
        watch: LeaderWatch,
        lifetime: Lifetime,
    ) -> None:
        self.learner_url: str | None = None
        """The learner at which subscriptions read; None if the usual ranking chooses their node."""
        self._site = Site(endpoints)
        self._endpoints = endpoints
        self._ask = ask
        self._watch = watch
        self._lifetime = lifetime
        self._requests: set[asyncio.Timeout] = set()
        """The requests in flight, which a change of `learner_url` interrupts."""
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._used_at = float("-inf")
        self._has_searched = False
        self._voter_url: str | None = None
        """The voter through which the leader was last reached."""

    async def send[T](self, index: int, request: Callable[[str | None], Awaitable[T]]) -> T:
        """Return `request(learner_url)`, once that learner is about to have the Raft `index`.

        If the choice changes meanwhile, the request is cancelled and repeated.
        """
        while True:
            await self._wait_for_learner(index)
            search = self._schedule_search()
            try:
                async with asyncio.timeout(None) as interruption:
                    self._requests.add(interruption)
                    return await request(self.learner_url)
            except TimeoutError:
                if not interruption.expired():
                    raise
            finally:
                self._requests.discard(interruption)
                if search is not None:
                    search.cancel()

    async def _wait_for_learner(self, index: int) -> None:
        warn_at = monotonic() + WARNING_S
        while True:
            self._record_use()
            learner = self._site.learners.get(self.learner_url or "")
            if learner is None or not learner.must_catch_up(index):
                return
            if monotonic() >= warn_at:
                warn_at = float("inf")
                _log.warning(
                    "a subscription is waiting for the learner %s to catch up (keep_readers)",
                    learner.node.id,
                )
            await self._lifetime.sleep(_CHECK_S)
            if self._lifetime.is_over:
                raise ClientUnusable("the client is closed")

    def should_move(self, url: str) -> bool | None:
        """Return whether a subscription at `url` should move; None if the usual ranking decides."""
        if not self._site.learners:
            return None
        self._record_use()
        if self.learner_url is not None:
            return url != self.learner_url
        learner = self._site.learners.get(url)
        if learner is not None and (learner.is_behind or learner.is_cut_off(monotonic())):
            return selection.candidates(self._endpoints)[0] != url
        return None

    def record_view(self, url: str, view: ClusterInfo | None, latency_s: float) -> None:
        if self._endpoints.read_from != "leader":
            self._site.record_view(url, view, latency_s, monotonic())
            self._choose()

    def record_refusal(self, url: str, refusal: CuteError) -> None:
        """Treat a refusal as a failure if another node may serve, and lag is not its cause."""
        if isinstance(refusal, NotReady):
            self._site.record_not_ready(url)
        elif not (is_conclusive(refusal) or isinstance(refusal, NoLeader | NotCaughtUp)):
            self.record_failure(url)

    def record_failure(self, url: str) -> None:
        """Avoid the learner at `url` for a while."""
        self._site.avoid(url, monotonic())
        self._choose()

    def _choose(self) -> None:
        now = monotonic()
        learners = self._site.learners.values()
        self._endpoints.set_cut_off({each.url for each in learners if each.is_cut_off(now)})
        learner = self._site.choose(now)
        url = None if learner is None else learner.url
        if url != self.learner_url:
            self.learner_url = url
            while self._requests:
                self._requests.pop().reschedule(0)

    def _record_use(self) -> None:
        self._used_at = monotonic()
        if "learners" not in self._tasks and self._site.near_learners():
            self._start("learners", self._watch_learners)

    def _start(self, name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` in the background, unless the task of that name is still running."""
        if name not in self._tasks and not self._lifetime.is_over:
            task = self._tasks[name] = asyncio.create_task(work())
            task.add_done_callback(lambda _: self._tasks.pop(name))

    def _schedule_search(self) -> asyncio.TimerHandle | None:
        """Have the nodes probed if the first request is slow, before a far one sends a backlog."""
        if self._has_searched or len(self._endpoints.by_url) == 1:
            return None
        self._has_searched = True
        if self._watch.needs_discovery:
            return None  # that probes them in the user's order, which determines the cluster
        return asyncio.get_running_loop().call_later(SEARCH_S, self._start, "search", self._search)

    async def _search(self) -> None:
        new = [node.url for node in self._endpoints.by_url.values() if not node.is_probed]
        await asyncio.gather(*map(self._probe, new[:ASKED_MAX]))

    async def _watch_learners(self) -> None:
        while self._requests or monotonic() - self._used_at < IDLE_S:
            learners = self._site.near_learners()
            if not learners:
                return
            await asyncio.gather(*(self._probe_learner(learner.url) for learner in learners))
            responsive = (learner for learner in learners if learner.responds)
            if not all(each.node.is_receiving and each.has_view for each in responsive):
                self._start("leader", self._probe_leader)
            self._choose()
            await asyncio.sleep(PERIOD_S)

    async def _probe_learner(self, url: str) -> None:
        began = monotonic()
        if (view := await self._probe(url)) is not None:
            now = monotonic()
            self._endpoints.record_probe(url, probe_from(view, now - began, None), now)
            self._watch.record_response(url)

    async def _probe_leader(self) -> None:
        """Find out whether this client reaches the leader, with one probe if possible."""
        if self._voter_url is not None and await self._probe_voter(self._voter_url):
            return
        others = [url for url in self._endpoints.urls if url not in self._site.learners]
        if not any(await asyncio.gather(*map(self._probe_voter, others[:ASKED_MAX]))):
            self._voter_url = None
            self._site.record_no_leader()

    async def _probe_voter(self, url: str) -> bool:
        view = await self._probe(url)
        if view is None or not reaches_leader(view):
            return False
        self._voter_url = url
        self._endpoints.record_response(url, view.leader, view.term)
        return True

    async def _probe(self, url: str) -> ClusterInfo | None:
        with suppress(ConnectionError):
            return await self._ask(url, RESPONSE_S)
        self._site.record_silence(url)
        return None

    async def close(self) -> None:
        tasks = [*self._tasks.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
