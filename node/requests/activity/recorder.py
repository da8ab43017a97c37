"""The one hook for the finished requests of all protocols.

A request is recorded at the node that its client reached, and not again at the leader to which that
node forwards it. So sums over the nodes are right, and the address is the client's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..admission.access import STRANGER
from .clients import ClientTable
from .refusals import Refusals
from .request_log import RequestLog
from .summary import RequestSummary, UnsentResponse


class Activity:
    def __init__(self, refusals: Refusals) -> None:
        self.refusals = refusals
        self.clients = ClientTable()
        self.open_reads: list[Callable[[], Iterable[RequestSummary]]] = []
        """Functions that list subscriptions and waiting reads, which may not finish for days."""
        self.unsent: list[Callable[[], Iterable[UnsentResponse]]] = []
        """Functions that list the connections whose clients have not received all responses."""
        self._log = RequestLog()

    def record(self, request: RequestSummary) -> None:
        """Record a finished request."""
        if request.caller is not STRANGER:  # or anybody could displace the rows
            self.clients.record(request)
        if request.errors and (request.access == "write" or request.precedes_appends):
            self.refusals.record(request)
        self._log.record(request)

    def unsent_responses(self) -> list[UnsentResponse]:
        return [response for source in self.unsent for response in source()]
