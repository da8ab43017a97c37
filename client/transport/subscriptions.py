"""Subscriptions over the framed protocol: opening them, and waiting for their pages."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import monotonic
from zlib import crc32

from ..errors import (
    ClientUnusable,
    ClusterUnreachable,
    CuteError,
    Unavailable,
)
from ..protocol.frames import MalformedFrame, PageHead
from .calls.session import Session
from .endpoints import Endpoints
from .links.failures import NoResponse, NotSent
from .links.framed import FramedConnection, Subscription
from .links.framed_pool import FramedPool
from .links.lifetime import Lifetime
from .links.trust import join_reasons
from .routing import selection
from .routing.leader_watch import LeaderWatch, Waiting
from .routing.site_watch import SiteWatch

CONNECT_S = 5.0
"""Longest wait for a framed connection."""
PATIENCE_S = 5.0
"""Longest wait for a pushed page, even an empty one, while no bytes of it arrive."""

type _Send = Callable[[FramedConnection, str], Subscription | None]
"""Sends the request for a subscription, given the connection and its node's URL."""


class Subscriptions:
    """The transport of one client's subscriptions; used on its event loop. `tail/` retries."""

    def __init__(
        self,
        endpoints: Endpoints,
        session: Session,
        lifetime: Lifetime,
        watch: LeaderWatch,
        *,
        framed: FramedPool,
        site: SiteWatch,
        first_rotation: int,
    ) -> None:
        self._endpoints = endpoints
        self._session = session
        self._lifetime = lifetime
        self._watch = watch
        self._framed = framed
        self._site = site
        self._first_rotation = first_rotation

    async def follow(
        self,
        stream: str,
        offset: int | None,
        after: int | None,
        stream_id: str | None,
        credit_bytes: int | None = None,
    ) -> Subscription | None:
        """Subscribe to a stream; return None if the best node lacks the framed protocol, or seems
        to belong to another cluster.

        Raises ClusterUnreachable, and ClientUnusable as `ClusterCaller.call` does.
        """

        def send(connection: FramedConnection, node: str) -> Subscription:
            return connection.follow(node, stream, offset, after, stream_id, credit_bytes)

        return await self._open(stream, after or 0, send)

    async def follow_log(self, streams: str, after: int, query: str) -> Subscription | None:
        """Like `follow`, for the read of the global order that the query string describes."""
        return await self._open(streams, after, lambda link, node: link.follow_log(node, query))

    async def _open(self, stream: str, after: int, send: _Send) -> Subscription | None:
        self._lifetime.check_loop()
        if self._watch.needs_discovery:
            await self._watch.discover(CONNECT_S)
        return await self._site.send(after, partial(self._subscribe, stream, send))

    async def _subscribe(
        self, stream: str, send: _Send, learner: str | None
    ) -> Subscription | None:
        nodes = selection.confirmed_nodes(self._endpoints, rotation=self._rotation_of(stream))
        if learner is not None:
            nodes = [learner, *(node for node in nodes if node != learner)]
        tried = []
        for node in nodes:
            try:
                connection = await self._framed.connection_to(
                    node, self._session.cluster, CONNECT_S
                )
                if connection is None:
                    return None
                self._session.record_response(connection.cluster, monotonic())
                if unfit := connection.unfit:
                    connection.unfit = None
                    self._endpoints.record_fitness(node, unfit)
                    if selection.fitter_than(self._endpoints, node):
                        tried.append(f"{node}: not ready: {unfit}")
                        self._site.record_failure(node)
                        continue
                return send(connection, node)
            except NotSent as error:
                self._endpoints.record_failure(node, monotonic())
                self._site.record_failure(node)
                tried.append(f"{node}: {error}")
        self._watch.probe_unconfirmed()
        raise ClusterUnreachable(f"no node is reachable: {join_reasons(tried)}")

    async def next_page(
        self, subscription: Subscription, min_index: int = 0
    ) -> tuple[PageHead, bytes]:
        """Return the head and the batches of the page that comes next.

        `min_index` is the Raft index for which the node waits before its first page.

        Raises the refusal that ends the subscription, ClusterUnreachable, ClientUnusable.
        """
        node, began = subscription.node, monotonic()
        # Such a wait is no sign of a fault, and probes would cross the learner's link.
        waits_for_learner = min_index and node == self._site.learner_url
        try:
            if subscription.has_page or waits_for_learner:
                head, batches = await subscription.page(PATIENCE_S)
            else:
                due, term = began + subscription.heartbeat_s, self._endpoints.term
                waiting = Waiting(node, due, term, False, subscription.on_lost, is_held=True)
                waiting.progress = subscription.progress
                self._watch.watch_for_lag(waiting, min_index, began)
                self._watch.begin(waiting)
                try:
                    head, batches = await subscription.page(PATIENCE_S)
                finally:
                    self._watch.end(waiting)
                self._endpoints.record_page(node, head.index, self._session.index, monotonic())
        except (NoResponse, MalformedFrame) as error:
            if self._lifetime.is_over:
                raise ClientUnusable("the client is closed") from error
            self._framed.drop_if_silent(node, began)
            self._endpoints.record_failure(node, monotonic())
            if not waits_for_learner:
                self._site.record_failure(node)
            raise ClusterUnreachable(f"{node}: {error}") from error
        except CuteError as refusal:
            if isinstance(refusal, Unavailable):
                self._watch.record_refusal(node, refusal, min_index)
            self._site.record_refusal(node, refusal)
            raise
        self._endpoints.record_response(node, head.leader)
        self._watch.record_response(node)
        return head, batches

    def has_better_node(self, subscription: Subscription, stream: str) -> bool:
        """Return whether the subscription should move to another node."""
        if (should_move := self._site.should_move(subscription.node)) is not None:
            return should_move
        return selection.should_move(self._endpoints, subscription.node, self._rotation_of(stream))

    def leave_leaderless_node(self) -> bool:
        """Avoid the node that responded last, unless a learner keeps this client's subscriptions.
        Return whether they have to move.
        """
        if self._site.learner_url is not None:
            return False
        self._endpoints.avoid_last_node(monotonic())
        return True

    def _rotation_of(self, stream: str) -> int | None:
        """Return the constant rotation of a stream's subscriptions; None without `read_from`."""
        return self._first_rotation + crc32(stream.encode()) if self._endpoints.read_from else None
