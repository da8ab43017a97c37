"""Each simulated process has its own Django and installed application; a shared client is named."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.testing.sim.app_seeds import run_seeds
from cute_logger.testing.sim.plan import Outcome, Plan
from cute_logger.testing.sim.progress import report_progress
from support.scenarios import assert_pass, play_cases, said

INSTALLED = {
    "store.py": """
import os
from cute_logger import Client
log = Client()
def visit(verb):
    if verb == "crash":
        os._exit(1)
    is_new = log.session_token == 0
    log.produce("visits", "a", create=True)
    return "new" if is_new else "old"
""",
    "billing.py": """
import cute_logger
BANK = "real"
def charge(): return "real"
class Mailer:
    def send(self): return "real"
""",
    "bill.py": """
from billing import BANK, Mailer, charge
print(BANK, charge(), Mailer().send())
""",
    "django_site.py": """
from django.conf import settings
from django.core.management import execute_from_command_line
settings.configure(ROOT_URLCONF="django_urls", ALLOWED_HOSTS=["*"], SECRET_KEY="test")
execute_from_command_line(["site", "runserver", "0.0.0.0:80", "--noreload"])
""",
    "django_urls.py": """
from django.http import HttpResponse
from django.urls import path
from store import visit
urlpatterns = [path("<verb>", lambda request, verb: HttpResponse(visit(verb)))]
""",
    "flask_site.py": """
from flask import Flask
from store import visit
app = Flask("site")
app.get("/<verb>")(visit)
app.run("0.0.0.0", 80)
""",
}
SCENARIO = """
import time
from contextlib import suppress
from http.client import HTTPConnection
from cute_logger import Client
shared = []
def share():
    shared.append(Client())
    shared[0].produce("visits", "a", create=True)
    time.sleep(100)
def get(host, path="/visit"):
    connection = HTTPConnection(host, timeout=10)
    connection.request("GET", path)
    return connection.getresponse().read().decode()
def browse(seen):
    time.sleep(1)
    seen += [get("web-1"), get("web-2"), get("web-1")]
    with suppress(OSError):
        get("web-1", "/crash")
    time.sleep(2)
    seen += [get("web-2"), get("web-1")]
def use_uvloop():
    import asyncio, uvloop
    uvloop.install()
    print(uvloop.run(asyncio.sleep(0.1, "slept")))
def simulate(sim):
    if sim.seed < 2:
        seen = []
        sim.program("web", "-m", ["django_site", "flask_site"][sim.seed], copies=2)
        sim.run("customer", browse, seen)
        sim.eventually(lambda: seen == ["new", "new", "old", "old", "new"])
    else:
        sim.run("app", share, copies=2)
        import billing
        from unittest import mock
        billing.BANK = "constant"
        billing.Mailer.send = lambda mailer: "method"
        mock.patch("billing.charge", return_value="mock").start()
        sim.program("bill", "-m", "bill")
        sim.run("fast", use_uvloop)
        sim.eventually(lambda log: log.read("visits", key="missing"))
"""
Outcomes = dict[str, Outcome]


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Outcomes]:
    packages = tmp_path_factory.mktemp("site-packages")
    for name, source in INSTALLED.items():
        (packages / name).write_text(source)
    scenario = tmp_path_factory.mktemp("scenario") / "sites.py"
    scenario.write_text(SCENARIO)
    with pytest.MonkeyPatch.context() as patches:
        patches.setenv("PYTHONPATH", str(packages))
        yield play_cases(scenario, ["django", "flask", "others"])


@pytest.mark.parametrize("framework", ["django", "flask"])
def test_each_process_has_its_own_client(outcomes: Outcomes, framework: str) -> None:
    assert_pass([outcomes[framework]])
    assert outcomes[framework].warnings == []


def test_shared_client_and_empty_result_are_named(outcomes: Outcomes) -> None:
    assert_pass([outcomes["others"]])
    shared, empty = outcomes["others"].warnings
    assert "uses the Client of app-" in shared
    assert "created at sites.py:8" in shared
    assert "returned [], which passes" in empty


def test_patches_of_the_scenario_reach_an_installed_application(outcomes: Outcomes) -> None:
    assert said(outcomes["others"], "bill") == ["starts", "constant mock method", "ends"]


def test_uvloop_is_asyncios_loop(outcomes: Outcomes) -> None:
    assert said(outcomes["others"], "fast") == ["starts", "slept", "ends"]


@pytest.mark.beyond_sample
def test_faults_that_reach_no_program_are_reported(tmp_path: Path) -> None:
    (tmp_path / "idle.py").write_text(
        "from cute_logger import Client\n"
        "def simulate(sim):\n"
        "    sim.run('app', lambda: Client().produce('a', 'b', create=True))\n"
        "    sim.eventually(lambda: True)\n"
    )
    plan = Plan(str(tmp_path / "idle.py"), ["freeze-consumer"], 1.0)
    with report_progress(2) as progress:
        tally, outcome = run_seeds(plan, range(2), 1, progress, keeps_going=False)
    assert_pass([outcome])
    assert "spread the work" in tally.warnings[0]
