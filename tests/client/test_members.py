"""Membership changes whose first attempt got no response."""

from __future__ import annotations

import pytest
from aiohttp import web

from cute_logger.client import AsyncClient, MembershipConflict, OutcomeUnknown
from support.scripted_node import Plays, ScriptedNode, problem

CONFLICT = Plays.refuse(409, "membership_conflict")


@pytest.mark.parametrize("change", [("add_member", "n4", "10.0.0.4:9101"), ("remove_member", "n4")])
async def test_membership_conflict_after_a_lost_response_is_an_unknown_outcome(
    node: ScriptedNode, change: tuple[str, ...]
) -> None:
    method, *arguments = change
    async with AsyncClient([node.url]) as log:
        node.plays = [CONFLICT]
        with pytest.raises(MembershipConflict):
            await getattr(log, method)(*arguments)
        node.plays = [Plays.hang_up(carry_out=False), CONFLICT]
        with pytest.raises(OutcomeUnknown):
            await getattr(log, method)(*arguments)


async def test_leader_error_detail_survives_a_final_attempt_that_times_out(
    node: ScriptedNode,
) -> None:
    async def goes_on(node: ScriptedNode, *_: object) -> web.Response:
        node.freeze()
        return problem(504, "outcome_unknown", "maybe", detail="it goes on by itself")

    async with AsyncClient([node.url]) as log:
        await log.cluster()
        node.plays = [goes_on]
        with pytest.raises(OutcomeUnknown, match="it goes on by itself"):
            await log.add_member("n4", "10.0.0.4:9101", timeout=3)
    node.thaw()
