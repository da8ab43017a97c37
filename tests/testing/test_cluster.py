"""Each fault of the test cluster takes effect, and ends after `heal`."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from threading import Timer
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from cute_logger import TxAppend
from cute_logger.testing import CuteCluster
from support.ports import is_free
from support.urls import closing_refusals
from support.waiting import DEADLINE_S, until_blocking

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CuteCluster]:
    with CuteCluster(tmp_path_factory.mktemp("cute")) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: CuteCluster, request: pytest.FixtureRequest) -> Iterator[CuteCluster]:
    """Three healthy nodes with an empty stream `orders`."""
    log = shared.client()
    log.create_stream("orders")
    yield shared
    shared.heal()
    log.delete_stream("orders")
    shared.close_clients()


def ask(cluster: CuteCluster, node: str, query: str = "", body: bytes | None = None) -> Any:
    """Send a request for `orders` to this node only."""
    url = f"{cluster.urls[cluster.nodes.index(node)]}/v1/streams/orders/records{query}"
    request = Request(url, body, {"Content-Type": "application/json"})
    with closing_refusals(), urlopen(request, timeout=DEADLINE_S) as answer:
        return json.load(answer)


def values_at(cluster: CuteCluster, node: str) -> list[str]:
    return [record["value"] for record in ask(cluster, node, "?consistency=local")["records"]]


@pytest.mark.parametrize("fault", ["kill", "pause", "partition"])
def test_another_node_leads_while_the_leader_is_gone(cluster: CuteCluster, fault: str) -> None:
    log = cluster.client()
    log.produce("orders", "before")
    old = cluster.leader
    getattr(cluster, fault)([old] if fault == "partition" else old)
    assert cluster.leader != old
    log.produce("orders", "meanwhile")
    cluster.heal()
    until_blocking(lambda: values_at(cluster, old) == ["before", "meanwhile"])


def test_partitioned_node_can_neither_send_nor_receive(cluster: CuteCluster) -> None:
    leader = cluster.leader
    alone = next(node for node in cluster.nodes if node != leader)
    cluster.partition(alone)
    cluster.client().produce("orders", "behind its back")
    assert values_at(cluster, alone) == []
    with pytest.raises(HTTPError) as refused:
        ask(cluster, alone, "", b'{"records": [{"value": "lost"}]}')
    assert refused.value.code == 503
    cluster.heal()
    until_blocking(lambda: values_at(cluster, alone) == ["behind its back"])


def test_node_in_both_partitions_reaches_both(cluster: CuteCluster) -> None:
    leader = cluster.leader
    one, other = (node for node in cluster.nodes if node != leader)
    cluster.partition([one, leader], [leader, other])
    cluster.client().produce("orders", "to all")
    until_blocking(lambda: values_at(cluster, one) == values_at(cluster, other) == ["to all"])


@pytest.mark.parametrize(("fault", "least_s"), [("slow_disk", 0.05), ("slow_network", 0.2)])
def test_slow_nodes_delay_each_append(cluster: CuteCluster, fault: str, least_s: float) -> None:
    log = cluster.client()

    def append_s() -> float:
        began = time.monotonic()
        log.produce("orders", "timed")
        return time.monotonic() - began

    for node in cluster.nodes:
        getattr(cluster, fault)(node, 0.05)
    assert min(append_s() for _ in range(3)) >= least_s
    cluster.heal()
    until_blocking(lambda: append_s() < least_s)


@pytest.mark.parametrize("fault", ["slow_disk", "hang_disk", "slow_network"])
def test_heal_ends_delays_that_have_begun(cluster: CuteCluster, fault: str) -> None:
    log = cluster.client()
    log.produce("orders", "before")
    for node in cluster.nodes:
        getattr(cluster, fault)(node, *([] if fault == "hang_disk" else [3600]))
    with ThreadPoolExecutor() as threads:
        append = threads.submit(log.produce, "orders", "delayed")
        assert wait([append], 0.3).not_done
        assert values_at(cluster, "n1") in ([], ["before"])
        cluster.heal()
        assert append.result().first_offset == 1


@pytest.mark.parametrize("restart", ["restart", "wipe"])
def test_disk_still_hangs_after_a_restart(cluster: CuteCluster, restart: str) -> None:
    node = cluster.leader
    cluster.hang_disk(node)
    getattr(cluster, restart)(node)
    cluster.shift_clock(node, 1)  # returns although the node cannot finish starting
    cluster.client().produce("orders", "meanwhile")
    with pytest.raises(OSError, match=r"refused|503"):
        ask(cluster, node)
    cluster.heal()
    until_blocking(lambda: values_at(cluster, node) == ["meanwhile"])


@pytest.mark.parametrize("fault", [CuteCluster.slow_disk, CuteCluster.slow_network])
def test_invalid_delays_are_refused(shared: CuteCluster, fault: Any) -> None:
    for seconds in (-1, 3601, float("nan"), float("inf")):
        with pytest.raises(ValueError, match=f"expected 0 to 3600, got {seconds}"):
            fault(shared, "n1", seconds)
    with pytest.raises(TypeError, match="expected a number, got '1s'"):
        fault(shared, "n1", "1s")
    with pytest.raises(ValueError, match="unknown node 'n4'"):
        fault(shared, "n4", 1)


def test_a_clock_is_wrong_until_it_is_healed(cluster: CuteCluster) -> None:
    log = cluster.client()

    def is_ahead_by(seconds: int) -> bool:
        offset_ms = next(node for node in log.cluster().nodes if node.id == "n2").clock_offset_ms
        return offset_ms is not None and abs(offset_ms - 1000 * seconds) < 1000

    cluster.shift_clock("n2", 3600)
    until_blocking(lambda: is_ahead_by(3600))
    cluster.heal()
    until_blocking(lambda: is_ahead_by(0))


def test_an_empty_disk_is_filled_again(cluster: CuteCluster) -> None:
    cluster.client().produce("orders", "kept")
    cluster.wipe(cluster.leader)
    cluster.restart("n1")
    for node in cluster.nodes:
        assert values_at(cluster, node) == ["kept"]


def test_nodes_that_cannot_start_fail_fast(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cute_logger.testing.cluster.SETTLE_S", float("inf"))
    for node in ("n2", "n3"):
        (tmp_path / node / "data").mkdir(parents=True)
        (tmp_path / node / "data" / "format").write_text("cute-logger 999\n")
    with pytest.raises(TimeoutError, match=str(tmp_path)):
        CuteCluster(tmp_path)


def test_unknown_node_name_is_a_value_error(cluster: CuteCluster) -> None:
    with pytest.raises(ValueError, match="unknown node 'n4': expected one of n1, n2, n3"):
        cluster.partition("n4")


def test_list_of_nodes_is_told_to_name_one(cluster: CuteCluster) -> None:
    with pytest.raises(TypeError, match="make a call for each node"):
        cluster.kill(cluster.followers)


SCRIPT = """
import sys, time
from pathlib import Path
from cute_logger.testing import CuteCluster

