"""Tokens, and the mode in which they are required."""

from __future__ import annotations

from ...errors import Refused
from ..commands import CreateToken, DeleteToken, SetTokenMode
from ..replicated_state import ReplicatedState


def create_token(
    state: ReplicatedState, command: CreateToken, index: int, term: int
) -> Refused | None:
    return state.tokens.create(command.token, command.timestamp, state.feature_level)


def delete_token(
    state: ReplicatedState, command: DeleteToken, index: int, term: int
) -> Refused | None:
    return state.tokens.delete(command.name)


def set_token_mode(state: ReplicatedState, command: SetTokenMode, index: int, term: int) -> None:
    state.tokens.mode = command.mode
