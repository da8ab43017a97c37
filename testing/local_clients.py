"""The Python clients in the tests' own process, which may outlive a test and its cluster."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import wraps
from importlib import import_module
from time import monotonic
from typing import Any, Final
from unittest import mock
from weakref import WeakKeyDictionary, WeakSet

from ..client.api.base import Calls
from ..client.errors import CuteError
from ..client.internal import caller_of
from ..client.transport.call import Call
from ..client.transport.caller import ClusterCaller
from ..client.transport.endpoints import Endpoints, Probe
from ..client.transport.framed import Subscription
from ..client.transport.retry import Attempts
from ..client.transport.subscriptions import Subscriptions
from .checking_clients import CheckingClients
from .client_watch import with_notes
from .conditions import running_loop
from .producer_watch import PRODUCER_MODULE, producer_hooks
from .request_fault import HOLD_BACK, FaultList, RequestFault
from .stale_checks import DISCARDED_HEADER, StaleChecks

_callers: Final[WeakSet[ClusterCaller]] = WeakSet()
"""The clients that were created or used while a test cluster ran."""
_created: Final[WeakSet[ClusterCaller]] = WeakSet()
"""The clients that were created since the current test got its cluster."""
_watches: Final[list[LocalClients]] = []
_patches: Final = ExitStack()


class LocalClients:
    """One cluster's watch over this process's clients. The client is patched while any is open."""

    def __init__(
        self,
        nodes_by_url: Mapping[str, str],
        faults: FaultList,
        checks: CheckingClients,
        stale_checks: StaleChecks,
        find_leader: Callable[[], tuple[str, str] | None],
    ) -> None:
        self.other_addresses: set[str] = set()
        """Addresses of other clusters that clients have used since `clear`."""
        self.inherited_addresses: set[str] = set()
        """The same, only of clients that were created before that, as by an import."""
        self.event_loop: asyncio.AbstractEventLoop | None = None
        """An event loop on which a client was created; it is replaced once it has stopped."""
        self._nodes_by_address = {address_of(url): node for url, node in nodes_by_url.items()}
        self._find_leader = find_leader
        self._leader_readers = WeakSet[Endpoints]()
        """The fixture's clients with `read_from="leader"`."""
        self._faults = faults
        self._checks = checks
        self._stale_checks = stale_checks
        self._producer_patches = ExitStack()
        if not _watches:
            _patch_client()
            _patch_subscriptions()
        _watches.append(self)

    def close(self) -> None:
        if self in _watches:
            _watches.remove(self)
        if not _watches:
            _patches.close()

    def clear(self) -> None:
        self.other_addresses.clear()
        self.inherited_addresses.clear()
        _created.clear()

    def watch_producers(self) -> None:
        """Note the waits for producers that are given up, until `unwatch_producers`."""
        self.unwatch_producers()
        for owner, name, hook in producer_hooks(import_module(PRODUCER_MODULE), self._faults):
            self._producer_patches.enter_context(mock.patch.object(owner, name, hook))

    def unwatch_producers(self) -> None:
        self._producer_patches.close()

    def new_sessions(self, leader_url: str) -> None:
        """Make the cluster's clients forget their session and nodes.

        They try followers first, except the fixture's own clients with `read_from="leader"`.
        """
        leader = address_of(leader_url)
        for caller in [*_callers]:
            if self._is_own(caller) and not caller.lifetime.is_over:
                endpoints = caller._endpoints
                urls = [endpoints.with_password(url) for url in endpoints.configured_urls]
                wants_leader = endpoints in self._leader_readers
                urls.sort(key=lambda url: address_of(url) == leader, reverse=wants_leader)
                new = caller_of(Calls(urls, read_from=endpoints.read_from))
                new.partitioned = caller.partitioned
                caller.inherit_from(new)
                if wants_leader or endpoints.read_from == "followers":
                    self._identify_node(endpoints, endpoints.urls[0])

    def add_leader_reader(self, client: Endpoints) -> None:
        self._leader_readers.add(client)

    def _route_to_leader(self, client: Endpoints) -> None:
        """Tell a client that reads from the leader where that is, while followers are held back.

        Until its own probes have found the leader, it would accept a follower's response.
        """
        if client not in self._leader_readers:
            return
        is_held_back = any(fault.kind == HOLD_BACK for fault in self._faults.load_active())
        if is_held_back and (leader := self._find_leader()):
            name, url = leader
            client.set_leader(name, url)
            self._identify_node(client, url)
            client.record_response(url, name)

    def _identify_node(self, client: Endpoints, url: str) -> None:
        """Let `read_from` select the node at `url`, whichever node's probe returns first."""
        if client.by_url[url].node_id is None:
            node = self._nodes_by_address.get(address_of(url))
            client.record_probe(url, Probe(latency_s=math.inf, node_id=node), monotonic())

    def _is_own(self, client: ClusterCaller | Endpoints) -> bool:
        return not self._nodes_by_address.keys().isdisjoint(map(address_of, client.urls))

    def _record_call(self, caller: ClusterCaller) -> list[RequestFault]:
        """Record which cluster the client uses; return the faults that its call can meet."""
        if self._is_own(caller):
            return self._faults.load_active()
        addresses = [address_of(url) for url in caller.urls]
        self.other_addresses.update(addresses)
        if caller not in _created:
            self.inherited_addresses.update(addresses)
        return []


