"""The guide's programs fail as documented and pass once fixed; the recipes run as printed."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest

from cute_logger.testing.sim.plan import Verdict
from support.command import cute_here
from support.extent import extent, sampled
from support.scenarios import DOCS, EXAMPLES, assert_pass, blocks, play, said, write_examples


@pytest.mark.parametrize("name", sampled(EXAMPLES, ["sim_shop.py"]))
@pytest.mark.timeout(3600)
def test_example_fails_within_30_seeds_and_passes_once_fixed(tmp_path: Path, name: str) -> None:
    if name == "sim_workers.py":
        pytest.importorskip("httpx")
    write_examples(tmp_path, cured=False)
    found = play(tmp_path / name, range(30))[-1]
    assert found.verdict is Verdict.FAIL, found.reason
    assert EXAMPLES[name] in found.reason
    write_examples(tmp_path, cured=True)
    assert_pass(play(tmp_path / name, extent([found.seed], range(300))))


async def test_a_failure_ends_with_the_command_that_plays_it_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_examples(tmp_path, cured=False)
    monkeypatch.chdir(tmp_path)
    found = await cute_here(
        "sim", "--app", "sim_shop.py", "--faults", "kill-program", "--jobs", "1"
    )
    *history, _, _, reason, command = found.stdout.decode().splitlines()
    assert found.code == 1
    assert re.fullmatch(
        r"FAIL in seed \d+: nobody_pays_twice at .*: charged twice: order-\d+", reason
    )
    assert any(
        re.search(r"kill-program: billing-. is killed at sim_shop.py:\d+", x) for x in history
    )

    again = await cute_here(*shlex.split(command)[1:], "--json")
    assert again.code == 1
    assert json.loads(again.stdout)["history"][-len(history) :] == history


async def test_nondeterministic_seed_does_not_pass(tmp_path: Path) -> None:
    scenario = tmp_path / "sim_counter.py"
    scenario.write_text(f"""
from cute_logger import Client

def count(urls):
    with open({str(tmp_path / "plays")!r}, "a") as plays, Client(urls) as log:
        log.create_stream("plays")
        log.produce("plays", f"play {{plays.write('.') + plays.tell()}}")

def simulate(sim):
    sim.run("counter", count, sim.urls)
    sim.eventually(lambda: True)
""")
    options = ("--seeds", "2", "--jobs", "1", "--faults", "none", "--for", "1s")
    done = await cute_here("sim", "--app", str(scenario), *options)
    assert done.code == 2
    assert "two runs of this seed differ" in done.stdout.decode()
    assert "produce('plays', 'play " in done.stdout.decode().splitlines()[-2]


RECIPES = """
import http.client, sqlite3, time
from cute_logger import Client

def order(urls):
    with Client(urls) as log:
        log.produce("orders", "two apples", key="alice", idempotency_key="first", create=True)

def browse(host, port, seen):
    time.sleep(2)
    browser = http.client.HTTPConnection(host, port)
    browser.request("GET", "/orders")
    for line in browser.getresponse():
        if line.startswith(b"data: two apples"):
            seen.add(host)
            return
    raise ConnectionError("the answer has ended")

def simulate(sim):
    seen = set()
    sim.run("shop", order, sim.urls)
    sim.program("customers", "from_a_stream_into_sqlite_0.py")
    app = "live_updates_for_browsers_with_fastapi_0:app"
    sim.program("fastapi", "-m", "uvicorn", app, "--host", "0.0.0.0")
    sim.program("aiohttp", "live_updates_for_browsers_with_aiohttp_0.py")
    sim.program("names", "unique_user_names_0.py")
    sim.program("audit", "an_audit_trail_0.py")
    sim.program("traces", "continue_a_trace_in_the_consumer_0.py")
    sim.run("browser1", browse, "fastapi", 8000, seen)
    sim.run("browser2", browse, "aiohttp", 8080, seen)
    sim.eventually(lambda: len(seen) == 2)

    def each_order_is_counted(log):
        query = "SELECT sum(orders) FROM customers"
        counted = sqlite3.connect("customers.db").execute(query).fetchone()[0]
        orders = log.read("orders")
        assert counted == len(orders)
        assert [order.key for order in orders].count(b"alice") == 1

    sim.eventually(each_order_is_counted)
"""


@pytest.mark.beyond_sample
def test_the_recipes_run_unchanged(tmp_path: Path) -> None:
    for section in (DOCS / "recipes.md").read_text().split("\n## "):
        title = re.sub(r"\W+", "_", section.partition("\n")[0].lower())
        for number, recipe in enumerate(blocks(section, "python")):
            (tmp_path / f"{title}_{number}.py").write_text(recipe)
    (tmp_path / "sim_recipes.py").write_text(RECIPES)
    outcomes = play(tmp_path / "sim_recipes.py", range(3))
    assert_pass(outcomes)
    assert any(line.startswith("4711 ") for line in said(outcomes[0], "names"))
    assert any("refund" in line for line in said(outcomes[0], "audit"))
    assert any(line.startswith("a mail about") for line in said(outcomes[0], "traces"))


SCHEDULE = """
def each_night_is_scheduled_once(log):
    days = [job.value for job in log.read("nightly", consistency="linearizable")]
    assert days == [b"2027-01-13", b"2027-01-14", b"2027-01-15"], days

def simulate(sim):
    sim.program("reporter", "nightly.py", copies=2)
    sim.eventually(each_night_is_scheduled_once)
"""


@pytest.mark.beyond_sample
def test_nightly_job_is_scheduled_once_by_two_copies(tmp_path: Path) -> None:
    recipes = blocks((DOCS / "recipes.md").read_text(), "python")
    (nightly,) = (recipe for recipe in recipes if '"reporters"' in recipe)
    (tmp_path / "nightly.py").write_text(nightly)
    (tmp_path / "sim_nightly.py").write_text(SCHEDULE)
    faults = ["kill-at-commit", "freeze-consumer", "lose-response"]
    outcomes = play(tmp_path / "sim_nightly.py", range(4), faults, 3)
    assert_pass(outcomes)
    assert any(outcome.faults for outcome in outcomes)
