"""The calls of a client that concern tokens; only admins may make them."""

from __future__ import annotations

from collections.abc import Sequence

from ..answers.tokens import TokenInfo, secret_from, tokens_from
from ..arguments import checked_count, checked_items
from ..errors import Refused
from ..protocol import wire
from ..transport.call import Call
from .base import Calls


class TokenCalls(Calls):
    async def create_token(
        self,
        name: str,
        role: str,
        *,
        streams: Sequence[str] = ("*",),
        groups: Sequence[str] = ("*",),
        expires_in_ms: int | None = None,
        bytes_per_s: int | None = None,
        requests_per_s: int | None = None,
        timeout: float | None = None,
    ) -> str:
        """Return a new token, which is shown this once.

        `role` is `read`, `write` or `admin`; `streams` and `groups` are patterns of names, or one
        alone, in which `*` stands for anything. OutcomeUnknown: revoke it, and make another one.
        """
        if expires_in_ms is not None:
            checked_count("expires_in_ms", expires_in_ms, least=1)
        fields = {
            "name": name,
            "role": role,
            "streams": checked_items("streams", streams, str),
            "groups": checked_items("groups", groups, str),
            "expires_in_ms": expires_in_ms,
            "quota": {"bytes_per_s": bytes_per_s, "requests_per_s": requests_per_s},
        }
        call = Call(
            "POST",
            wire.path_of("v1", "tokens"),
            body=wire.json_body(fields),
            writes=True,
            tells_timeout=True,
            repeatable=False,
        )
        return await self._caller.call(call, self._attempts(timeout), secret_from)

    async def tokens(self, *, timeout: float | None = None) -> list[TokenInfo]:
        """Return what there is to know of all tokens but themselves."""
        call = Call("GET", wire.path_of("v1", "tokens"), query={"after": None})
        return await self._caller.call(call, self._attempts(timeout), tokens_from)

    async def revoke_token(self, name: str, *, timeout: float | None = None) -> None:
        """End a token: within a second no node takes it any more."""
        attempts = self._attempts(timeout)
        call = Call("DELETE", wire.path_of("v1", "tokens", name), writes=True, tells_timeout=True)
        try:
            await self._caller.call(call, attempts, lambda body: None)
        except Refused as error:
            # As with streams: the repeat of what was carried out finds nothing.
            if error.code != "not_found" or not attempts.unanswered:
                raise
