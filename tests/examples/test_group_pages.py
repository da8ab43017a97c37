"""The programs on the pages about consumers and workers run as they are printed."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from cute_logger.testing import CuteCluster
from support.scenarios import blocks

DOCS = Path(__file__).parents[2] / "docs"
CONSUMERS = (DOCS / "consumers.md").read_text()
WORKERS = (DOCS / "workers.md").read_text().split("\n## Dead letters\n")[0]
PAGES = CONSUMERS + WORKERS
"""The later sections on workers are run by `test_guides.py` and `test_job_recipes.py`."""
PROGRAMS = re.findall(r"^```python\n([^`]*? group=.*?)^```$", PAGES, re.MULTILINE | re.DOTALL)
MADE = {
    "billing": ("invoices", [b"for a pear", b"for two apples"]),
    "totals": ("orders.bad", [b"a pear", b"two apples"]),
    "painters": ("pictures", [b"of a pear", b"of two apples"]),
}
"""For each group, the stream that its program appends to, and the expected values, sorted."""
DEADLINE_S = 60


@pytest.mark.parametrize(
    "program", PROGRAMS, ids=lambda text: re.findall(r'group="(\w+)"', text)[0]
)
def test_consumer_and_worker_examples_process_all_records(
    cute_cluster: CuteCluster, program: str
) -> None:
    ((stream, group),) = re.findall(r'\(\s*"(\w+)", group="(\w+)"', program)
    made_in, made = MADE.get(group, ("jobs.dead", []))
    log = cute_cluster.client()
    log.create_stream(stream)
    if not made:
        log.create_stream(made_in)
    log.produce(stream, ["two apples", "a pear"])
    script = program.replace("localhost:8101", cute_cluster.urls[0])
    with subprocess.Popen([sys.executable, "-P", "-c", script]) as running:
        try:
            deadline = time.monotonic() + DEADLINE_S
            while log.committed_offset(group, stream) != 2:
                assert running.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.01)
        finally:
            running.terminate()
    handles_sigterm = "SIGTERM" in program or "jobs.run(" in program
    assert running.returncode == (0 if handles_sigterm else -signal.SIGTERM)
    assert sorted(each.value for each in log.read(made_in, consistency="linearizable")) == made


def test_handler_is_tested_without_a_cluster() -> None:
    programs = blocks((DOCS / "workers.md").read_text(), "python")
    (program,) = (each for each in programs if "def test_" in each)
    exec(f"{program}\ntest_subject_names_the_order()", {})
