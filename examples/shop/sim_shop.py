"""The shop's programs in the simulator: `cute sim --app sim_shop.py --faults recommended`."""

import json
import os
import random
import sqlite3
import time
from collections import Counter
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException

from cute_logger import Client
from cute_logger.testing.sim import Sim

CUSTOMERS = ["ann", "bob"]
ORDERS_EACH = 8


def request(method: str, order_id: str, body: str = "", cookie: str = "") -> tuple[int, str]:
    """Ask any web worker; return the status and the cookie. Like a proxy, report silence as 504."""
    web = HTTPConnection(random.choice(["web-1", "web-2"]), 8000, timeout=5)
    headers = {"Content-Type": "application/json", "Cookie": cookie}
    with closing(web), suppress(OSError, HTTPException):
        web.request(method, f"/orders/{order_id}", body, headers)
        response = web.getresponse()
        return response.status, response.getheader("Set-Cookie", "").partition(";")[0]
    return 504, ""


def buy(customer: str, is_placed: dict[str, bool]) -> None:
    """Place orders, and record what the shop has reported about each."""
    for number in range(ORDERS_EACH):
        time.sleep(1)
        order_id = f"{customer}-{number}"
        body = json.dumps({"customer": customer, "cents": 100 + number})
        status, cookie = request("PUT", order_id, body)
        if status == 503:
            is_placed[order_id] = False
            continue
        while status != 201:
            time.sleep(0.5)
            status, cookie = request("PUT", order_id, body)
        is_placed[order_id] = True
        status, _ = request("GET", order_id, cookie=cookie)
        assert status != 404, f"{order_id} was confirmed, but is not found"


def order_ids(log: Client) -> list[str]:
    return [(order.key or b"").decode() for order in log.read("orders")]


def each_order_has_a_mail(log: Client) -> None:
    with open("mails.jsonl") as mails:
        missing = set(order_ids(log)) - {json.loads(mail)["id"] for mail in mails}
    assert not missing, f"no mail for {sorted(missing)}"


def totals_are_exact(log: Client) -> None:
    expected: Counter[str] = Counter()
    for record in log.read("orders"):
        order = record.json()
        expected[order["customer"]] += order["cents"]
    with closing(sqlite3.connect("shop.db")) as db:
        totals = dict(db.execute("SELECT customer, cents FROM totals"))
    assert totals == expected, f"expected the totals {dict(expected)}, got {totals}"


def simulate(sim: Sim) -> None:
    is_placed: dict[str, bool] = {}

    def responses_were_true(log: Client) -> None:
        assert len(is_placed) == len(CUSTOMERS) * ORDERS_EACH, "a customer is still waiting"
        stored = Counter(order_ids(log))
        for order_id, placed in is_placed.items():
            response = "confirmed" if placed else "refused"
            count = stored[order_id]
            assert count == int(placed), f"{order_id} was {response}, and has {count} record(s)"

    os.environ.update(SHOP_TIMEOUT="2", SHOP_TTL="5")  # shorter faults make a seed cheaper
    sim.program("web", "-m", "uvicorn", "web:app", copies=2)
    sim.program("projection", "projection.py", copies=2)
    sim.program("mailer", "mailer.py")
    for customer in CUSTOMERS:
        sim.run(customer, buy, customer, is_placed, crashes=False)
    sim.eventually(responses_were_true)
    sim.eventually(each_order_has_a_mail)
    sim.eventually(totals_are_exact)
