"""Whether an administrative action has taken effect, which decides if it gets its audit record."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ..errors import Refused
from .commands import Command, CreateStream, PublishRestore, RecordAction


def has_taken_effect(record: RecordAction, commands: Sequence[Command], results: list[Any]) -> bool:
    """Return whether any command of the record's action has succeeded, and was not a repetition.

    `commands` are those of the entry, and `results` belong to the ones before `record`.
    """
    first = max(0, len(results) - record.action_size)
    return any(_is_effect(commands[at], results[at]) for at in range(first, len(results)))


def _is_effect(command: Command, result: Any) -> bool:
    if isinstance(result, Refused):
        return False
    if isinstance(command, CreateStream | PublishRestore):
        _, is_new = result  # a repetition succeeds too
        return bool(is_new)
    return True
