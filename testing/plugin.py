"""The pytest fixtures `cute_cluster` and `cute_sim`.

Every pytest run loads this module where the package is installed, so it imports nothing until a
test uses a fixture, or `cute_strict` is set.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from .cluster import CuteCluster
    from .session import SessionClusters

STRICT: Final = "cute_strict"
UNCHECKED: Final = "cute_unchecked"
_DOUBTS: Final = pytest.StashKey[list[str]]()
_ADVICE: Final = pytest.StashKey[Callable[[], list[str]]]()
_RESTORE: Final = pytest.StashKey[Callable[[], None]]()
_SHELL_SERVER: Final = os.environ.get("CUTE_SERVER")
"""The developer's own cluster. Any other value was chosen by the tests or the application."""
_SHELL_CA: Final = os.environ.get("CUTE_CA")
_IMPORTED_SERVER: Final = pytest.StashKey[str]()
"""CUTE_SERVER after the tests and the application were imported."""

_strict_sessions: list[SessionClusters] = []
"""With `cute_strict`, the clusters whose addresses were reserved before the first import."""
_in_use: list[CuteCluster] = []
"""The cluster of the current test, if it has one."""


class InconclusiveTestWarning(UserWarning):
    """A test has passed, but may have tested nothing."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(
        STRICT,
        "set CUTE_SERVER to the test cluster before any import, and fail inconclusive tests",
        type="bool",
        default=False,
    )


@pytest.hookimpl(tryfirst=True)  # pytest-django imports the application in this hook
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    if early_config.getini(STRICT) and os.name == "posix":
        from .session import SessionClusters

        clusters = SessionClusters()
        _strict_sessions.append(clusters)
        early_config.add_cleanup(lambda: _strict_sessions.pop().close())
        clusters.redirect_clients()


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{UNCHECKED}: never report this test as inconclusive")


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Tell a pytest-xdist worker the shell's value: it inherits what `conftest.py` has set."""
    node.workerinput["cute_shell_server"] = _SHELL_SERVER


def _shell_server(config: pytest.Config) -> str:
    return getattr(config, "workerinput", {}).get("cute_shell_server", _SHELL_SERVER) or ""


def pytest_collection_finish(session: pytest.Session) -> None:
    session.config.stash[_IMPORTED_SERVER] = os.environ.get("CUTE_SERVER", "")


@pytest.fixture(scope="session")
def _cute_clusters(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Callable[[], CuteCluster]]:
    """Yield a function that returns the last cluster if it is still clean, else a new one."""
    from ..common.platforms import UnsupportedPlatform, require_unix

    try:
        require_unix("the fixture cute_cluster")
        from . import cluster  # noqa: F401  # needs the extra `node`
        from .session import SessionClusters
    except UnsupportedPlatform as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    except ModuleNotFoundError as error:
        from ..commands.cli import missing_dependency_message

        pytest.fail(missing_dependency_message(error), pytrace=False)

    owner = nullcontext(_strict_sessions[-1]) if _strict_sessions else closing(SessionClusters())
    with owner as clusters:
        yield partial(clusters.empty_cluster, partial(tmp_path_factory.mktemp, "cute"))


@pytest.fixture
def cute_cluster(
    request: pytest.FixtureRequest, _cute_clusters: Callable[[], CuteCluster]
) -> Iterator[CuteCluster]:
    """Three real nodes with an empty log, and fault injection: see `CuteCluster`."""
    cluster = _cute_clusters()
    cluster._begin_test(is_strict=_is_strict(request.node))
    _in_use.append(cluster)
    request.node.stash[_ADVICE] = cluster._stale_checks.advice
    request.node.stash[_RESTORE] = _redirect_clients(cluster, _shell_server(request.config))
    yield cluster
    _in_use.remove(cluster)
    for number, program in enumerate(cluster.programs, 1):
        request.node.add_report_section("teardown", f"program {number}", str(program))
    cluster.close_clients()
    if _strict_sessions and cluster.is_harmed:
        _cute_clusters()  # tests and fixtures without `cute_cluster` use these nodes too


def _is_strict(item: pytest.Item) -> bool:
    return item.config.getini(STRICT) and not item.get_closest_marker(UNCHECKED)


