"""The manual's programs that promise "once" end exact, or stop with the cause.

Each runs with two copies, a kill, a freeze, an earlier state of its database and a recreated
stream. The outbox relay is in `test_django_and_flask.py`.
"""

from __future__ import annotations

import os
import re
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from cute_logger import Record
from cute_logger.testing import CuteCluster
from cute_logger.testing.cluster import CUTE
from support.extent import sampled
from support.postgres import postgres, programs
from support.programs import MISSING
from support.scenarios import DOCS, blocks
from support.waiting import until_blocking

POSTGRESQL = "postgresql"
CAUSES = "earlier state|another copy|replaced|UnknownStream|LeaseLost|Fenced|IntegrityError|deleted"
CAUSES += "|does not exist|database is locked|IdleInTransaction"


def program(page: str, marker: str, old: str = "", new: str = "") -> str:
    """Return the page's program that contains `marker`, with one replacement."""
    (text,) = (each for each in blocks((DOCS / page).read_text(), "python") if marker in each)
    assert old in text
    return text.replace(old, new, 1)


@dataclass(frozen=True)
class Recipe:
    text: str
    result: str
    """The query that counts the results; without a database, the stream that has them."""
    database: str | None = None
    stream: str = "orders"


_SUM = "SELECT sum(orders) FROM customers"
_CATCH_UP = "runner.wait(runner.app.recorder.max_notification_id(), timeout=60)"
_FOREVER = _CATCH_UP, "runner.run_forever()"
RECIPES = {
    "sqlite": Recipe(program("recipes.md", "customers.db"), _SUM, "customers.db"),
    "postgresql": Recipe(program("recipes.md", "psycopg"), _SUM, POSTGRESQL),
    "cursor": Recipe(
        program("global-order.md", "orders.db", "read_log_pages", "tail_log_pages"),
        "SELECT count(*) FROM orders",
        "orders.db",
        "orders-eu",
    ),
    "count": Recipe(
        program("simulation.md", "# count.py", "        db.commit()\n", ""),
        "SELECT sum(orders) FROM totals",
        "shop.db",
    ),
    "seats": Recipe(
        program("event-sourcing.md", "# seats.py", *_FOREVER),
        "SELECT sum(100 - free) FROM courses",
        "seats.db",
        "school-events",
    ),
    "billing": Recipe(
        program("event-sourcing.md", "# billing.py", *_FOREVER) + "catch_up()",
        "billing-events",
        stream="school-events",
    ),
    "consumer": Recipe(program("consumers.md", 'consume("orders", group="billing")'), "invoices"),
    "pattern": Recipe(program("global-order.md", "consume_log"), "invoices", stream="orders-eu"),
    "worker": Recipe(
        program("workers.md", '"painters"', '"painters"', '"painters", ttl=5'),
        "pictures",
        stream="jobs",
    ),
    "aiokafka": Recipe(program("kafka.md", "class Handover"), "copies"),
}
ENROL = """
from school import School
with School() as school:
    school.open_course("{course}", 100)
    for student in range({count}):
        school.enrol(str(student), "{course}")
"""


class Deployment:
    """A recipe's processes, its input and its results."""

    def __init__(self, recipe: Recipe, cluster: CuteCluster, stack: ExitStack) -> None:
        self.recipe = recipe
        self.log = cluster.client()
        self.appended = 0
        self._text = recipe.text.replace("localhost:8101", cluster.urls[0].removeprefix("http://"))
        self._stack = stack
        self._errors: dict[int, Path] = {}
        self.log.create_stream(recipe.stream)
        if recipe.database is None:
            self.log.create_stream(recipe.result)

    def start(self) -> subprocess.Popen[bytes]:
        path = Path(f"stderr-{len(self._errors)}")
        with path.open("wb") as errors:
            process = subprocess.Popen([sys.executable, "-c", self._text], stderr=errors)
        self._errors[process.pid] = path
        self._stack.callback(kill, process)
        return process

    def append(self, count: int) -> None:
        self.appended += count
        if self.recipe.stream == "school-events":
            subprocess.check_call([sys.executable, "-c", ENROL.format(course=uuid4(), count=count)])
        else:
            self.log.produce(self.recipe.stream, [Record(b"a pear", b"ann")] * count)

    def connect(self) -> AbstractContextManager[Any]:
        if self.recipe.database == POSTGRESQL:
            return closing(pytest.importorskip("psycopg").connect())
        return closing(sqlite3.connect(str(self.recipe.database)))

    def counted(self) -> int:
        if self.recipe.database is None:
            return len(self.log.read(self.recipe.result, consistency="linearizable"))
        with self.connect() as db, suppress(db.DatabaseError):  # it has no tables yet
            return db.execute(self.recipe.result).fetchone()[0] or 0
        return 0

    def backup(self) -> Callable[[], None]:
        """Copy the database, and return a function that restores it."""
        query = "SELECT name FROM sqlite_master WHERE type = 'table'"
        if self.recipe.database == POSTGRESQL:
            query = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"
        with self.connect() as db:
            tables = [name for (name,) in db.execute(query)]
            for table in tables:
                db.execute(f"CREATE TABLE saved_{table} AS SELECT * FROM {table}")
            db.commit()

        def restore() -> None:
            with self.connect() as db:
                for table in tables:
                    db.execute(f"DELETE FROM {table}")
                    db.execute(f"INSERT INTO {table} SELECT * FROM saved_{table}")
                db.commit()

        return restore

    def wait_until_exact_or_stopped(self, process: subprocess.Popen[bytes]) -> None:
        until_blocking(lambda: process.poll() is not None or self.counted() >= self.appended)
        assert self.counted() <= self.appended
        if process.poll() is not None:
            errors = self._errors[process.pid].read_text()
            assert process.returncode == 1, errors
            assert re.search(CAUSES, errors), errors

    def wait_until_exact(self, process: subprocess.Popen[bytes]) -> None:
        self.wait_until_exact_or_stopped(process)
        assert self.counted() == self.appended, self._errors[process.pid].read_text()


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


