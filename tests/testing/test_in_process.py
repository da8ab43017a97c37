"""Applications in pytest's own process reach the test cluster, and not the developer's."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from cute_logger.testing import CuteCluster
from cute_logger.testing.cluster import _write_certificates
from support.scenarios import DOCS, blocks

pytestmark = pytest.mark.slow

PAGE = (DOCS / "failover-tests.md").read_text()
REFERENCE = (DOCS / "reference" / "fixture.md").read_text()
FLASK = """
from flask import Flask, request
from cute_logger import Client
app = Flask(__name__)
log = Client(read_from="followers")
log.create_stream("orders")
clicks = log.producer("orders")
@app.post("/orders")
def place():
    clicks.send("click").result()
    return "", {"Location": f"/orders?index={log.produce('orders', 'a').index}"}
@app.get("/orders")
def show():
    return "", 200 if log.read("orders", after=int(request.args["index"])) else 404
"""
DJANGO = """
import django
from django.conf import settings
from django.http import HttpResponse
from django.urls import path
from cute_logger import Client
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test")
django.setup()
log = Client(read_from="followers")
def app(request):
    if request.method == "POST":
        index = log.produce("orders", "a").index
        return HttpResponse(headers={"Location": f"/orders?index={index}"})
    return HttpResponse(status=200 if log.read("orders", after=int(request.GET["index"])) else 404)
urlpatterns = [path("orders", app)]
"""
FASTAPI = """
from fastapi import FastAPI, Response
from cute_logger import AsyncClient
app = FastAPI()
log = AsyncClient(read_from="followers")
@app.post("/orders")
async def place():
    receipt = await log.produce("orders", "a")
    return Response(headers={"Location": f"/orders?index={receipt.index}"})
@app.get("/orders")
async def show(index: int):
    return Response(status_code=200 if await log.read("orders", after=index) else 404)
"""
APPLICATIONS = {
    "flask": (FLASK, "yield app.test_client()"),
    "django": (DJANGO, "import django.test; yield django.test.Client()"),
    "fastapi": (FASTAPI, None),  # its client needs the fixtures of the reference
}
STALE_READ = """
def test_read_without_the_index_is_stale(cute_cluster, web):
    assert cute_cluster.client().read("orders") == []
    cute_cluster.hold_back()
    assert web.post("/orders").status_code == 200
    cute_cluster.new_sessions()
    assert web.get("/orders?index=0").status_code == 404
"""
BEFORE_AND_AFTER = """
def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: item.name)
"""


def run_pytest(folder: Path, developers: CuteCluster, *options: str) -> str:
    command = [sys.executable, "-m", "pytest", "-p", "no:asyncio", "--basetemp=base", *options]
    env = os.environ | {"CUTE_SERVER": ",".join(developers.urls), "CUTE_TOKEN": "developer"}
    run = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
    return run.stdout + run.stderr


def test_clients_from_imports_outlive_a_failover(
    cute_cluster: CuteCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUTE_CA", str(tmp_path / "missing.pem"))
    (settings,) = blocks(PAGE, "ini")
    (example,) = [text for text in blocks(PAGE, "python") if text.startswith("# test_web.py")]
    (tmp_path / "pytest.ini").write_text(settings)
    (tmp_path / "conftest.py").write_text("import shop_flask" + BEFORE_AND_AFTER)
    for name, (source, fixture) in APPLICATIONS.items():
        (tmp_path / f"shop_{name}.py").write_text(source)
        if fixture is None:
            tests = blocks(REFERENCE, "python")[0] + "\n" + example[example.index("def test_") :]
        else:
            tests = example.replace("yield app.test_client()", fixture)
        tests = tests.replace("from mysite", f"from shop_{name}")
        (tmp_path / f"test_{name}.py").write_text(tests + STALE_READ)
    (tmp_path / "test_idle.py").write_text(
        "def test_idle_failover(cute_cluster): cute_cluster.kill_leader()"
    )
    output = run_pytest(tmp_path, cute_cluster)
    assert "1 failed, 6 passed" in output, output
    assert re.search(r"test_idle_failover _+\nThe fault of n\d proved nothing", output), output
    assert cute_cluster.client().streams() == []


WITHOUT_THE_OPTION = """
import os, pytest
from cute_logger import Client
DEVELOPERS = os.environ["CUTE_SERVER"]
early = Client()
def create(name, *urls):
    with Client(*urls) as log:
        log.create_stream(name)
