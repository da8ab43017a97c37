"""The pytest fixture, as used by a project that only has the package installed."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs" / "failover-tests.md"
EXAMPLE = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def run_pytest(folder: Path) -> None:
    """Run pytest in a folder that is independent of this repository; all tests must pass."""
    command = [sys.executable, "-P", "-m", "pytest", "-W", "error", "-p", "no:asyncio"]
    command.append(f"--basetemp={folder / 'nodes'}")
    run = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr


def test_every_example_on_the_page_passes(tmp_path: Path) -> None:
    pages = PAGE.read_text() + (PAGE.parent / "reference" / "fixture.md").read_text()
    examples = [text for text in EXAMPLE.findall(pages) if "def test_" in text]
    examples = [text for text in examples if "# test_web.py" not in text]  # see test_in_process.py
    assert len(examples) == 5
    (tmp_path / "pytest.ini").write_text("[pytest]\ncute_strict = true\n")
    (program,) = [text for text in EXAMPLE.findall(PAGE.read_text()) if "# mailer.py" in text]
    (tmp_path / "mailer.py").write_text(program)
    for number, example in enumerate(examples):
        (tmp_path / f"test_{number}.py").write_text(example)
    run_pytest(tmp_path)


def test_fault_that_meets_no_request_fails_only_its_own_test(tmp_path: Path) -> None:
    (tmp_path / "test_unmet.py").write_text(
        "import pytest\n"
        "@pytest.mark.xfail(raises=AssertionError, strict=True)\n"
        "def test_unmet(cute_cluster):\n"
        "    cute_cluster.lose_appends('orders')\n"
        "@pytest.mark.xfail(raises=KeyError, strict=True)\n"
        "def test_own_error_comes_first(cute_cluster):\n"
        "    cute_cluster.hold_back()\n"
        "    raise KeyError\n"
        "def test_next(cute_cluster):\n"
        "    cute_cluster.client().produce('orders', 'a pear', create=True)\n"
    )
    run_pytest(tmp_path)


def test_unused_fixture_imports_nothing_of_the_product(tmp_path: Path) -> None:
    (tmp_path / "test_other.py").write_text(
        "import sys\n"
        "def test_other():\n"
        "    own = {name for name in sys.modules if name.startswith('cute_logger')}\n"
        "    assert own == {'cute_logger', 'cute_logger.testing', 'cute_logger.testing.plugin'}\n"
    )
    run_pytest(tmp_path)


def test_each_test_gets_a_clean_cluster(tmp_path: Path) -> None:
    (tmp_path / "test_in_turn.py").write_text(
        "import json, pytest\n"
        "from urllib.request import urlopen\n"
        "from confluent_kafka.admin import AdminClient, NewTopic\n"
        "from cute_logger import Forbidden\n"
        "ids = set()\n"
        "def test_groups(cute_cluster):\n"
        "    log = cute_cluster.client()\n"
        "    kafka = AdminClient({'bootstrap.servers': cute_cluster.urls[0][len('http://'):]})\n"
        "    kafka.create_topics([NewTopic('clicks', 2)])['clicks'].result()\n"
        "    log.create_stream('orders')\n"
        "    log.commit_offset('billing', 'orders', 0)\n"
        "    ids.add(log.cluster().cluster_id)\n"
        "def test_immutable_stream_and_lease_on_the_global_order(cute_cluster):\n"
        "    log = cute_cluster.client()\n"
        "    assert (log.streams(), log.groups()) == ([], [])\n"
        "    log.create_stream('orders', {'immutable': True}, partitions=2)\n"
        "    log.produce('orders', 'old')\n"
        "    log.lease('copiers', '@*')\n"
        "@pytest.mark.cute_unchecked  # no request meets its fault\n"
        "def test_same_cluster_is_empty_and_enforces_immutability(cute_cluster):\n"
        "    log = cute_cluster.client()\n"
        "    assert (log.streams(), log.groups()) == ([], [])\n"
        "    assert ids == {log.cluster().cluster_id}\n"
        "    log.create_stream('orders', {'immutable': True})\n"
        "    log.produce('orders', 'new')\n"
        "    pytest.raises(Forbidden, log.delete_stream, 'orders')\n"
        "    cute_cluster.kill('n2')  # it replays the fixture's deletion\n"
        "    cute_cluster.heal()\n"
        "    url = cute_cluster.urls[1] + '/v1/streams/orders/records?consistency=linearizable'\n"
        "    with urlopen(url) as response:\n"
        "        assert [each['value'] for each in json.load(response)['records']] == ['new']\n"
        "def test_a_node_that_must_not_lead(cute_cluster):\n"
        "    log = cute_cluster.client()\n"
        "    assert log.streams() == []\n"
        "    log.drain('n1')\n"
        "def test_that_ends_it(cute_cluster):\n"
        "    cute_cluster.close()\n"
        "def test_the_last(cute_cluster):\n"
        "    assert not any(node.drained for node in cute_cluster.client().cluster().nodes)\n"
    )
    run_pytest(tmp_path)