@pytest.fixture
def app(
    name: str, cute_cluster: CuteCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Deployment]:
    monkeypatch.chdir(tmp_path)
    Path("school.py").write_text(program("event-sourcing.md", "# school.py"))
    variables = {
        "CUTE_SERVER": ",".join(cute_cluster.urls),
        "PERSISTENCE_MODULE": "cute_logger.client.eventsourcing",
        "PYTHONPATH": os.getcwd(),
    }
    with ExitStack() as stack:
        if RECIPES[name].database == POSTGRESQL:
            binaries = programs() or pytest.skip(f"{MISSING}initdb")
            variables |= stack.enter_context(postgres(binaries))
        for variable, value in variables.items():
            monkeypatch.setenv(variable, value)
        yield Deployment(RECIPES[name], cute_cluster, stack)


@pytest.fixture
def first(app: Deployment) -> subprocess.Popen[bytes]:
    """A running copy, which has counted ten records."""
    app.append(10)
    process = app.start()
    app.wait_until_exact(process)
    return process


@pytest.mark.parametrize("name", sampled(RECIPES, ["sqlite", "cursor", "count"]))
def test_two_copies_with_a_freeze_and_kills(
    app: Deployment, first: subprocess.Popen[bytes]
) -> None:
    first.send_signal(signal.SIGSTOP)
    app.append(10)
    second = app.start()
    app.wait_until_exact_or_stopped(second)
    first.send_signal(signal.SIGCONT)
    app.append(3)
    kill(second)
    app.append(4)
    app.wait_until_exact_or_stopped(first)
    app.append(5)
    kill(first)
    app.append(1)
    app.wait_until_exact(app.start())


@pytest.mark.parametrize(
    "name", sampled([name for name in RECIPES if RECIPES[name].database], ["sqlite", "postgresql"])
)
def test_earlier_state_of_the_database(app: Deployment, first: subprocess.Popen[bytes]) -> None:
    restore = app.backup()
    app.append(10)
    app.wait_until_exact(first)
    restore()
    app.append(10)
    app.wait_until_exact_or_stopped(first)
    kill(first)
    second = app.start()
    app.wait_until_exact(second)
    kill(second)
    restore()
    app.wait_until_exact(app.start())  # without a new record


@pytest.mark.parametrize("name", sampled(RECIPES, ["sqlite", "postgresql"]))
def test_recreated_stream(app: Deployment, first: subprocess.Popen[bytes]) -> None:
    first.send_signal(signal.SIGSTOP)
    app.log.delete_stream(app.recipe.stream)
    app.log.create_stream(app.recipe.stream)
    app.append(15)  # so the old offset exists again
    first.send_signal(signal.SIGCONT)
    app.wait_until_exact_or_stopped(first)
    kill(first)
    app.append(1)
    app.wait_until_exact_or_stopped(app.start())
    assert app.counted() in (10, 26)


@pytest.mark.parametrize(
    "name", sampled([name for name in RECIPES if RECIPES[name].database], ["cursor"])
)
def test_restored_stream(app: Deployment, first: subprocess.Popen[bytes]) -> None:
    kill(first)
    backup = [*CUTE, "backup"]
    subprocess.check_call([*backup, "create", "backups"])
    app.log.delete_stream(app.recipe.stream)
    subprocess.check_call([*backup, "restore-stream", "backups", app.recipe.stream])
    app.append(1)
    app.wait_until_exact_or_stopped(app.start())
    assert app.counted() == 10
