"""kafka-python's own integration tests, against three nodes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cute_logger.testing import CuteCluster
from support.tar import extract

pytestmark = [pytest.mark.real, pytest.mark.slow]

SOURCE = "kafka-python==3.0.12"
BROKER = "3.8"
"""The Kafka version that the tests assume for our nodes."""
NOT_THERE = ["sasl", "ssl", "acls", "elect_leaders", "log_dirs", "reassignments", "broker_resource"]
"""Excluded tests: they need Kafka's start scripts,
or features that docs/kafka.md lists as absent."""
SERVICE = "class ExternalService:\n    def __init__(self, *place): ...\nclass SpawnedService: ..."
"""A module that the source package lacks."""
UPDATED = "self._need_update = len(_retry_topics) > 0"
ALL_KNOWN = f"{UPDATED} or not self._topics <= set(_new_partitions)"
"""A workaround: a client that subscribes while a response about other topics is in flight would
never request its own topics. kafka-python's `set_topics` has a TODO for this."""


@pytest.fixture
def suite(tmp_path: Path) -> Path:
    options = ["--quiet", "--no-deps", "--no-binary", ":all:", "--dest", str(tmp_path)]
    if subprocess.run([sys.executable, "-m", "pip", "download", *options, SOURCE]).returncode:
        pytest.skip(f"the source of {SOURCE} cannot be had")
    extract(next(tmp_path.glob("*.tar.gz")), tmp_path)
    (root,) = (path for path in tmp_path.iterdir() if path.is_dir())
    (root / "test" / "__init__.py").touch()
    (root / "test" / "service.py").write_text(SERVICE)
    (root / "servers" / BROKER / "kafka-bin").mkdir(parents=True)
    cluster = root / "kafka" / "cluster.py"
    cluster.write_text(cluster.read_text().replace(UPDATED, ALL_KNOWN))
    return root


@pytest.mark.beyond_sample
def test_kafka_python_integration_suite_passes(suite: Path, cute_cluster: CuteCluster) -> None:
    place = cute_cluster.urls[0].replace("http:", "kafka:")
    command = [sys.executable, "-m", "pytest", "test/integration", "-q"]
    command += ["-k", " and ".join(f"not {word}" for word in NOT_THERE)]
    command += ["-p", "no:logging"]  # it would keep all that the client has to say
    done = subprocess.run(
        command,
        cwd=suite,
        env=os.environ | {"KAFKA_URI": place, "KAFKA_VERSION": BROKER},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout
