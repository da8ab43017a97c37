"""The recipes run as printed and as in production: with their least token, twice, after a trim."""

from __future__ import annotations

import http.client
import json
import os
import re
import shlex
import signal
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from itertools import islice
from pathlib import Path

import pytest

from cute_logger import Client, Forbidden, Record
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here
from support.ports import free_ports
from support.postgres import postgres, programs
from support.programs import MISSING
from support.waiting import until_blocking

PAGE = Path(__file__).parents[2] / "docs" / "recipes.md"
RECIPES = {
    title: re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    for title, text in re.findall(
        r"^## (.*?)\n(.*?)(?=^## |\Z)", PAGE.read_text(), re.MULTILINE | re.DOTALL
    )
}
ORDERS = [Record(b"two apples", b"alice"), Record(b"a pear", b"bob"), Record(b"a fig", b"alice")]
DEADLINE_S = 60
ROOT = "the-root-token"


class Programs:
    """Runs the page's programs in a separate folder."""

    def __init__(self, url: str, folder: Path, admin: Client) -> None:
        self.url = url.removeprefix("http://")
        self.folder = folder
        self._admin = admin
        self._token = ""

    def grant(self, role: str, stream: str, *groups: str) -> None:
        """Give the next programs a token with only these rights."""
        self._token = self._admin.create_token(role, role, streams=[stream], groups=groups)

    def as_reader(self, program: str, stream: str) -> str:
        """Switch to a `read` token, and return the program without its `create_stream`."""
        self.grant("read", stream)
        return re.sub(r".*create_stream.*\n", "", program)

    def run(self, program: str) -> str:
        """Run a program to completion, and return its output."""
        with self.started(program) as process:
            printed, _ = process.communicate(timeout=DEADLINE_S)
            assert process.returncode == 0
            return printed

    @contextmanager
    def started(
        self, program: str, variables: Mapping[str, str] | None = None
    ) -> Iterator[subprocess.Popen[str]]:
        """Run a program during the block, then kill it."""
        with self.command([sys.executable, "-P", "-c", program], variables) as process:
            yield process

    @contextmanager
    def command(
        self, command: list[str], variables: Mapping[str, str] | None = None
    ) -> Iterator[subprocess.Popen[str]]:
        with subprocess.Popen(
            command,
            cwd=self.folder,
            env={
                **os.environ,
                **(variables or {}),
                "PYTHONUNBUFFERED": "1",
                "CUTE_SERVER": self.url,
                "CUTE_TOKEN": self._token,
            },
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.kill()


@pytest.fixture
async def url(tmp_path: Path) -> AsyncIterator[str]:
    """The URL of a node that requires tokens."""
    async with ProcessCluster.running(tmp_path / "node", count=1, root_token=ROOT) as node:
        yield node.urls[0]


@pytest.fixture
def log(url: str) -> Iterator[Client]:
    """An administrator's client, which has created the stream `orders`."""
    with Client(url, token=ROOT) as log:
        log.create_stream("orders")
        yield log


@pytest.fixture
def page(url: str, tmp_path: Path, log: Client) -> Programs:
    return Programs(url, tmp_path, log)


def append_and_trim(log: Client) -> None:
    log.trim("orders", log.produce("orders", "trimmed", key="eve").last_offset + 1)


def test_duckdb_counts_the_records_of_yesterday(log: Client, page: Programs) -> None:
    (program,) = RECIPES["A day in DuckDB or polars"]
    log.create_stream("audit", {"immutable": True})
    page.grant("write", "audit")
    assert page.run(program) == "[]\n"
    actions = {
        "2025-03-01T23:59Z": "order",
        "2025-03-02T00:00Z": "order",
        "2025-03-01T00:00Z": "view",
    }
    for moment, action in actions.items():
        log.produce("audit", json={"action": action}, timestamp=moment)
    # Fixed days, so that the test passes at midnight.
    program = program.replace("yesterday", "2025-03-01T00:00Z").replace(
        "today", "2025-03-02T00:00Z"
    )
    assert page.run(page.as_reader(program, "audit")) == "[('order', 1), ('view', 1)]\n"


def test_sqlite_counts_each_record_once(log: Client, page: Programs) -> None:
    (program,) = RECIPES["From a stream into SQLite"]
    append_and_trim(log)
    page.grant("write", "orders")
    for start in 1, 2:
        receipt, counted = log.produce("orders", [*ORDERS]), {b"alice": 2 * start, b"bob": start}
        with page.started(program if start == 1 else page.as_reader(program, "orders")):
            until_blocking(lambda wanted=counted: customers(page.folder / "customers.db") == wanted)
        log.trim("orders", receipt.last_offset + 1)


def test_sqlite_continues_at_an_offset_and_in_a_topic(log: Client, page: Programs) -> None:
    (program,) = RECIPES["From a stream into SQLite"]
    path = page.folder / "customers.db"
    with closing(sqlite3.connect(path)) as db:
        db.executescript("""
            CREATE TABLE progress (id PRIMARY KEY, next);
            INSERT INTO progress VALUES (1, 1);
        """)
    log.produce("orders", [*ORDERS])
    check_offset_then_topic(log, page, program, {}, lambda: customers(path))


def check_offset_then_topic(
    log: Client,
    page: Programs,
    program: str,
    variables: Mapping[str, str],
    counted: Callable[[], dict[bytes, int]],
) -> None:
    """Run a program whose database has the next offset 1, while its stream becomes a topic."""
    program = page.as_reader(program, "orders")
    with page.started(program, variables):
        until_blocking(lambda: counted() == {b"alice": 1, b"bob": 1})
    for count in 1, 2:
        with page.started(program, variables), page.started(program, variables):
            log.produce("orders@0", "a plum", key="eve")
            until_blocking(lambda count=count: counted().get(b"eve") == 2 * count - 1)
            log.alter_stream("orders", partitions=count + 1)
            log.produce(f"orders@{count}", "a plum", key="eve")
            until_blocking(lambda count=count: counted().get(b"eve") == 2 * count)
    assert counted() == {b"alice": 1, b"bob": 1, b"eve": 4}


def customers(path: Path) -> dict[bytes, int]:
    if not path.exists():
        return {}
    # The tables may still have to be made.
    with closing(sqlite3.connect(path)) as db, suppress(sqlite3.OperationalError):
        return dict(db.execute("SELECT * FROM customers"))
    return {}


def test_postgresql_continues_at_an_offset_and_in_a_topic(log: Client, page: Programs) -> None:
    binaries = programs()
    if binaries is None:
        pytest.skip(f"{MISSING}initdb")
    psycopg = pytest.importorskip("psycopg")
    (program,) = RECIPES["From a stream into PostgreSQL"]
    (conversion,) = re.findall(r"^```sql\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    with (
        postgres(binaries) as variables,
        psycopg.connect(host=variables["PGHOST"], user="postgres", autocommit=True) as db,
    ):
        db.execute("CREATE TABLE customers (name bytea PRIMARY KEY, orders bigint)")
        db.execute("CREATE TABLE progress (stream text PRIMARY KEY, done bigint)")
        db.execute("INSERT INTO progress VALUES ('orders', 0)")
        log.produce("orders", [*ORDERS])
        db.execute(conversion.replace("CURSOR", log.read_page("orders", 1, until=1).cursor))
        check_offset_then_topic(
            log, page, program, variables, lambda: dict(db.execute("SELECT * FROM customers"))
        )


def test_browsers_get_changes_from_fastapi(log: Client, page: Programs) -> None:
    (program,) = RECIPES["Live updates for browsers, with FastAPI"]
    (port,) = free_ports(1)
    command = f"-m uvicorn shop:app --timeout-graceful-shutdown 1 --port {port}"
    for script in before_and_after_trim(log, page, program):
        (page.folder / "shop.py").write_text(script)
        with page.command([sys.executable, *command.split()]) as server:
            check_events(log, port, server)


@pytest.mark.beyond_sample
def test_fastapi_application_starts_on_a_new_loop_for_each_test(page: Programs) -> None:
    (program,) = RECIPES["Live updates for browsers, with FastAPI"]
    page.grant("write", "orders")
    tests = (
        "from fastapi.testclient import TestClient\n" + 2 * "with TestClient(app): print('up')\n"
    )
    assert page.run(program + tests) == "up\nup\n"


def test_browsers_get_changes_from_aiohttp(log: Client, page: Programs) -> None:
    (program,) = RECIPES["Live updates for browsers, with aiohttp"]
    (port,) = free_ports(1)
    for script in before_and_after_trim(log, page, program):
        with page.started(script.replace("8080", str(port))) as server:
            check_events(log, port, server)


def before_and_after_trim(log: Client, page: Programs, program: str) -> Iterator[str]:
    page.grant("write", "orders")
    yield program
    append_and_trim(log)
    yield page.as_reader(program, "orders")


def check_events(log: Client, port: int, server: subprocess.Popen[str]) -> None:
    receipt = log.produce("orders", ["two apples", "a\npear"])
    first, second = (f"{receipt.stream_id}:{receipt.first_offset + each}" for each in (0, 1))
    until_blocking(lambda: events(port, None, 2) == [(first, "two apples"), (second, "a\npear")])
    assert events(port, first, 1) == [(second, "a\npear")]
    with closing(subscribe(port, f"{receipt.stream_id}0:{receipt.first_offset}")) as connection:
        assert b"event: replaced" in connection.getresponse().read().splitlines()
    server.send_signal(signal.SIGTERM)
    server.wait(DEADLINE_S)


def subscribe(port: int, last_id: str | None) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)
    connection.request("GET", "/orders", headers={"Last-Event-ID": last_id} if last_id else {})
    return connection