@pytest.fixture
def chosen(monkeypatch):
    monkeypatch.setenv("CUTE_SERVER", DEVELOPERS.split(",")[0])
def test_default(cute_cluster):
    create("default")
    assert cute_cluster.client().read("default") == []
def test_explicit(cute_cluster):
    create("explicit", DEVELOPERS)
@pytest.mark.cute_unchecked
def test_intended(cute_cluster):
    create("intended", DEVELOPERS)
def test_caught(cute_cluster):
    with pytest.raises(RuntimeError):
        early.producer("caught", create=True).send("a").result()
def test_chosen(chosen, cute_cluster):
    create("chosen")
@pytest.fixture
def seeded():
    create("seeded")
def test_earlier_fixture(seeded, cute_cluster):
    pass
@pytest.fixture
def cleaned():
    yield
    create("cleaned", DEVELOPERS)
def test_later_teardown(cleaned, cute_cluster):
    pass
def test_patched(monkeypatch, cute_cluster):
    monkeypatch.setenv("CUTE_SERVER", DEVELOPERS)
    create("patched")
def test_early(cute_cluster):
    with early:
        early.create_stream("early")
@pytest.fixture(scope="module")
def application():
    with Client() as log:
        yield log
def test_wider_fixture(cute_cluster, application):
    application.streams()
def test_ca_of_another_cluster(cute_cluster):
    Client(DEVELOPERS, ca=os.environ["CUTE_CA"]).close()
def test_without_the_fixture():
    assert os.environ["CUTE_SERVER"] == DEVELOPERS
    create("without")
def test_inconclusive(cute_cluster):
    cute_cluster.kill("n1")
"""


def test_without_the_option_a_stray_client_is_refused(
    cute_cluster: CuteCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUTE_CA", str(_write_certificates(tmp_path / "tls", 0) / "ca.pem"))
    (tmp_path / "test_it.py").write_text(WITHOUT_THE_OPTION)
    output = run_pytest(tmp_path, cute_cluster, "-W", "error")
    assert "7 failed, 5 passed, 2 errors" in output, output
    for name in "explicit", "caught", "chosen", "patched", "early", "wider_fixture":
        report = re.split(r"\n___+ ", output.partition(f"_ test_{name} _")[2])[0]
        assert "and not the test's cluster" in report, output
    assert re.search(r"test_inconclusive _+\nThe fault of n1 proved nothing", output), output
    assert {stream.name for stream in cute_cluster.client().streams()} == {"intended", "without"}


WITH_SETTINGS = """
from cute_logger import Client
def test_failover(cute_cluster):
    cute_cluster.kill(cute_cluster.followers[0])
    with Client() as log:
        log.create_stream("chosen")
    assert cute_cluster.client().streams() == []
"""


@pytest.mark.beyond_sample
@pytest.mark.parametrize("workers", [0, 1])
def test_server_from_settings_is_refused(
    cute_cluster: CuteCluster, tmp_path: Path, workers: int
) -> None:
    settings = f"import os; os.environ['CUTE_SERVER'] = {cute_cluster.urls[0]!r}"
    (tmp_path / "conftest.py").write_text(settings)
    (tmp_path / "test_it.py").write_text(WITH_SETTINGS)
    output = run_pytest(tmp_path, cute_cluster, "-W", "error", f"-n{workers}")
    assert "1 failed" in output, output
    assert "and not the test's cluster" in output
    assert cute_cluster.client().streams() == []