def _redirect_clients(cluster: CuteCluster, shell_server: str) -> Callable[[], None]:
    """Make the cluster the default of new clients, unless the tests have chosen another.

    Return a function that undoes this. CUTE_TOKEN and a valid CUTE_CA stay: they have no effect on
    these nodes, and a client of another cluster may need them.
    """
    servers = ",".join(cluster._followers_first())
    patches = pytest.MonkeyPatch()
    if os.environ.get("CUTE_SERVER", "") in ("", shell_server, ",".join(cluster.urls)):
        patches.setenv("CUTE_SERVER", servers)
        if _SHELL_CA and os.environ.get("CUTE_CA") == _SHELL_CA and not _is_valid_ca(_SHELL_CA):
            patches.delenv("CUTE_CA")

    def restore() -> None:
        current = os.environ.get("CUTE_SERVER")
        patches.undo()
        if current is not None and current != servers:  # another fixture has restored its value
            os.environ["CUTE_SERVER"] = current

    return restore


def _is_valid_ca(path: str) -> bool:
    from ..client.transport.trust import load_ca_context

    try:
        load_ca_context(path)
    except ValueError:
        return False
    return True


@pytest.hookimpl(trylast=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """After a test has passed, fail it for an unmet fault, and collect the doubts about it."""
    for cluster in _in_use:
        cluster.check_faults()
        _report_doubts(item, [*_stray_clients(cluster, item.config), *cluster._doubts()])
        _warn(item, cluster._stale_checks.warnings())


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Add a note to a failure that a stale check may have caused."""
    if call.excinfo is not None and _ADVICE in item.stash:
        for advice in item.stash[_ADVICE]():
            call.excinfo.value.add_note(advice)


def _report_doubts(item: pytest.Item, doubts: list[str]) -> None:
    if doubts and _is_strict(item):
        pytest.fail("\n".join(doubts), pytrace=False)
    _warn(item, doubts)


def _warn(item: pytest.Item, doubts: list[str]) -> None:
    if not item.get_closest_marker(UNCHECKED):
        item.stash.setdefault(_DOUBTS, []).extend(doubts)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    yield
    if _RESTORE in item.stash:  # last, because `monkeypatch` may put back the cluster's addresses
        item.stash[_RESTORE]()
    _record_warnings(item)


def _record_warnings(item: pytest.Item) -> None:
    """Give pytest the doubts directly: under `-W error`, `warnings.warn` would fail the test."""
    doubts = item.stash.get(_DOUBTS, [])
    while doubts:
        warning = InconclusiveTestWarning(doubts.pop(0))
        line = (item.location[1] or 0) + 1
        message = warnings.WarningMessage(warning, type(warning), str(item.path), line)
        item.ihook.pytest_warning_recorded.call_historic(
            kwargs={
                "warning_message": message,
                "when": "runtest",
                "nodeid": item.nodeid,
                "location": None,
            }
        )


def _stray_clients(cluster: CuteCluster, config: pytest.Config) -> Iterator[str]:
    """Yield a doubt if a client seems to have used the developer's own cluster by mistake."""
    from ..common.defaults import DEFAULT_SERVERS
    from .doubts import REDIRECT_ADVICE
    from .local_clients import address_of

    shell_server = _shell_server(config)
    defaults = f"{DEFAULT_SERVERS},{shell_server},{os.environ.get('CUTE_SERVER', '')}"
    addresses = {address_of(url) for url in defaults.split(",")}
    if used := addresses & cluster._local_clients.inherited_addresses:
        yield (
            f"A client that was created before the test used {', '.join(sorted(used))}, and not the"
            f" test's cluster. {REDIRECT_ADVICE} If that is intended, mark the test {UNCHECKED}."
        )
    imported = config.stash.get(_IMPORTED_SERVER, "")
    used = cluster._local_clients.other_addresses.intersection(map(address_of, imported.split(",")))
    if used and cluster.is_harmed and imported != shell_server:
        yield (
            f"A client used {', '.join(sorted(used))}, which had no fault, because an import or a"
            f" plugin has set CUTE_SERVER. Set `{STRICT} = true`, and do not override the variable."
            f" If that is intended, mark the test {UNCHECKED}."
        )


@pytest.fixture
def cute_sim(request: pytest.FixtureRequest) -> Callable[..., None]:
    """A function that runs a scenario in the simulator: `cute_sim("sim_shop.py", seeds=20)`."""
    try:
        from .sim.in_pytest import run_scenario
    except ModuleNotFoundError as error:
        pytest.fail(f"missing {error.name}: install the package with its sim extra", pytrace=False)
    return partial(run_scenario, request.path.parent, partial(_report_doubts, request.node))
