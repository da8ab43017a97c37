"""Run the sessions, commands and programs of the README and the guides, and check their output."""

from __future__ import annotations

import json
import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import date, timedelta
from pathlib import Path

import pytest

from cute_logger import Record
from cute_logger.testing import CuteCluster
from support.skips import needs_programs
from support.waiting import until_blocking, until_replicated

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 120
LEASE = re.compile(r'(?<="lease":) ?(\d+)')


@pytest.fixture
def cluster(
    cute_cluster: CuteCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> CuteCluster:
    """An empty cluster, and an empty working directory for the files that commands write."""
    monkeypatch.chdir(tmp_path)
    return cute_cluster


def text_of(page: str) -> str:
    """Return a page, or for `PAGE#TITLE` its second-level section with that title."""
    path, _, title = page.partition("#")
    text = (ROOT / path).read_text()
    return text.split(f"\n## {title}\n")[1].split("\n## ")[0] if title else text


def commands(page: str) -> Iterator[tuple[str, str]]:
    """Yield the command after each `$`, and the JSON that the page shows below it."""
    for block in re.findall(r"(?:^ {4}.*\n)+", text_of(page), re.MULTILINE):
        for part in re.split(r"^ {4}\$ ", block, flags=re.MULTILINE)[1:]:
            command, brace, answer = part.partition("\n    {")
            yield command, brace.strip() + answer


def programs(page: str) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```$", text_of(page), re.MULTILINE | re.DOTALL)


def localized(cluster: CuteCluster, text: str) -> str:
    """Replace the pages' addresses with those of this cluster."""
    for number, url in enumerate(cluster.urls, 8101):
        text = re.sub(rf"(localhost|127\.0\.0\.1):{number}", url.removeprefix("http://"), text)
    return text


def run(cluster: CuteCluster, command: list[str]) -> str:
    """Run a command against this cluster, and return its output."""
    until_replicated(cluster.urls)
    variables = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "CUTE_SERVER": ",".join(cluster.urls),
    }
    output = subprocess.run(
        [localized(cluster, each) for each in command],
        check=True,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        text=True,
        timeout=TIMEOUT_S,
    ).stdout
    until_replicated(cluster.urls)
    return output


def python(cluster: CuteCluster, program: str) -> str:
    return run(cluster, [sys.executable, "-P", "-c", program])


@contextmanager
def started(cluster: CuteCluster, program: str, output: Path) -> Iterator[None]:
    """Run an endless program until the block is left, appending what it prints to `output`."""
    command = [sys.executable, "-P", "-u", "-c", localized(cluster, program)]
    with output.open("a") as file, subprocess.Popen(command, stdout=file) as process:
        try:
            yield
            assert process.poll() is None
        finally:
            process.kill()


def wait_for_offset(cluster: CuteCluster, group: str, stream: str, offset: int) -> None:
    """Wait until a program has created the stream, and its group has reached the offset."""
    log = cluster.client()
    until_blocking(lambda: stream in [each.name for each in log.streams()])
    until_blocking(lambda: (log.committed_offset(group, stream) or 0) >= offset)


def type_session(cluster: CuteCluster, page: str) -> None:
    """Run a page's commands, and compare their output with the JSON that the page shows.

    A cluster numbers its leases consecutively, so the page's number stands for the one granted.
    """
    granted: dict[str, str] = {}

    def renumbered(text: str) -> str:
        return LEASE.sub(lambda number: granted.get(number[1], number[1]), text)

    for command, answer in commands(page):
        printed = "".join(run(cluster, ["sh", "-c", renumbered(command)]).split())
        granted |= zip(LEASE.findall(answer), LEASE.findall(printed), strict=False)
        assert not answer or re.fullmatch(shape(renumbered(answer)), printed), (command, printed)


def shape(answer: str) -> str:
    """Turn a page's output into a regex: `…` matches anything, and a long number any number.

    Whitespace is removed.
    """
    pattern = re.escape("".join(answer.split())).replace("…", ".*")
    return re.sub(r"\d{5,}", r"\\d+", pattern)


@pytest.mark.parametrize(
    "page", ["README.md", "docs/http.md", "docs/retention.md", "docs/reference/http.md#Jobs"]
)
def test_shell_sessions_print_the_documented_output(cluster: CuteCluster, page: str) -> None:
    type_session(cluster, page)


def test_each_interface_adds_partitions(cluster: CuteCluster) -> None:
    section = "docs/reference/topics.md#Adding partitions"
    type_session(cluster, section)
    (program,) = programs(section)
    assert python(cluster, program) == "8\n"


COPY_SECTION = "docs/reference/topics.md#Copying to another number of partitions"


def script_in(section: str) -> str:
    return re.findall(r"^```bash\n(.*?)\n```$", text_of(section), re.MULTILINE | re.DOTALL)[0]


def copy_command(export: str = "cute export prices") -> list[str]:
    return ["bash", "-c", script_in(COPY_SECTION).replace("cute export prices", export)]


@needs_programs("jq")
def test_copy_leaves_out_the_limits_of_each_partition(cluster: CuteCluster) -> None:
    log = cluster.client()
    limits = {"retention.records": 600, "retention.bytes": 10**6, "retention.ms": 10**9}
    log.create_stream("prices", limits, partitions=8)
    log.produce("prices@7", [Record("a", timestamp=10**12), Record("b")])
    assert "copied all 2 records" in run(cluster, copy_command())
    config = log.stream("prices-2").config
    assert [config[name] for name in limits] == [-1, -1, 10**9]


@needs_programs("jq")
def test_copy_that_lacks_a_record_fails(cluster: CuteCluster) -> None:
    cluster.client().produce("prices", ["a", "b"], create=True)
    with pytest.raises(subprocess.CalledProcessError) as failure:
        run(cluster, copy_command("cute export prices | sed 1d"))
    assert "expected 2 records, got 1" in failure.value.stdout
    assert "copied all" not in failure.value.stdout


@needs_programs("jq")
@pytest.mark.parametrize(
    "export", ["cute export prices", "cute read prices --json --consistency linearizable"]
)
def test_copy_with_fewer_partitions_keeps_settings_and_newest_values(
    cluster: CuteCluster, export: str
) -> None:
    log = cluster.client()
    log.create_stream("prices", partitions=2)
    newest = {b"k%d" % number: None if number % 2 else b"new" for number in range(30)}
    before = {key: log.partition("prices", key) for key in newest}
    for key in newest:
        log.produce(before[key], Record(b"old", key))
    log.alter_stream("prices", partitions=3)
    log.alter_stream("prices", {"cleanup.policy": "compact"})
    after = {key: log.partition("prices", key, partitioner="murmur2") for key in newest}
    for key, value in newest.items():
        log.produce(after[key], Record(value, key))
    assert {newest[key] for key in newest if after[key] < before[key]} == {None, b"new"}

    assert "copied all 60 records" in run(cluster, copy_command(export))

    copy = log.stream("prices-2")
    assert (len(copy.partitions), copy.config) == (2, log.stream("prices").config)
    records = log.read_log("prices-2", consistency="linearizable")
    assert {each.key: each.value for each in records} == newest
    assert all(each.stream == log.partition("prices-2", each.key) for each in records)


@needs_programs("jq")
def test_copy_can_follow_the_timestamps(cluster: CuteCluster) -> None:
    log = cluster.client()
    log.create_stream("prices", partitions=2)
    for number, second in (0, 3), (1, 1), (0, 2), (1, 0):
        log.produce(f"prices@{number}", Record(f"v {second}", "k", timestamp=10**12 + second))
    sorted_export = script_in("docs/reference/imports.md#Copies by key")
    assert "copied all 4 records" in run(cluster, copy_command(sorted_export))
    assert [each.value for each in log.read("prices-2")] == [b"v 0", b"v 1", b"v 2", b"v 3"]


def test_append_recreates_an_idle_stream_with_its_settings(cluster: CuteCluster) -> None:
    (program,) = programs("docs/retention.md#Idle streams")
    python(cluster, program)
    stream = cluster.client().stream("chat-4712")
    assert (stream.high_watermark, stream.config["delete.idle.ms"]) == (1, 3_600_000)


def test_every_program_creates_the_streams_that_it_uses() -> None:
    """Kafka clients are left out: a topic is created on first use."""
    calls = "produce|producer|consume|work|tail|tail_pages|read_iter|read_pages|partition|TxAppend"
    pages = ["README.md", *(f"docs/{page.name}" for page in (ROOT / "docs").glob("*.md"))]
    django = programs("docs/recipes.md#Django and Flask")  # its create_streams does that
    for page in pages:
        for program in set(programs(page)).difference(django):
            used = re.findall(rf'(?:(?<!producer\.)\b(?:{calls})\(|dead_letters=)"(.+?)"', program)
            created = re.findall(r'create_stream\("(.+?)"', program)
            assert {*used} <= {*created}, (page, program)


def test_follower_read_examples_see_their_writes(cluster: CuteCluster) -> None:
    printed = [python(cluster, each) for each in programs("docs/follower-reads.md")]
    assert printed == ["b'a pear'\n", "2\n"]


def test_the_first_record_is_backed_up_and_restored(cluster: CuteCluster) -> None:
    produce, read_and_output = (command for command, _ in commands("docs/concepts.md"))
    read, output = read_and_output.split("\n    ")
    create, verify, restore_stream, restore = (line for line, _ in commands("docs/backups.md"))
    script = [produce, create, verify, "cute stream rm orders --yes", restore_stream, restore]
    run(cluster, ["sh", "-ec", "\n".join(script)])
    until_blocking(lambda: run(cluster, ["sh", "-c", f"{read} || true"]) == output)
    assert Path("restored/n1/checkpoint").exists()


def test_shell_guide_commands_run(cluster: CuteCluster) -> None:
    for command, _ in commands("docs/shell.md"):
        run(cluster, ["sh", "-c", command.replace("1000000", "1000")])
    assert cluster.client().stream("orders").high_watermark == 2001
    assert cluster.client().stream("copy").high_watermark == 2001


@pytest.mark.beyond_sample
@needs_programs("jq")
def test_shell_guide_recipes_work(cluster: CuteCluster) -> None:
    log = cluster.client(read_from="leader")
    log.create_stream("state", {"cleanup.policy": "compact"})
    log.produce("state", "on", key="c7")
    log.create_stream("unused", {"retention.records": 5})
    log.produce("orders", b"\xff", key="c8", create=True)
    log.commit_offset("billing", "orders", 1)
    section = text_of("docs/shell.md#How do I…")
    for command in re.findall(r"`(cute [^`]+)`", section):
        run(cluster, ["sh", "-c", command])
    copying, erasing, moving, deleting, finding = re.findall(
        r"```bash\n(.*?)```", section, re.DOTALL
    )
    run(cluster, ["bash", "-ec", copying])
    assert (len(log.read("orders-copy")), len(log.read("sample"))) == (3, 1)
    assert log.committed_offset("billing-2", "orders") == 1
    run(cluster, ["bash", "-c", erasing])
    assert log.stream("sales").config == log.stream("orders").config
    assert log.committed_offset("billing", "sales") is None
    run(cluster, ["bash", "-ec", moving + deleting])
    assert [record.value for record in log.read("sales")] == [b"\xff", b"hello"]
    assert [(each.stream, each.lag) for each in log.group("billing").streams] == [("sales", 0)]
    found = re.findall(r"^[a-z-]+$", run(cluster, ["bash", "-ec", finding]), re.MULTILINE)
    assert found == ["unused", "orders-copy", "sample", "state"]


def test_python_examples_print_the_documented_output(cluster: CuteCluster) -> None:
    assert [python(cluster, each) for each in programs("docs/python.md")] == [
        "0 b'c7' b'two apples'\n",
        "{'customer': 'ann', 'total': '3.20'}\n6.40\n",
        "1 10000\n",
        "somebody was faster, at offset 1\n",
        "",
        "guests@2 0 b'ann'\nguests@0 0 b'bob'\nguests@1 0 b'cy'\n",
        "b'3'\nFalse\nb'fig' b'3' None\n",
        "",
        "b'/home'\n",
    ]


def test_the_readmes_program_reads_what_it_wrote_and_resumes(cluster: CuteCluster) -> None:
    (program,) = programs("README.md")
    output = Path("output")
    for offset in (1, 2):
        with started(cluster, program, output):
            wait_for_offset(cluster, "billing", "sales", offset)
    assert output.read_text() == "0 pear 2\n1 pear 2\n"


def test_a_job_that_fails_becomes_a_dead_letter_and_is_resent(cluster: CuteCluster) -> None:
    program, _ = programs("docs/workers.md#Dead letters")
    output = Path("output")
    with started(cluster, program, output):
        wait_for_offset(cluster, "senders", "mails", 2)
    assert output.read_text() == "a mail to ann@example.org\n"
    type_session(cluster, "docs/workers.md#Dead letters")
    log = cluster.client()
    assert log.resend("mails.dead", 0).duplicate
    assert [each.value for each in log.read("mails")] == [b"ann@example.org", b"bob", b"bob"]


def test_cron_on_two_machines_queues_one_job(cluster: CuteCluster) -> None:
    create, produce = (each for each, _ in commands("docs/recipes.md#Scheduled jobs"))
    today = produce.replace("$(date +%F)", "2027-01-01")  # midnight may pass between the two
    run(cluster, ["sh", "-e", "-c", create + today + today])
    jobs = cluster.client().read("reports", consistency="linearizable")
    assert [each.value for each in jobs] == [b"sales 2027-01-01"]


def test_two_workers_do_each_night_once_and_leave_one_job_pending(cluster: CuteCluster) -> None:
    program, _ = programs("docs/recipes.md#Scheduled jobs")
    output, log = Path("output"), cluster.client()
    with started(cluster, program, output), started(cluster, program, output):
        wait_for_offset(cluster, "reporters", "nightly", 1)
        until_blocking(
            lambda: [job.state for job in log.jobs("nightly", "reporters")] == ["delayed"]
        )
    jobs = log.read("nightly", consistency="linearizable")
    days = [date.fromisoformat(each.value.decode()) for each in jobs]
    assert days == [days[0] + timedelta(days=number) for number in range(len(days))]
    assert output.read_text() == "".join(f"the report for {day}\n" for day in days[:-1])


def test_nightly_batch_processes_new_records_and_exits(cluster: CuteCluster) -> None:
    _, program = programs("docs/recipes.md#Scheduled jobs")
    assert python(cluster, program) == ""
    for order in ("two apples", "a pear"):
        cluster.client().produce("orders", order)
        assert python(cluster, program) == f"booked {order}\n"


def test_the_index_and_query_examples_run_as_shown(cluster: CuteCluster) -> None:
    (program,) = programs("docs/search.md#Queries")
    assert python(cluster, program) == "ann joined\nbob joined\neve full\n"
    type_session(cluster, "docs/search.md#Indexes")
    type_session(cluster, "docs/search.md#Queries")


def test_the_text_search_examples_run_as_shown(cluster: CuteCluster) -> None:
    type_session(cluster, "docs/search.md#Text")
    (program,) = programs("docs/search.md#Text")
    assert python(cluster, program) == "1 Müller\n"


def test_the_examples_of_reading_logs_run_as_shown(cluster: CuteCluster) -> None:
    type_session(cluster, "docs/reading-logs.md")
    (program,) = programs("docs/reading-logs.md")
    assert python(cluster, program) == "no pears left\nERROR 1\nINFO 1\n"


def test_the_global_order_is_read_resumed_and_consumed(cluster: CuteCluster) -> None:
    read, copy, consume = programs("docs/global-order.md")
    streams = ("orders-eu", "stock", "orders-us")
    assert python(cluster, read) == "".join(f"{stream} 0 b'a pear'\n" for stream in streams)
    for command, _ in commands("docs/global-order.md"):
        assert run(cluster, ["sh", "-c", command]).count("a pear") == 3

    log = cluster.client()
    python(cluster, copy)
    log.produce("orders-eu", "a plum")
    python(cluster, copy)
    python(cluster, copy)
    with closing(sqlite3.connect("orders.db")) as database:
        rows = database.execute("SELECT * FROM orders").fetchall()
    assert rows == [("orders-eu", b"a pear"), ("orders-us", b"a pear"), ("orders-eu", b"a plum")]

    log.create_stream("invoices")
    with started(cluster, consume, Path("output")):
        until_blocking(lambda: len(log.read("invoices")) >= 3)
    assert [each.value for each in log.read("invoices")] == [b"for " + value for _, value in rows]


def test_the_readme_finds_the_errors_of_a_log_file_and_copies_it(cluster: CuteCluster) -> None:
    Path("app.log").write_text("INFO:shop:apples\nERROR:shop:no pears\n")
    typed = re.findall("^ {4}(cute .*)", text_of("README.md#Logs and history"), re.MULTILINE)
    *_, errors, copied = [run(cluster, ["sh", "-c", command]) for command in typed]
    assert json.loads(errors)["message"] == "ERROR:shop:no pears"
    assert copied.startswith("logs: copied 2 records")


def test_application_logs_are_searchable(cluster: CuteCluster) -> None:
    type_session(cluster, "docs/logs.md#Create the stream")
    (program,) = programs("docs/logs.md")
    python(cluster, program)
    type_session(cluster, "docs/logs.md#OpenTelemetry")
    by_curl, by_sdk = run(cluster, ["cute", "search", "logs", "level=ERROR"]).splitlines()
    error = {"service": "shop", "message": "no apples left", "customer": "alice"}
    assert json.loads(by_sdk).items() > error.items()
    assert json.loads(by_curl)["message"] == "the disk failed"
    (send,) = (command for command, _ in commands("docs/logs.md") if "curl" in command)
    run(cluster, ["sh", "-c", send.replace('"level"', '"time": 12, "level"')])
    assert "redated lines: 1" in run(cluster, ["sh", "-c", "cute doctor || true"])
    (find,) = re.findall("^ {4}(cute .*)", text_of("docs/runbooks/log-lines.md"), re.MULTILINE)
    assert json.loads(run(cluster, ["sh", "-c", find]))["attribute.time"] == 12
