"""The dependencies shared by a node's background components."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from cute_logger.storage.filesystem import FileSystem
from cute_logger.storage.folder.data_folder import DataFolder

from ...config import Limits
from ...model.metrics import Counters
from ...raft.core import RaftCore
from ...runtime.runtime import Jobs
from ...state.commands import Command
from ...state.machine import StateMachine
from .stream_files import StreamFiles


@dataclass(frozen=True, slots=True)
class WorkContext:
    jobs: Jobs
    core: RaftCore
    machine: StateMachine
    stream_files: StreamFiles
    folder: DataFolder
    files: FileSystem
    limits: Limits
    measures: Counters
    propose: Callable[[Command, int, Callable[[Any], None]], None]
    """Proposes a command if this node leads; takes the command, its size, and a callback."""
    wake: Callable[[], None]
    """Schedules an immediate poll of the background components."""
