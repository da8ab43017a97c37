"""The calls of a client that concern the cluster: members, leader, progress."""

from __future__ import annotations

from ..answers.cluster import NodeInfo, leader_from, node_from
from ..arguments import checked_items
from ..errors import Refused
from ..protocol import wire
from ..transport.call import Call
from ..transport.retry import settled
from .base import Calls


class ClusterCalls(Calls):
    """The part of `AsyncClient` that operators use."""

    async def found_cluster(self, without: list[str], *, timeout: float | None = None) -> str:
        """Found a cluster although the nodes `without` are lost; return the first leader's id.

        Ask a node that waits for them. Raises MembershipConflict if one of them can be reached, or
        any node has data; OutcomeUnknown if it goes on by itself.
        """
        body = wire.json_body({"without": checked_items("without", without, str)})
        path = wire.path_of("v1", "cluster", "found")
        call = Call("POST", path, body=body, writes=True, tells_timeout=True, repeatable=False)
        return await self._caller.call(call, self._attempts(timeout), leader_from)

    async def transfer_leadership(
        self, node: str | None = None, *, timeout: float | None = None
    ) -> str:
        """Hand leadership to `node`, or to whoever is best; return the new leader's id."""
        body = wire.json_body({} if node is None else {"node": node})
        call = Call(
            "POST",
            wire.path_of("v1", "cluster", "leader"),
            body=body,
            writes=True,
            repeatable=node is not None,
        )
        return await self._caller.call(call, self._attempts(timeout), leader_from)

    async def add_member(
        self, node: str, raft: str, role: str | None = None, *, timeout: float | None = None
    ) -> NodeInfo:
        """Have `node`, whose Raft address is `raft`, take part as `voter` or `learner`.

        Returns once it does: a voter has to catch up first. The same call moves a node to another
        address, and promotes or demotes it. Without a `role` a member keeps the one that it has,
        and a new node becomes a voter. Raises MembershipConflict; OutcomeUnknown if it goes
        on by itself.
        """
        chosen = {} if role is None else {"role": role}
        body = wire.json_body({"id": node, "raft": raft, **chosen})
        path = wire.path_of("v1", "cluster", "members")
        call = Call("POST", path, body=body, writes=True, tells_timeout=True)
        attempts = self._attempts(timeout)
        try:
            return await self._caller.call(call, attempts, node_from)
        except Refused as refusal:  # another change is under way: perhaps this one
            raise settled(refusal, unanswered=attempts.unanswered) from None

    async def drain(self, node: str, *, timeout: float | None = None) -> str:
        """Have `node` leave leading to others, also after restarts; return who leads."""
        return await self._drain("PUT", node, timeout)

    async def undrain(self, node: str, *, timeout: float | None = None) -> str:
        """Let `node` lead again, when its turn comes; return who leads."""
        return await self._drain("DELETE", node, timeout)

    async def _drain(self, method: str, node: str, timeout: float | None) -> str:
        path = wire.path_of("v1", "cluster", "members", node, "drain")
        call = Call(method, path, writes=True, tells_timeout=True)
        return await self._caller.call(call, self._attempts(timeout), leader_from)

    async def remove_member(self, node: str, *, timeout: float | None = None) -> None:
        """Take `node` out of the cluster; the leader hands leadership over first."""
        attempts = self._attempts(timeout)
        path = wire.path_of("v1", "cluster", "members", node)
        call = Call("DELETE", path, writes=True, tells_timeout=True)
        try:
            await self._caller.call(call, attempts, lambda body: None)
        except Refused as error:
            # As with streams: the repeat of a removal that was carried out finds nothing.
            if error.code != "not_found" or not attempts.unanswered:
                raise settled(error, unanswered=attempts.unanswered) from None
