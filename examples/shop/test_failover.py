"""The shop's failover tests. Each injects one fault, and fails for one typical bug."""

import json
import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from cute_logger import Client
from cute_logger.testing import CuteCluster

SHOP = Path(__file__).parent
ORDER = {"customer": "ann", "cents": 100}


@pytest.fixture(autouse=True)
def log(cute_cluster: CuteCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Client:
    """Prepare an empty shop with short timeouts, and return a client of its cluster."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOP_TIMEOUT", "2")
    monkeypatch.setenv("SHOP_TTL", "2")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    Path("mails.jsonl").touch()
    client = cute_cluster.client(read_from="leader")
    client.create_stream("orders")
    return client


def start_web(cluster: CuteCluster, **env: str) -> str:
    """Start one web worker, and return the URL of an order there."""
    command = [sys.executable, "-m", "uvicorn", "web:app", f"--app-dir={SHOP}", "--port=0"]
    web = cluster.run(*command, env=env)
    (address,) = cluster.wait_until(lambda: re.findall(r"running on (\S+) ", web.output))
    return f"{address}/orders/a"


def place(url: str) -> httpx.Response:
    return httpx.put(url, json=ORDER, timeout=60)


def stored_orders(log: Client) -> int:
    return len(log.read("orders"))


def test_repeated_order_is_stored_once(cute_cluster: CuteCluster, log: Client) -> None:
    url = start_web(cute_cluster)
    cute_cluster.lose_responses("orders")
    place(url)
    cute_cluster.heal()
    cute_cluster.wait_until(lambda: place(url).is_success)
    assert stored_orders(log) == 1, "the order was doubled"


def test_stored_order_is_not_reported_as_failed(cute_cluster: CuteCluster, log: Client) -> None:
    url = start_web(cute_cluster)
    cute_cluster.lose_responses("orders")
    response = place(url)
    cute_cluster.wait_until(lambda: stored_orders(log))
    assert response.status_code == 504, "a stored order was reported as failed"


def test_lost_order_is_not_confirmed(cute_cluster: CuteCluster, log: Client) -> None:
    url = start_web(cute_cluster)
    cute_cluster.lose_appends("orders")
    response = place(url)
    assert stored_orders(log) == 0
    assert not response.is_success, "a lost order was confirmed"


def test_customer_sees_own_order_at_another_web_worker(cute_cluster: CuteCluster) -> None:
    first = start_web(cute_cluster, SHOP_TIMEOUT="30")
    second = start_web(cute_cluster, SHOP_TIMEOUT="30")
    cute_cluster.hold_back()
    cookies = place(first).raise_for_status().cookies
    response = httpx.get(second, cookies=cookies, timeout=60)
    assert response.status_code != 404, "the customer's own order is missing"
    assert response.json() == ORDER


def test_crash_of_the_mailer_loses_no_mail(cute_cluster: CuteCluster, log: Client) -> None:
    for order_id in "abc":
        log.produce("orders", json=ORDER, key=order_id)
    cute_cluster.run(SHOP / "mailer.py", kill_at="commit", group="mails").wait_for_fault()
    cute_cluster.run(SHOP / "mailer.py")
    log.wait_for_jobs("orders", group="mails", timeout=60)
    mails = Path("mails.jsonl").read_text().splitlines()
    assert {json.loads(mail)["id"] for mail in mails} == {"a", "b", "c"}, "a mail was lost"


def test_replaced_projection_counts_nothing_twice(cute_cluster: CuteCluster, log: Client) -> None:
    for order_id in "ab":
        log.produce("orders", json=ORDER, key=order_id)
    first = cute_cluster.run(SHOP / "projection.py", pause_at="record", skip=1)
    first.wait_for_fault()
    standby = cute_cluster.run(SHOP / "projection.py")
    cute_cluster.wait_until(lambda: log.committed_offset("totals", "orders") == 2)
    standby.kill()
    first.resume()
    log.produce("orders", json=ORDER, key="c")  # once this is done, `first` has surely acted
    cute_cluster.wait_until(lambda: log.committed_offset("totals", "orders") == 3)
    with closing(sqlite3.connect("shop.db")) as db:
        assert db.execute("SELECT cents FROM totals").fetchone() == (300,), "an order counted twice"
