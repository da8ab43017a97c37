"""The choice of node for `cute_cluster.client()` while followers are held back.

**Kept for tests written against 0.11.0, which rely on this routing. Do not extend it:** no rule can
know whose read it is. Tests say so with `read_from`, and `stale_checks.py` tells them to.

A test uses such a client to check the log, which needs the leader. But it may also hand one to the
code under test, which must get stale reads. A check comes from a file of the tests. Since that may
contain the application too, the order of calls counts as well: the application acts first after
`new_sessions`, and a check follows it. In doubt, a read stays where it is.
"""

from __future__ import annotations

import linecache
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakSet

from ..client import Client
from ..client.internal import caller_of
from ..client.transport.endpoints import Endpoints
from .doubts import was_noticed_by_a_read
from .request_fault import HOLD_BACK, FaultList, RequestFault

_TEST_FILE: Final = re.compile(r"(?:^|/)(?:test[^/]*|[^/]*_tests?|conftest|tests?/[^/]*)\.py$")


class FixtureClient(Client):
    """A client that remembers which line has last used it; its calls may run on another thread."""

    _used_at = ("", 0)

    def __getattribute__(self, name: str) -> Any:
        if not name.startswith("_"):
            user = sys._getframe(1)
            self._used_at = (user.f_code.co_filename, user.f_lineno)
        return super().__getattribute__(name)

    def _is_used_by_test(self) -> bool:
        path, _ = self._used_at
        return _TEST_FILE.search(path) is not None

    def _is_used_by_assertion(self) -> bool:
        line = linecache.getline(*self._used_at)
        return self._is_used_by_test() and line.lstrip().startswith("assert ")


class CheckingClients:
    """The roles of one cluster's clients in this process, each known by its `Endpoints`."""

    def __init__(
        self, faults: FaultList, find_leader: Callable[[], tuple[str, str] | None]
    ) -> None:
        """`find_leader` returns the leader's name and URL, if there can be one."""
        self._faults = faults
        self._find_leader = find_leader
        self._candidates: dict[Endpoints, FixtureClient] = {}
        """The fixture's clients for which the test has chosen no node."""
        self._under_test = WeakSet[Endpoints]()
        """The candidates that have read in the application's place."""
        self._awaits_application = False
        """True if the fault has been noticed, but the next read may still be the application's."""
        self._has_new_sessions = False
        self._has_application_written = False
        """True if another client than the fixture's has written since `new_sessions`."""
        self._placed = WeakSet[Endpoints]()
        """The fixture's clients for which the test has chosen nodes."""

    def add(self, client: FixtureClient, *, is_placed: bool) -> None:
        endpoints = caller_of(client._client)._endpoints
        if is_placed:
            self._placed.add(endpoints)
        else:
            self._candidates[endpoints] = client

    def begin_request(self, *, has_new_sessions: bool) -> None:
        """Expect the application to read next."""
        self._has_new_sessions = has_new_sessions
        self._has_application_written = False
        self._awaits_application = _was_noticed(self._holds())

    def is_early_check(self, client: Endpoints) -> bool:
        """Return whether a read is a check that comes before any read has noticed the fault."""
        if not self._asserts_on_write(client):
            return False
        holds = self._holds()
        return bool(holds) and not _was_noticed(holds)

    @contextmanager
    def routing(self, client: Endpoints, *, writes: bool) -> Iterator[None]:
        """Watch one call, and send it to the leader if it is a check."""
        holds = self._holds() if self._candidates else []
        candidate = self._candidates.get(client)
        may_be_check = bool(holds) and candidate is not None and not writes
        is_from_test = candidate is not None and candidate._is_used_by_test()
        is_check = may_be_check and is_from_test and self._is_check(client, holds)
        if is_check and (leader := self._find_leader()):
            name, url = leader
            client.record_response(url, name)  # a client stays at the node that responded last
            client.far.discard(url)
        try:
            yield
        finally:
            if writes and client not in self._candidates and client not in self._placed:
                self._has_application_written = self._has_new_sessions
            if may_be_check and not is_check and _was_noticed(holds):
                self._under_test.add(client)
                self._awaits_application = is_from_test
            elif self._has_application_acted(client, writes):
                self._awaits_application = False

    def _is_check(self, client: Endpoints, holds: list[RequestFault]) -> bool:
        may_be_application = self._awaits_application or client in self._under_test
        if may_be_application and not self._asserts_on_write(client):
            return False
        return _was_noticed(holds)

    def _asserts_on_write(self, client: Endpoints) -> bool:
        if self._under_test or not self._has_application_written:
            return False
        candidate = self._candidates.get(client)
        return candidate is not None and candidate._is_used_by_assertion()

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
