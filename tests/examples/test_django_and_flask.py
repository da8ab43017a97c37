"""The application of the guide "Django and Flask" runs as printed, under gunicorn and faults."""

from __future__ import annotations

import http.client
import itertools
import json
import os
import re
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from uuid import UUID

import pytest

from cute_logger import Client
from cute_logger.testing import CuteCluster
from cute_logger.testing.cluster import ProcessCluster
from support.extent import extent, sampled
from support.waiting import until_blocking

PAGE = Path(__file__).parents[2] / "docs" / "recipes.md"
FILES = {
    name: text
    for text, name in re.findall(r"^```python\n(# (\S+)\n.*?)^```$", PAGE.read_text(), re.M | re.S)
}
PROJECT = {
    "shop/__init__.py": "",
    "shop/settings.py": """
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF, INSTALLED_APPS = "test", ["*"], "shop.urls", ["shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
OPTIONS = {"timeout": 60, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA synchronous=0"}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "OPTIONS": OPTIONS}}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "cute": {"class": "cute_logger.LogHandler", "stream": "logs"},
        "stderr": {"class": "logging.StreamHandler"},
    },
    "loggers": {"shop": {"handlers": ["cute"], "level": "INFO"}},
    "root": {"handlers": ["stderr"]},
}
""",
    "shop/urls.py": """
from django.urls import path
from shop import views
urlpatterns = [path("orders", views.place_order), path("orders/<order_id>", views.show_order)]
""",
    # Both applications in one server. A client and the log handler work before --preload forks.
    "shop/wsgi.py": """
import logging, os, threading
from django.core.wsgi import get_wsgi_application
from werkzeug.middleware.dispatcher import DispatcherMiddleware
import downloads
from shop.cute import create_streams, log
both = DispatcherMiddleware(get_wsgi_application(), {"/downloads": downloads.app})
create_streams(log)
logging.getLogger("shop").info("%d", os.getpid())
# SQLite's wait for its write lock blocks all greenlets, also the one that holds the lock.
one_writer = threading.Lock()
def application(environ, start_response):
    logging.getLogger("shop").info("%d", os.getpid())
    if environ["PATH_INFO"] == "/orders":
        with one_writer:
            return both(environ, start_response)
    return both(environ, start_response)
""",
}
"""The files that the guide assumes its reader already has."""
SERVERS = [kind + flag for kind in ("sync", "gthread", "gevent") for flag in ("", " --preload")]
DEADLINE_S = 120


class Shop:
    """The guide's project in a folder, and its processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.variables = {"DJANGO_SETTINGS_MODULE": "shop.settings", "PYTHONPATH": str(folder)}
        self.processes: list[subprocess.Popen[bytes]] = []
        for name, text in (FILES | PROJECT).items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            # The job of a killed worker need not wait for 30 s.
            (folder / name).write_text(text.replace("attempts=5,", "attempts=5, ttl=5,"))

    def start(self, *arguments: str, pass_fds: tuple[int, ...] = ()) -> subprocess.Popen[bytes]:
        with (self.folder / "output").open("ab") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                env=os.environ | self.variables,
                stdout=output,
                stderr=output,
                pass_fds=pass_fds,
                start_new_session=True,
            )
        self.processes.append(process)
        return process

    def manage(self, *arguments: str) -> subprocess.Popen[bytes]:
        return self.start("-m", "django", *arguments)

    def query(self, sql: str) -> list[str]:
        with closing(sqlite3.connect(self.folder / "db", timeout=DEADLINE_S)) as db:
            return [value for (value,) in db.execute(sql)]

    @property
    def output(self) -> str:
        return (self.folder / "output").read_text()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path)
    yield shop
    for process in shop.processes:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    print(shop.output)  # noqa: T201  # pytest shows it after a failure


class Visitors:
    """Threads that order, view and download, and remember which requests succeeded."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.succeeded: list[tuple[str, str]] = []
        """Pairs of the action and its order or file."""
        self.is_over = threading.Event()
        self._numbers = itertools.count()

    def request(self, method: str, path: str, body: str | None = None) -> bytes | None:
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        with (
            closing(http.client.HTTPConnection("127.0.0.1", self.port, DEADLINE_S)) as connection,
            suppress(ConnectionError, http.client.HTTPException),  # its worker was killed
        ):
            connection.request(method, path, body, form)
            response = connection.getresponse()
            assert response.status in (200, 201, 503), response.status
            return (response.read() or None) if response.status != 503 else None
        return None

    def visit(self) -> None:
        while not self.is_over.wait(0.1):
            if created := self.request("POST", "/orders", "email=ann@example.org"):
                order = json.loads(created)["order"]
                self.succeeded.append(("order", order))
                if self.request("GET", f"/orders/{order}"):
                    self.succeeded.append(("view", order))
            name = str(next(self._numbers))
            if self.request("GET", f"/downloads/{name}"):
                self.succeeded.append(("download", name))