def events(port: int, last_id: str | None, count: int) -> list[tuple[str, str]]:
    """Return the first events after `last_id`; none if the port is not listening yet."""
    try:
        with closing(subscribe(port, last_id)) as connection:
            answer = connection.getresponse()
            assert answer.headers.get_content_type() == "text/event-stream"
            return [*islice(parsed(answer), count)]
    except ConnectionRefusedError:
        return []


def parsed(answer: http.client.HTTPResponse) -> Iterator[tuple[str, str]]:
    event_id, data = "", list[str]()
    for line in answer:
        name, _, text = line.decode().rstrip("\n").partition(": ")
        if name == "id":
            event_id = text
        elif name == "data":
            data.append(text)
        elif not name and data:
            yield event_id, "\n".join(data)
            data = []


def test_a_trace_continues_in_the_consumer(log: Client, page: Programs) -> None:
    (program,) = RECIPES["Continue a trace in the consumer"]
    variables = {"OTEL_PYTHON_TRACER_PROVIDER": "sdk_tracer_provider"}
    append_and_trim(log)
    page.grant("write", "orders", "mails")
    for offset in 1, 2:
        with page.started(program, variables) as process:
            assert process.stdout is not None
            printed = process.stdout.readline()
            until_blocking(lambda end=offset + 1: log.committed_offset("mails", "orders") == end)
        (order,) = log.read("orders", offset)
        _, trace, _, _ = order.headers["traceparent"].split("-")
        assert printed == f"a mail about b'two apples', in trace {trace}\n"


