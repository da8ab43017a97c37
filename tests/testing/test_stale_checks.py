"""A plain client's stale read is reported, wherever in the test's source it is made."""

import json
import subprocess
import sys

import pytest

from cute_logger.testing.stale_checks import RULE

pytestmark = pytest.mark.slow

HELPERS = """
def read(log): return len(log.read("shipped"))
def read_log(log): return len(log.read_log("ship*"))
def tail(log): return next(log.tail("shipped", -1)).offset + 1
def linearizable(log): return len(log.read("shipped", consistency="linearizable"))
def listing(log): return len(log.streams())
def unchanged(log): return len(log.read("settings"))
def write(log): log.produce("shipped", "more")
"""
CONFTEST = """
import collections, json, pathlib
seen = collections.defaultdict(lambda: ["passed", ""])
def pytest_runtest_logreport(report):
    result = seen[report.nodeid.partition("::test_")[2]]
    if report.failed: result[:] = "failed", report.longreprtext
def pytest_warning_recorded(warning_message, nodeid):
    if "Inconclusive" in warning_message.category.__name__:
        seen[nodeid.partition("::test_")[2]][:] = "warned", str(warning_message.message)
def pytest_unconfigure():
    pathlib.Path("seen.json").write_text(json.dumps(seen))
"""
TESTS = """
import httpx, pytest, helpers
from cute_logger import Client

@pytest.fixture
def log(cute_cluster):
    log = cute_cluster.client()
    log.create_stream("settings")
    log.produce("shipped", "old", create=True)
    cute_cluster.hold_back()
    log.index = log.produce("shipped", "new").index
    cute_cluster.new_sessions()
    return log

@pytest.mark.parametrize("how", [name for name in dir(helpers) if name[0] != "_"])
def test_check(log, how):
    with Client(read_from="followers") as application:
        assert helpers.read(application) == 1
    getattr(helpers, how)(log)

@pytest.mark.parametrize("who", ["itself", "plain", "http", "after", "tail"])
def test_noticed_by(cute_cluster, log, who):
    other = cute_cluster.client(read_from=None if who == "plain" else "followers")
    cute_cluster.new_sessions()
    if who == "http":
        url = cute_cluster.url(cute_cluster.followers[0])
        httpx.get(f"{url}/v1/streams/shipped/records", timeout=60, trust_env=False)
    elif who == "after":
        other.read("shipped", after=log.index)
    elif who == "tail":
        helpers.tail(other)
    else:
        helpers.read(log if who == "itself" else other)
    assert helpers.read(log) == 1

def test_failed_assertion(log):
    assert helpers.read(log) == 2

@pytest.mark.cute_unchecked
def test_unchecked(cute_cluster, log):
    helpers.read(cute_cluster.client(read_from="followers"))
    helpers.read(log)

def test_rule(cute_cluster, log):
    check = cute_cluster.client(read_from="leader")
    application = cute_cluster.client(read_from="followers")
    for count in helpers.read, helpers.read_log, helpers.tail:
        cute_cluster.new_sessions()
        assert (count(check), count(application), count(check)) == (2, 1, 2)

def test_application_that_prefers_the_leader(cute_cluster, log):
    with Client(read_from="leader") as application:
        helpers.unchanged(application)
        cute_cluster.new_sessions()
        assert len(application.read("shipped", after=log.index)) == 2

def test_rule_before_probes_return(cute_cluster, log, monkeypatch):
    assert helpers.read(cute_cluster.client(read_from="followers")) == 1
    monkeypatch.setattr("cute_logger.client.transport.leader_watch.DISCOVERY_S", 0)
    assert helpers.read(cute_cluster.client(cute_cluster.followers[0], read_from="leader")) == 2
"""
EXPECTED = {
    "check[read]": "failed",
    "check[read_log]": "failed",
    "check[tail]": "failed",
    "check[linearizable]": "passed",
    "check[listing]": "warned",
    "check[unchanged]": "passed",
    "check[write]": "passed",
    "noticed_by[itself]": "passed",
    "noticed_by[plain]": "warned",
    "noticed_by[http]": "failed",
    "noticed_by[after]": "failed",
    "noticed_by[tail]": "failed",
    "failed_assertion": "failed",
    "unchecked": "passed",
    "rule": "passed",
    "application_that_prefers_the_leader": "passed",
    "rule_before_probes_return": "passed",
}


def test_stale_read_of_a_plain_client_is_reported_with_the_rule(tmp_path):
    for name, source in ("helpers", HELPERS), ("conftest", CONFTEST), ("test_shop", TESTS):
        (tmp_path / f"{name}.py").write_text(source)
    (tmp_path / "pytest.ini").write_text("[pytest]\ncute_strict = true\n")
    command = [sys.executable, "-m", "pytest", "--basetemp=base", "--tb=short"]
    subprocess.run(command, cwd=tmp_path, check=False)
    seen = json.loads((tmp_path / "seen.json").read_text())
    assert {name: outcome for name, (outcome, _) in seen.items()} == EXPECTED
    for name, (outcome, report) in seen.items():
        assert (RULE in report) == (outcome != "passed"), name
        assert ("E   assert" in report) == (name == "failed_assertion"), name
