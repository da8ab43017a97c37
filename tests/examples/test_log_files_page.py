"""The session of docs/log-files.md prints what the page shows."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from cute_logger.testing import CuteCluster
from support.sessions import session_of
from support.waiting import until_replicated

PAGE = (Path(__file__).parents[2] / "docs/log-files.md").read_text()


def test_session_prints_the_documented_output(cute_cluster: CuteCluster, tmp_path: Path) -> None:
    variables = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "CUTE_SERVER": ",".join(cute_cluster.urls),
        "TZ": "UTC",
    }
    for command, shown in session_of(PAGE):
        printed = subprocess.check_output(
            ["sh", "-c", command],
            cwd=tmp_path,
            env=os.environ | variables,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
        )
        unwrapped = shown.replace("\n ", "")
        assert re.fullmatch(re.escape(unwrapped).replace("…", '[^"]*'), printed), (command, printed)
        until_replicated(cute_cluster.urls)
    levels = [record.json()["level"] for record in cute_cluster.client().read("logs")]
    assert levels == ["ERROR", "INFO", "INFO"]