def test_an_audit_trail_can_be_searched(log: Client, page: Programs) -> None:
    (program,) = RECIPES["An audit trail"]
    log.create_stream("audit", {"immutable": True})
    log.create_index("audit", "who", "header:who")
    page.grant("write", "audit")
    refund = '{"action":"refund","order":17,"cents":1250}'
    for start in 1, 2:
        printed = page.run(program).splitlines()
        assert len(printed) == start
        assert printed == [f"{each.timestamp} {refund}" for each in log.read("audit")[::2]]
    with pytest.raises(Forbidden):
        log.delete_stream("audit")


async def test_auditor_gets_evidence_of_each_writer(url: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    section = PAGE.read_text().partition("### Evidence for an auditor")[2].partition("\n## ")[0]
    for command, file in re.findall(r"^    cute (.*?)(?: > (.*))?$", section, re.M):
        if "digest" in command:
            for writer, code in ("shop", 0), ("billing", 1):
                words = "--token-file", f"{writer}.token", "produce", "audit-shop", "refund"
                assert (await cute_here(*words, CUTE_SERVER=url)).code == code
        done = await cute_here(*shlex.split(command), CUTE_SERVER=url, CUTE_TOKEN=ROOT)
        assert done.code == 0, done.stderr
        if file:
            (tmp_path / file).write_bytes(done.stdout)
    assert done.stdout == b"audit-shop: offsets 0 to 0: unchanged\n"


def test_user_name_is_assigned_only_once(log: Client, page: Programs) -> None:
    (program,) = RECIPES["Unique user names"]
    log.create_stream("users")
    log.create_index("users", "by-name", "value:/name")
    page.grant("write", "users")
    assert page.run(program) == 'ann True False\n"ann" True False\n4711 True False\n'
    odd = ['"q"', ' "q" ', "q", "null", "1e999", "[1]", "", "\\", "ü😀", "\0", "x" * 600, "x" * 601]
    printed = page.run(program.replace("""["ann", '"ann"', "4711"]""", ascii(odd)))
    assert printed == "".join(f"{name} True False\n" for name in odd)
    (curl,) = re.findall(r"^    (curl \S+/users/.*?)\n\n", PAGE.read_text(), re.M | re.S)
    curl += f" -H 'Authorization: Bearer {ROOT}'"
    command = ["sh", "-c", curl.replace("localhost:8101", page.url)]
    first, second = (json.loads(subprocess.check_output(command)) for _ in range(2))
    assert (first["count"], second["status"]) == (1, 412)
    log.trim("users", 1)
    with page.started(program) as process:  # it must not report a name as free, or as taken
        assert (process.communicate(timeout=DEADLINE_S)[0], process.returncode) == ("", 1)


def test_nightly_job_is_not_scheduled_again_after_a_trim(log: Client, page: Programs) -> None:
    program, _ = RECIPES["Scheduled jobs"]
    program = program.replace('"reporters"', '"reporters", until_empty=True')
    page.grant("write", "nightly", "reporters")
    reports = page.run(program).splitlines()
    log.trim("nightly", len(reports))
    reports += page.run(program).splitlines()
    assert len(reports) == len(set(reports)) > 0
    assert log.stream("nightly").high_watermark == len(reports) + 1


def test_nightly_batch_continues_after_a_trim(log: Client, page: Programs) -> None:
    _, program = RECIPES["Scheduled jobs"]
    append_and_trim(log)
    page.grant("write", "orders", "accounting")
    for order in "two apples", "a pear":
        receipt = log.produce("orders", order)
        assert page.run(program) == f"booked {order}\n"
        log.trim("orders", receipt.last_offset + 1)
