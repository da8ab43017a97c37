"""The manual's rows on uWSGI, with the program in the variable UWSGI, or else with Debian's."""

from __future__ import annotations

import os
import shutil
import sys

import pytest

from support.extent import beyond_sample
from support.waiting import until_blocking

UWSGI = shutil.which(os.environ.get("UWSGI") or f"uwsgi_python3{sys.version_info.minor}")
RECOMMENDED = "--enable-threads --lazy-apps"
FORK_HOOKS = "--enable-threads --py-call-uwsgi-fork-hooks"

pytestmark = pytest.mark.skipif(UWSGI is None, reason="needs a uWSGI for this version of Python")


def serve(host, options: str) -> None:
    common = "--master --processes 2 --module shop --need-app --disable-logging"
    # SIGTERM lets the workers finish their requests.
    stop = ("--hook-master-start", "unix_signal:15 gracefully_kill_them_all")
    host.serve(UWSGI, "--http-socket", host.address, *common.split(), *stop, *options.split())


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
    host.stop()
    host.check_visits()
    assert "cute_logger" not in host.output
    assert "un-acquired lock" not in host.output


def test_default_fork_works_if_the_client_is_first_used_in_a_worker(host) -> None:
    serve(host, "--enable-threads")
    host.visit()
    host.stop()
    host.check_visits()
    assert "cute_logger" not in host.output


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
    "options", ["--max-requests 3", "--max-requests 5 --threads 4", "--skip-atexit-teardown"]
)
def test_worker_that_ends_sends_its_records_or_has_warned(host, options: str, remedy: str) -> None:
    host.variables["SHOP"] = remedy
    serve(host, f"{RECOMMENDED} --min-worker-lifetime 0 {options}")
    host.visit(at_once=1)
    host.stop()
    if remedy or "drops its buffered records" not in host.output:
        host.check_visits()