def values(log: Client, stream: str) -> list[dict[str, str]]:
    return [record.json() for record in log.read_iter(stream, consistency="linearizable")]


RELAY_DIES = """
import django; django.setup()
from unittest import mock
from django.core.management import call_command
from shop.cute import log
from shop.management.commands.relay import send_batch
from shop.models import Outbox
call_command("migrate", "--run-syncdb")
log.create_stream("mails")
def add(numbers):
    Outbox.objects.bulk_create(Outbox(stream="mails", body={"n": n}) for n in numbers)
add(range(3))
with mock.patch("django.db.models.QuerySet.delete"):  # it dies after the append
    send_batch(log)
add(range(3, 604))
assert sum(iter(lambda: send_batch(log), False)) == 3
Outbox.objects.create(id=1, stream="mails", body={"n": 604})  # as in a recreated database
send_batch(log)
"""


def test_relay_repeats_an_unfinished_batch_without_duplicates(
    cute_cluster: CuteCluster, shop: Shop
) -> None:
    shop.variables["CUTE_SERVER"] = ",".join(cute_cluster.urls)
    assert shop.start("-c", RELAY_DIES).wait(DEADLINE_S) == 0
    assert values(cute_cluster.client(), "mails") == [{"n": n} for n in range(605)]


DATABASE_IS_RESTORED = """
import pytest
from cute_logger import IdempotencyConflict
add([605, 606])
backup = list(Outbox.objects.all())
send_batch(log)
Outbox.objects.bulk_create(Outbox(id=row.id, stream="mails", body=row.body) for row in backup)
Outbox.objects.bulk_update(backup, ["created"])
add([607])
with pytest.raises(IdempotencyConflict):
    send_batch(log)
Outbox.objects.filter(id__in=[row.id for row in backup]).delete()
Outbox.objects.update(batch=None)

def overtaken_by_another_relay(*args):
    patch.stop()
    send_batch(log)
    add([608])
    return transaction.atomic(*args)

from django.db import transaction
patch = mock.patch("django.db.transaction.atomic", overtaken_by_another_relay)
patch.start()
while send_batch(log):
    pass
"""


def test_relay_sends_no_duplicates_after_a_restore_or_beside_another_relay(
    cute_cluster: CuteCluster, shop: Shop
) -> None:
    shop.variables["CUTE_SERVER"] = ",".join(cute_cluster.urls)
    assert shop.start("-c", RELAY_DIES + DATABASE_IS_RESTORED).wait(DEADLINE_S) == 0
    assert values(cute_cluster.client(), "mails") == [{"n": n} for n in range(609)]


ONE_ORDER = """
import django; django.setup()
import downloads
from django.core.management import call_command
from django.test import Client
from shop.cute import create_streams, log
from shop.management.commands.mailer import run_jobs
from shop.management.commands.relay import send_batch
call_command("migrate", "--run-syncdb")
create_streams(log)
order = Client().post("/orders", {"email": "ann@example.org"}).json()["order"]
while send_batch(log):
    pass
run_jobs(log, until_empty=True)
Client().get(f"/orders/{order}")
downloads.app.test_client().get("/file")
"""


async def test_shop_runs_with_its_least_token_and_again_after_a_trim(shop: Shop) -> None:
    root, streams = "the-root-token", ["audit", "mails", "mails.dead", "reminders"]
    async with ProcessCluster.running(shop.folder / "node", count=1, root_token=root) as node:
        with Client(node.urls, token=root) as log:
            log.create_stream("audit", {"immutable": True})
            token = log.create_token("shop", "write", streams=streams, groups=["mailers"])
            shop.variables |= {"CUTE_SERVER": node.urls[0], "CUTE_TOKEN": token}
            for start in 1, 2:
                assert shop.start("-c", ONE_ORDER).wait(DEADLINE_S) == 0
                actions = [each["action"] for each in values(log, "audit")]
                assert actions == ["order", "view", "download"] * start
                assert len(values(log, "reminders")) == start
                log.trim("mails", start)


