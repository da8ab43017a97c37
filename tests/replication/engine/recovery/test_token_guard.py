"""The guard of a node without a root token, while the node reloads its state."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from cute_logger.common.root_keys import RootKeys
from cute_logger.replication import levels
from cute_logger.replication.config import ReplicaConfig
from cute_logger.replication.engine.recovery.startup import open_folder
from cute_logger.replication.engine.recovery.token_guard import TokenGuard
from cute_logger.replication.raft.messages import Hello
from cute_logger.replication.state.release import release
from cute_logger.replication.state.tokens import TokenMode
from cute_logger.storage.filesystem import OS_FILES


@pytest.mark.parametrize("level", [levels.TOKEN_MODES - 1, levels.NEWEST_LEVEL])
def test_peer_may_introduce_itself_while_the_state_is_released(tmp_path: Path, level: int) -> None:
    config = ReplicaConfig("n1", str(tmp_path), ("", 0), {})
    with closing(open_folder(config, OS_FILES)) as recovered:
        recovered.machine.feature_level = level
        guard = TokenGuard(recovered, RootKeys())
        release(recovered.machine)
        guard.on_introduced("n2", Hello(1, "n2", None, None, "disk", ("host", 1), 0, "n1"))
        assert guard.settled_mode is TokenMode.OPEN
