"""The record of an administrative action, which enters the log in the action's own entry.

So neither a crash nor a change of leader can separate the two. Apply stores the record only if the
action has taken effect, and its idempotency key stores it once for an action with several entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from ...storage.batches.record import Record, encode_records
from ..model.types import StreamConfig
from ..state.commands import (
    AddPartitions,
    AlterStream,
    CreateIndex,
    CreateStream,
    CreateToken,
    DeleteGroup,
    DeleteStream,
    DeleteToken,
    DropIndex,
    ForgetOffset,
    PublishRestore,
    RecordAction,
    SetTokenMode,
    TrimStream,
)
from ..state.idempotency_keys import body_digest

ACTIONS: Final = (
    *(CreateStream, AlterStream, AddPartitions, TrimStream, DeleteStream, PublishRestore),
    *(CreateIndex, DropIndex, DeleteGroup, ForgetOffset, CreateToken, DeleteToken, SetTokenMode),
)
"""The commands that carry out an action. Others that its task proposes are only preparations."""


@dataclass(slots=True)
class ActionRecord:
    """A record for a system stream, which says that an action was done."""

    stream: str
    text: bytes
    config: StreamConfig
    """Settings of the stream, if it has to be created."""
    key: str
    """Idempotency key."""
    is_stored: bool = False
    """True once an entry of the action is known to have stored the record."""

    def command_for(self, action_size: int, now_ms: int) -> RecordAction:
        """Return the command that follows `action_size` commands of the action."""
        body = encode_records([Record(self.text)])
        return RecordAction(
            stream=self.stream,
            body=body,
            count=1,
            record_bytes_max=len(self.text),
            timestamp=now_ms,
            max_timestamp=None,
            if_offset=None,
            producer=None,
            key=self.key,
            digest=body_digest(body),
            config=dict(self.config),
            action_size=action_size,
        )


_by_task: dict[object, ActionRecord] = {}
"""A context variable would not do: the engine's callbacks would inherit it from a request."""


@contextmanager
def recording(record: ActionRecord) -> Iterator[None]:
    """During the block, add `record` to the `ACTIONS` that the current task proposes."""
    task = asyncio.current_task()
    _by_task[task] = record
    try:
        yield
    finally:
        del _by_task[task]


def unstored_record() -> ActionRecord | None:
    """Return the record of the current task's action, unless it is stored."""
    record = _by_task.get(asyncio.current_task()) if _by_task else None
    return None if record is None or record.is_stored else record