def test_mailer_ends_although_a_thread_pool_hangs(shop: Shop, cute_cluster: CuteCluster) -> None:
    mailer = shop.folder / "shop/management/commands/mailer.py"
    hang = "concurrent.futures.ThreadPoolExecutor().submit(time.sleep, 3600).result()"
    text = mailer.read_text().replace("time_limit=60", "time_limit=0.2")
    text = text.replace('confirm(log, Order.objects.get(id=job.json()["order"]))', hang)
    mailer.write_text(f"import concurrent.futures, time\n{text}")
    log = cute_cluster.client()
    log.create_stream("mails.dead")
    log.produce("mails", "stuck", create=True)
    shop.variables["CUTE_SERVER"] = cute_cluster.urls[0]
    assert shop.manage("mailer").wait(DEADLINE_S) == 1
    assert "exceeded its time limit" in shop.output


@pytest.mark.parametrize("server", sampled(SERVERS, ["gevent --preload"]))
def test_every_audit_record_is_stored_once_and_every_job_is_done(
    cute_cluster: CuteCluster, shop: Shop, server: str
) -> None:
    log = cute_cluster.client()
    log.create_stream("logs")
    shop.variables["CUTE_SERVER"] = ",".join(cute_cluster.urls)
    if server != "gevent --preload":
        (shop.folder / "gunicorn.conf.py").unlink()
    (create_streams,) = re.findall(r'^    python -c "(.*)"$', PAGE.read_text(), re.M)
    for step in shop.manage("migrate", "--run-syncdb"), shop.start("-c", create_streams):
        assert step.wait(DEADLINE_S) == 0
    with socket.create_server(("127.0.0.1", 0)) as listener:
        visitors = Visitors(listener.getsockname()[1])
        options = f"--bind fd://{listener.fileno()} --workers 2 --timeout 120 -k {server}".split()
        options += ["--threads", "4"] if "gthread" in server else []
        gunicorn = shop.start(
            "-m", "gunicorn", "shop.wsgi", *options, pass_fds=(listener.fileno(),)
        )
    relay, mailer = shop.manage("relay"), shop.manage("mailer")

    killed = [gunicorn.pid]

    def last_worker() -> int:
        """Return the surviving web process that most recently logged through its `LogHandler`."""
        pids = (int(record.value) for record in log.read("logs", order="desc"))
        return next((pid for pid in pids if pid not in killed), gunicorn.pid)

    def make_progress() -> None:
        """Wait until more requests have succeeded, and more jobs are done."""
        requests, jobs = len(visitors.succeeded), len(log.read("reminders"))
        until_blocking(
            lambda: any(each.done() for each in visits) or len(visitors.succeeded) > requests + 9
        )
        until_blocking(
            lambda: any(each.done() for each in visits) or len(log.read("reminders")) > jobs
        )

    with ThreadPoolExecutor() as threads:
        visits = [threads.submit(visitors.visit) for _ in range(3)]
        try:
            for _ in range(extent(1, 3)):
                make_progress()
                until_blocking(lambda: last_worker() not in killed)
                killed.append(last_worker())
                leader = cute_cluster.kill_leader()
                # The relay now dies with a batch whose outcome it does not know.
                until_blocking(
                    lambda: shop.query("SELECT batch FROM shop_outbox WHERE batch NOT NULL")
                )
                os.kill(killed[-1], signal.SIGKILL)
                relay.kill()
                mailer.kill()
                relay, mailer = shop.manage("relay"), shop.manage("mailer")
                make_progress()
                cute_cluster.restart(leader)
        finally:
            visitors.is_over.set()
        for each in visits:
            each.result()

    gunicorn.terminate()
    assert gunicorn.wait(DEADLINE_S) == 0
    until_blocking(lambda: not shop.query("SELECT id FROM shop_outbox"))
    log.wait_for_jobs("mails", "mailers", timeout=DEADLINE_S)
    mailer.terminate()
    assert mailer.wait(DEADLINE_S) == 0

    orders = sorted(str(UUID(each)) for each in shop.query("SELECT id FROM shop_order"))
    audit = Counter(tuple(each.values()) for each in values(log, "audit"))
    assert set(audit.values()) == {1}
    assert set(visitors.succeeded) <= set(audit)
    assert {action for action, _ in visitors.succeeded} == {"order", "view", "download"}
    assert sorted(order for action, order in audit if action == "order") == orders
    for stream in "mails", "reminders":
        assert sorted(each["order"] for each in values(log, stream)) == orders
    assert shop.query("SELECT id FROM shop_order WHERE NOT confirmed") == []
    assert values(log, "mails.dead") == []
    assert "Traceback" not in shop.output


def test_the_guides_own_test_passes(shop: Shop) -> None:
    assert shop.manage("test", "shop").wait(DEADLINE_S) == 0
    assert "Ran 1 test" in shop.output
