"""The Kafka pages: the guide's programs run as printed, and the reference lists every request."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from cute_logger.node.kafka.protocol.messages import MESSAGES
from cute_logger.testing import CuteCluster
from trials.kafka.clients import NODE_MODULES, available

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "kafka.md").read_text()
PROGRAMS = re.findall(r"^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
DEADLINE_S = 60


def test_its_programs_run(cute_cluster: CuteCluster) -> None:
    address = cute_cluster.urls[0].removeprefix("http://")
    producing, consuming, creating, packing, placing = (
        [sys.executable, "-P", "-W", "ignore", "-c", program.replace("localhost:8101", address)]
        for program in PROGRAMS
    )
    done = subprocess.run(producing, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stdout == "both are there, or neither\n"
    done = subprocess.run(creating, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stdout == "0\n"
    subprocess.run(placing, timeout=DEADLINE_S, check=True)
    for command, told in ((consuming, "0 0 b'two apples'\n"), (packing, "packing two apples\n")):
        with subprocess.Popen(
            [*command[:1], "-u", *command[1:]], stdout=subprocess.PIPE, text=True
        ) as reading:
            assert reading.stdout is not None
            assert told in reading.stdout
            reading.terminate()


def test_its_javascript_runs(cute_cluster: CuteCluster) -> None:
    if "kafkajs" not in available():
        pytest.skip("there is no npm")
    (program,) = re.findall(r"^```js\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    address = cute_cluster.urls[0].removeprefix("http://")
    done = subprocess.run(
        ["node", "-e", program.replace("localhost:8101", address)],
        env=os.environ | {"NODE_PATH": str(NODE_MODULES)},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    assert done.stdout == "0\n", done.stderr


def test_the_reference_has_every_request() -> None:
    table = (DOCS / "reference" / "kafka.md").read_text()
    rows = re.findall(r"^\| (\d+) \| (\w+) \| (\d+)(?:–(\d+))? \|$", table, re.MULTILINE)
    told = [(int(key), name, int(first), int(last or first)) for key, name, first, last in rows]
    assert told == [(each.key, each.name, each.oldest, each.newest) for each in MESSAGES.values()]
