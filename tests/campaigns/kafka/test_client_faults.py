"""Every client library continues through each fault, without losing a record."""

from __future__ import annotations

import pytest

from benchmarks.kafka.clients import (
    CLIENTS,
    FAULTS,
    MUST_BE_0,
    SELDOM_S,
    available,
    survive,
)
from benchmarks.tools.report import table
from cute_logger.testing import CuteCluster


@pytest.mark.beyond_sample
@pytest.mark.parametrize("fault", FAULTS)
def test_clients_survive(cute_cluster: CuteCluster, fault: str) -> None:
    works = survive(
        cute_cluster, available(slow=True), kills=1, every_s=SELDOM_S, fault=fault, rate=5
    )
    results = {name: work.judge(cute_cluster.client()) for name, work in works.items()}
    columns = list(results["kafka-python"])
    rows = [[name, *(str(found[each]) for each in columns)] for name, found in results.items()]
    print(table([fault, *columns], rows))
    for name, found in results.items():
        assert not any(found[each] for each in (*MUST_BE_0, "exited")), (name, works[name].troubles)
    if missing := CLIENTS.keys() - works:
        pytest.skip(f"the others passed, but these cannot run here: {sorted(missing)}")
