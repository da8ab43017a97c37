"""The choice of node for `cute_cluster.client()` while followers are held back.

A test uses such a client to check the log, which needs the leader. But it may also hand one to the
code under test, which must get stale reads. The order of calls tells them apart: the application
reads first after `new_sessions`, and a check follows it. In doubt, a read stays where it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from weakref import WeakSet

from ..client.transport.endpoints import Endpoints
from .doubts import was_noticed_by_a_read
from .request_fault import HOLD_BACK, FaultList, RequestFault


class CheckingClients:
    """The roles of one cluster's clients in this process, each known by its `Endpoints`."""

    def __init__(
        self, faults: FaultList, find_leader: Callable[[], tuple[str, str] | None]
    ) -> None:
        """`find_leader` returns the leader's name and URL, if there can be one."""
        self._faults = faults
        self._find_leader = find_leader
        self._candidates = WeakSet[Endpoints]()
        """The fixture's clients for which the test has chosen no node."""
        self._under_test = WeakSet[Endpoints]()
        """The candidates that have read in the application's place."""
        self._awaits_application = False
        """True if the fault has been noticed, but the next read may still be the application's."""

    def add(self, client: Endpoints) -> None:
        self._candidates.add(client)

    def begin_request(self) -> None:
        """Expect the application to read next."""
        self._awaits_application = _was_noticed(self._holds())

    @contextmanager
    def routing(self, client: Endpoints, *, writes: bool) -> Iterator[None]:
        """Watch one call, and send it to the leader if it is a check."""
        holds = self._holds() if self._candidates else []
        may_be_check = bool(holds) and client in self._candidates and not writes
        is_check = may_be_check and self._is_check(client, holds)
        if is_check and (leader := self._find_leader()):
            name, url = leader
            client.record_response(url, name)  # a client stays at the node that responded last
            client.far.discard(url)
        try:
            yield
        finally:
            if may_be_check and not is_check and _was_noticed(holds):
                self._under_test.add(client)
                self._awaits_application = True
            elif self._has_application_acted(client, writes):
                self._awaits_application = False

    def _is_check(self, client: Endpoints, holds: list[RequestFault]) -> bool:
        if self._awaits_application or client in self._under_test:
            return False
        return _was_noticed(holds)

    def _has_application_acted(self, client: Endpoints, writes: bool) -> bool:
        if self._under_test:  # until it has written, another candidate may be its second worker
            return writes and client in self._under_test
        return client not in self._candidates

    def clear(self) -> None:
        self._candidates.clear()
        self._under_test.clear()

    def _holds(self) -> list[RequestFault]:
        return [fault for fault in self._faults.load_active() if fault.kind == HOLD_BACK]


def _was_noticed(holds: list[RequestFault]) -> bool:
    return bool(holds) and all(map(was_noticed_by_a_read, holds))