def address_of(url: str) -> str:
    """Return HOST:PORT of a node's URL, with one spelling for this machine."""
    address = url.strip().rpartition("://")[2].rpartition("@")[2].partition("/")[0]
    return address.replace("localhost:", "127.0.0.1:")


def register(caller: ClusterCaller) -> None:
    """Record a new client."""
    _callers.add(caller)
    _created.add(caller)
    for watch in _watches:
        if watch.event_loop is None or not watch.event_loop.is_running():
            watch.event_loop = running_loop()


def _faults_of(caller: ClusterCaller) -> list[RequestFault]:
    _callers.add(caller)
    return [fault for watch in _watches for fault in watch._record_call(caller)]


@contextmanager
def _routing(client: Endpoints, *, writes: bool) -> Iterator[None]:
    with ExitStack() as stack:
        for watch in _watches:
            if watch._is_own(client):
                if not writes:
                    watch._route_to_leader(client)
                stack.enter_context(watch._checks.routing(client, writes=writes))
        yield


def _patch_client() -> None:
    initialize: Callable[..., None] = ClusterCaller.__init__

    def initialize_and_register(caller: ClusterCaller, *args: Any, **options: Any) -> None:
        initialize(caller, *args, **options)
        register(caller)

    noted_call = with_notes(ClusterCaller.call, _faults_of)

    @wraps(noted_call)
    async def routed_call(
        caller: ClusterCaller, call: Call, attempts: Attempts, decode: Any
    ) -> Any:
        for watch in _watches:
            call = watch._stale_checks.labelled(caller._endpoints, call)
        is_early = any(watch._checks.is_early_check(caller._endpoints) for watch in _watches)
        if is_early and not call.writes:
            # Ask the follower first: this may be the test's only read that meets the fault.
            began = monotonic()
            discarded = replace(call, headers={**call.headers, DISCARDED_HEADER: "1"})
            with suppress(CuteError):
                await noted_call(caller, discarded, replace(attempts), decode)
            attempts.deadline += monotonic() - began
        with _routing(caller._endpoints, writes=call.writes):
            return await noted_call(caller, call, attempts, decode)

    _patches.enter_context(
        mock.patch.multiple(ClusterCaller, __init__=initialize_and_register, call=routed_call)
    )


def _patch_subscriptions() -> None:
    true_follow, true_next_page = Subscriptions.follow, Subscriptions.next_page
    streams = WeakKeyDictionary[Subscription, str]()

    def note(client: Endpoints, subscription: Subscription) -> None:
        if stream := streams.get(subscription):
            for watch in _watches:
                watch._stale_checks.note_subscription(client, subscription.node, stream)

    @wraps(true_follow)
    async def routed_follow(
        subscriptions: Subscriptions, stream: str, *args: Any, **options: Any
    ) -> Any:
        with _routing(subscriptions._endpoints, writes=False):
            subscription = await true_follow(subscriptions, stream, *args, **options)
        if subscription is not None:
            streams[subscription] = stream
        return subscription

    @wraps(true_next_page)
    async def noted_next_page(
        subscriptions: Subscriptions, subscription: Subscription, *args: Any, **options: Any
    ) -> Any:
        page = await true_next_page(subscriptions, subscription, *args, **options)
        note(subscriptions._endpoints, subscription)
        return page

    _patches.enter_context(
        mock.patch.multiple(Subscriptions, follow=routed_follow, next_page=noted_next_page)
    )
