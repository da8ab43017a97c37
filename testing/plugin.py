"""The pytest fixtures `cute_cluster` and `cute_sim`.

Every pytest run loads this module where the package is installed, so it imports nothing until a
test uses a fixture.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from .cluster import CuteCluster

_in_use: list[CuteCluster] = []
"""The cluster of the current test, if it has one."""


@pytest.fixture(scope="session")
def _cute_clusters(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Callable[[], CuteCluster]]:
    """Yield a function that returns the last cluster if it is still clean, else a new one."""
    from ..common.platforms import UnsupportedPlatform, require_unix

    try:
        require_unix("the fixture cute_cluster")
        from .cluster import CuteCluster
    except UnsupportedPlatform as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    except ModuleNotFoundError as error:
        from ..commands.cli import missing_dependency_message

        pytest.fail(missing_dependency_message(error), pytrace=False)

    last: list[CuteCluster] = []

    def cluster() -> CuteCluster:
        if last and not last[0].clear():
            last.pop().close()
        if not last:
            last.append(CuteCluster(tmp_path_factory.mktemp("cute")))
        return last[0]

    yield cluster
    for each in last:
        each.close()


@pytest.fixture
def cute_cluster(
    request: pytest.FixtureRequest, _cute_clusters: Callable[[], CuteCluster]
) -> Iterator[CuteCluster]:
    """Three real nodes with an empty log, and fault injection: see `CuteCluster`."""
    cluster = _cute_clusters()
    _in_use.append(cluster)
    yield cluster
    _in_use.remove(cluster)
    for number, program in enumerate(cluster.programs, 1):
        request.node.add_report_section("teardown", f"program {number}", str(program))
    cluster.close_clients()


@pytest.hookimpl(trylast=True)
def pytest_runtest_call() -> None:
    """After a test has passed, fail it if one of its faults never met a request."""
    for cluster in _in_use:
        cluster.check_faults()


@pytest.fixture
def cute_sim(request: pytest.FixtureRequest) -> Callable[..., None]:
    """A function that runs a scenario in the simulator: `cute_sim("sim_shop.py", seeds=20)`."""
    try:
        from .sim.in_pytest import run_scenario
    except ModuleNotFoundError as error:
        pytest.fail(f"missing {error.name}: install the package with its sim extra", pytrace=False)
    return partial(run_scenario, request.path.parent)
