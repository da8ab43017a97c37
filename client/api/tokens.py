"""The calls that manage access tokens; they need the role `admin`."""

from __future__ import annotations

from collections.abc import Sequence

from ...common.token_scopes import matches_all, why_groups_are_needed
from ..errors import InvalidRequest, Refused
from ..models.tokens import TokenInfo, secret_from, tokens_from
from ..parameters.arguments import checked_count, checked_items
from ..protocol import wire
from ..transport.calls.call import Call
from .base import Calls


class TokenCalls(Calls):
    async def create_token(
        self,
        name: str,
        role: str,
        *,
        streams: Sequence[str] = ("*",),
        groups: Sequence[str] | None = None,
        expires_in_ms: int | None = None,
        bytes_per_s: int | None = None,
        requests_per_s: int | None = None,
        timeout: float | None = None,
    ) -> str:
        """Create an access token and return its secret, which cannot be retrieved later.

        `role` is `read`, `write` or `admin`. `streams` and `groups` are each a name pattern or a
        list of them; `*` stands for anything. If `streams` limits the token, `groups` is required,
        and `[]` allows none; otherwise it defaults to all. After OutcomeUnknown, revoke the token
        and create it again.
        """
        streams = checked_items("streams", streams, str)
        if groups is None:
            if role != "admin" and not matches_all(streams):
                reason = why_groups_are_needed("groups=[]", 'groups="*"')
                raise InvalidRequest(f"groups: {reason}", facts={"field": "groups"})
            groups = ("*",)
        if expires_in_ms is not None:
            checked_count("expires_in_ms", expires_in_ms, least=1)
        fields = {
            "name": name,
            "role": role,
            "streams": streams,
            "groups": checked_items("groups", groups, str),
            "expires_in_ms": expires_in_ms,
            "quota": {"bytes_per_s": bytes_per_s, "requests_per_s": requests_per_s},
        }
        call = Call(
            "POST",
            wire.build_path("v1", "tokens"),
            body=wire.json_body(fields),
            writes=True,
            tells_timeout=True,
            repeatable=False,
        )
        return await self._caller.call(call, self._new_attempts(timeout), secret_from)

    async def tokens(
        self,
        *,
        consistency: str | None = None,
        after: int | None = None,
        timeout: float | None = None,
    ) -> list[TokenInfo]:
        """Return all access tokens, without their secrets."""
        call = self._description_call(wire.build_path("v1", "tokens"), consistency, after)
        return await self._caller.call(call, self._new_attempts(timeout), tokens_from)

    async def revoke_token(self, name: str, *, timeout: float | None = None) -> None:
        """Revoke an access token: within a second no node accepts it."""
        attempts = self._new_attempts(timeout)
        call = Call(
            "DELETE", wire.build_path("v1", "tokens", name), writes=True, tells_timeout=True
        )
        try:
            await self._caller.call(call, attempts, lambda body: None)
        except Refused as error:
            # The retry of a revocation that was applied finds nothing.
            if error.code != "not_found" or not attempts.unanswered:
                raise
