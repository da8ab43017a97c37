"""The requests for reports of clients; they need the role `admin`."""

from __future__ import annotations

from functools import partial

from ...common.client_report import CLIENTS_PATH, ClientReport
from ..errors import CuteError, InvalidRequest
from ..models.decoding import convert_response
from ..protocol import wire
from ..transport.calls.call import Call
from .tokens import TokenCalls

_WAIT_S = 4.0
"""Time for which the node may wait for the reports of the others."""


class ClientReportCalls(TokenCalls):
    """Not a part of `AsyncClient`."""

    async def clients(
        self, stream: str | None, token: str | None, *, timeout: float | None = None
    ) -> ClientReport:
        """Return the clients of all nodes, or only those of a stream or of a token's name."""
        query: dict[str, wire.Parameter] = {"all_nodes": 1, "stream": stream, "token": token}
        call = Call("GET", CLIENTS_PATH, query, wait_s=_WAIT_S, is_costly=True)
        decode = partial(convert_response, ClientReport)
        return await self._caller.call(call, self._new_attempts(timeout), decode)

    async def check_token_name(self, name: str, *, timeout: float) -> None:
        """Raise InvalidRequest if a node says that `name` is a token's secret, and nothing else.

        The name is sent in a body, since proxies log URLs.
        """
        call = Call("QUERY", CLIENTS_PATH, {"token": name, "limit": 1}, is_optional=True)
        try:
            await self._caller.call(call, self._new_attempts(timeout), lambda body: None)
        except CuteError as error:
            if isinstance(error, InvalidRequest) and error.facts.get("reason") == "secret":
                raise
