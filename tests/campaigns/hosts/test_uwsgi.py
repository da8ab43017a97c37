"""The manual's rows on uWSGI, with the program in the variable UWSGI, or else this Python's."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from support.extent import beyond_sample
from support.waiting import DEADLINE_S, until_blocking

UWSGI = shutil.which(os.environ.get("UWSGI") or Path(sys.executable).with_name("uwsgi"))
RECOMMENDED = "--enable-threads --lazy-apps"
FORK_HOOKS = "--enable-threads --py-call-uwsgi-fork-hooks"

pytestmark = pytest.mark.skipif(UWSGI is None, reason="uWSGI is missing: pip install uwsgi")


def serve(host, options: str) -> None:
    common = "--master --processes 2 --module shop --need-app --disable-logging"
    common += f" --stats 127.0.0.1:{host.status_port} --stats-no-cores"
    # SIGTERM lets the workers finish their requests.
    hooks = ["--hook-master-start", "unix_signal:15 gracefully_kill_them_all"]
    host.serve(UWSGI, "--http-socket", host.address, *common.split(), *hooks, *options.split())


def workers(host) -> list[dict]:
    """Return the master's view of its workers; none until the master is ready."""
    with socket.socket() as stats:
        stats.settimeout(DEADLINE_S)
        if stats.connect_ex(("127.0.0.1", host.status_port)) != 0:
            return []
        with stats.makefile() as response:
            return json.load(response)["workers"]


def is_idle(host) -> bool:
    return {(worker["accepting"], worker["status"]) for worker in workers(host)} == {(1, "idle")}


def stop(host) -> None:
    """Stop the server once it is idle.

    A worker that is still loading misses the signal, and one whose thread has not finished a
    request runs no exit hooks.
    """
    until_blocking(lambda: is_idle(host))
    host.stop()


@pytest.mark.parametrize(
    "options",
    [
        RECOMMENDED,
        FORK_HOOKS,
        beyond_sample(f"{RECOMMENDED} --threads 4"),
        beyond_sample(f"{FORK_HOOKS} --threads 4"),
    ],
)
def test_recommended_options_store_everything_without_a_warning(host, options: str) -> None:
    host.variables["SHOP"] = "early"
    serve(host, options)
    host.visit()
    host.wait_for_visits(["logged"])  # while the workers are idle
    stop(host)
    host.check_visits()
    assert "cute_logger" not in host.output
    assert "un-acquired lock" not in host.output


def test_worker_works_after_a_fork_during_the_first_log_line(host) -> None:
    (host.folder / "hasty.py").write_text(
        "import sys, time\n"
        "from shop import application, logger\n"
        "logger.info('starting')\n"
        "while 'crc32c' not in sys.modules: time.sleep(0.0005)\n"
    )
    serve(host, f"{FORK_HOOKS} --module hasty")
    host.visit()
    host.wait_for_visits(["produced", "logged"])
    until_blocking(lambda: host.stored("logged", "starting") == ("starting",))


def test_default_fork_works_if_the_client_is_first_used_in_a_worker(host) -> None:
    serve(host, "--enable-threads")
    host.visit()
    stop(host)
    host.check_visits()
    assert "cute_logger" not in host.output


@pytest.mark.skipif(sys.platform != "linux", reason="needs the ids of a process's threads")
@pytest.mark.parametrize("options", ["--enable-threads", RECOMMENDED])
def test_stop_signal_offered_to_a_thread_of_the_client_loses_nothing(host, options: str) -> None:
    """Linux sends a signal for a thread's id to its process, and offers it to that thread first."""
    serve(host, f"{options} --processes 1")
    host.visit()
    until_blocking(lambda: is_idle(host))
    (worker,) = workers(host)
    _main_thread, producers_thread, *_ = os.listdir(f"/proc/{worker['pid']}/task")
    os.kill(int(producers_thread), signal.SIGHUP)
    until_blocking(lambda: "Respawned uWSGI worker 1" in host.output)
    host.check_visits()


def test_use_before_the_default_fork_is_reported(host) -> None:
    """No request is made, since a worker may hang inside uWSGI."""
    host.variables["SHOP"] = "early"
    serve(host, "--enable-threads")
    until_blocking(lambda: "spawned uWSGI worker 2" in host.output)
    assert host.output.count("start uWSGI with --lazy-apps") == 1


def test_missing_threads_are_reported(host) -> None:
    serve(host, "--lazy-apps --processes 1")
    host.visit()
    is_disabled = "Python threads support is disabled" in host.output  # only in older versions
    assert host.output.count("start it with --enable-threads") == is_disabled


@pytest.mark.beyond_sample
@pytest.mark.parametrize("remedy", ["", "wait"])
@pytest.mark.parametrize(
    "options",
    [
        "--max-requests 12",
        "--max-requests 12 --threads 4 --worker-reload-mercy 10",
        "--skip-atexit-teardown",
    ],
)
def test_worker_that_ends_sends_its_records_or_has_warned(host, options: str, remedy: str) -> None:
    host.variables["SHOP"] = remedy
    serve(host, f"{RECOMMENDED} --processes 1 --min-worker-lifetime 0 {options}")
    served = set()
    for name in host.visitors:
        with suppress(ConnectionError):  # older versions drop a request as a worker ends
            host.open(name).close()
            served.add(name)
    stop(host)
    assert len(served) > 12
    if remedy or "drops its buffered records" not in host.output:
        assert served <= {*host.stored("sent")} & {*host.stored("logged")}
