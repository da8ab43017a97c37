"""Delay commits at the followers of any Python process that has this folder in PYTHONPATH.

A follower stores entries as usual, and learns TEST_LAG_S seconds late that they are committed.
Nodes of earlier releases are unaffected.
"""

from __future__ import annotations

import os
import time
from collections import deque
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

LAG_S = float(os.environ["TEST_LAG_S"])
ENGINE = Path(__file__).parents[4] / "replication/engine/engine.py"
_exec_module = SourceFileLoader.exec_module


def _exec_and_patch(loader: SourceFileLoader, module: ModuleType) -> None:
    """Patch the engine when it is imported: most processes never import it."""
    _exec_module(loader, module)
    is_engine = module.__name__ == "cute_logger.replication.engine.engine"
    if is_engine and ENGINE.samefile(loader.path):
        _delay_commits(module.Engine)


def _delay_commits(engine_class: Any) -> None:
    from msgspec.structs import replace

    from cute_logger.replication.raft.messages import AppendEntries, CommitNotice

    true_receive = engine_class.receive

    def receive(engine: Any, peer: str, message: Any) -> None:
        if isinstance(message, AppendEntries | CommitNotice) and engine.core.synced:
            now = time.monotonic()
            known_index = engine.core.commit_index()
            withheld = vars(engine).setdefault("withheld_commits", deque())
            withheld.append((now, message.commit_index))
            while isinstance(message, AppendEntries) and withheld[0][0] < now - LAG_S:
                _, index = withheld.popleft()
                known_index = max(known_index, index)
            message = replace(message, commit_index=min(known_index, message.commit_index))
        true_receive(engine, peer, message)

    engine_class.receive = receive


SourceFileLoader.exec_module = _exec_and_patch
