"""kafka-python's own integration tests, which nobody here wrote, against three nodes."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from cute_logger.testing import CuteCluster

SOURCE = "kafka-python==3.0.12"
BROKER = "3.8"
"""Kafka's version that ours is taken for."""
NOT_THERE = ["sasl", "ssl", "acls", "elect_leaders", "log_dirs", "reassignments", "broker_resource"]
"""What needs Kafka's own start scripts, and what docs/kafka.md says is not there."""
SERVICE = "class ExternalService:\n    def __init__(self, *place): ...\nclass SpawnedService: ..."
"""A module that the source package lacks."""
UPDATED = "self._need_update = len(_retry_topics) > 0"
ALL_KNOWN = f"{UPDATED} or not self._topics <= set(_new_partitions)"
"""A client that subscribes while an answer about other topics is on its way would else never ask
for its own: their `set_topics` has it as a TODO.
"""


@pytest.fixture
def suite(tmp_path: Path) -> Path:
    options = ["--quiet", "--no-deps", "--no-binary", ":all:", "--dest", str(tmp_path)]
    if subprocess.run([sys.executable, "-m", "pip", "download", *options, SOURCE]).returncode:
        pytest.skip(f"the source of {SOURCE} cannot be had")
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as package:
        package.extractall(tmp_path, filter="data")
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