cluster = CuteCluster(Path(sys.argv[1]))
cluster.pause("n1")
print(*cluster.urls, flush=True)
time.sleep(600)
"""


def test_nodes_end_with_the_process_that_started_them(tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-c", SCRIPT, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as tests:
        assert tests.stdout is not None
        ports = [int(url.rpartition(":")[2]) for url in tests.stdout.readline().split()]
        tests.kill()
    assert len(ports) == 3
    until_blocking(lambda: all(map(is_free, ports)))


def test_clear_forgets_the_keys_of_transactions(shared: CuteCluster) -> None:
    for _ in range(2):
        log = shared.client()
        log.create_stream("orders")
        assert not log.transact([TxAppend("orders", "a")], idempotency_key="k").duplicate
        shared.is_harmed = False  # the faults of earlier tests are healed
        assert shared.clear()


def test_clear_removes_a_lease_on_the_global_order(tmp_path: Path) -> None:
    with CuteCluster(tmp_path) as cluster:
        cluster.client().lease("billing", "@orders-*", ttl_ms=60_000)
        assert cluster.clear()
        assert cluster.client().groups() == []


@pytest.mark.parametrize("missed", ["creation", "deletion"])
def test_clear_empties_every_node_although_one_lags(shared: CuteCluster, missed: str) -> None:
    log, lagging = shared.client(), "n1" if missed == "creation" else "n3"
    log.transfer_leadership("n2")
    if missed == "deletion":
        log.create_stream("orders")
        ask(shared, lagging, "?consistency=linearizable")
    shared.partition(lagging)
    if missed == "creation":
        log.create_stream("orders")
    shared.is_harmed = False  # the partition stands for a slow disk
    healing = Timer(0.5, shared.heal)
    healing.start()
    try:
        assert shared.clear()
        for node in (lagging, "n2"):
            with pytest.raises(HTTPError, match="404"):
                ask(shared, node)
    finally:
        healing.join()


def test_clear_reports_removed_members(tmp_path: Path) -> None:
    with CuteCluster(tmp_path) as cluster:
        log = cluster.client()
        log.transfer_leadership("n3")
        log.remove_member("n1")
        assert not cluster.clear()
