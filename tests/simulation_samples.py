"""Tests that end in every possible way. Only `tests/test_simulation.py` runs them."""

import asyncio
import ctypes
import os
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from cute_logger import AsyncClient

from .node.conftest import cluster  # noqa: F401

earlier_tests = []
lasting_pool = ThreadPoolExecutor(1)


async def test_waits_ten_minutes() -> None:
    began = time.monotonic()
    await asyncio.sleep(300)
    await asyncio.to_thread(time.sleep, 300)
    assert 600 <= time.monotonic() - began < 601


@pytest.mark.parametrize("turn", ["first", "second"])
def test_uses_a_lasting_thread(turn: str) -> None:
    """The first turn leaves its thread in a sleep that no later schedule would end."""
    assert lasting_pool.submit(str, turn).result(timeout=60) == turn
    lasting_pool.submit(time.sleep, 1)
    time.sleep(0.5)


@pytest.mark.parametrize("stream", ["a", "b"])
async def test_appends_at_a_follower(cluster, stream: str) -> None:  # noqa: F811
    async with AsyncClient(cluster[-1].config.http_url) as log:
        await asyncio.gather(*(log.produce(stream, b"x", create=True) for _ in range(5)))
        assert len(await log.read(stream, 0)) == 5


def test_races() -> None:
    """The thread starts within 50 µs, so this passes in most schedules."""
    has_run = threading.Event()
    thread = threading.Thread(target=has_run.set)
    thread.start()
    time.sleep(40e-6)
    assert has_run.is_set()


def test_starts_a_process() -> None:
    with suppress(BaseException):
        subprocess.run(["true"], check=True)


def test_uses_tls() -> None:
    ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="a")


@pytest.mark.real
def test_starts_a_real_process() -> None:
    subprocess.run(["true"], check=True)


async def test_hangs() -> None:
    print("before the hang")  # noqa: T201
    await asyncio.Event().wait()


def test_exits() -> None:
    os._exit(0)


def test_crashes() -> None:
    ctypes.CDLL(None)._exit(7)


def test_leaks_a_file(tmp_path) -> None:
    cycle = [open(tmp_path / "leaked", "w")]  # noqa: SIM115
    cycle.append(cycle)


async def test_leaks_a_listener() -> None:
    await asyncio.start_server(lambda *_: None, "127.0.0.1", 0)


def test_fails_in_a_thread() -> None:
    thread = threading.Thread(target=int, args=["in the thread"])
    thread.start()
    thread.join()


def test_lacks_a_package() -> None:
    pytest.importorskip("no_such_package")


def test_prints_what_is_not_utf_8(tmp_path) -> None:
    (tmp_path / "evidence").touch()
    raise ValueError("\udcff")


@pytest.fixture
def failing_teardown():
    yield
    raise ValueError("in the fixture")


def test_fails_in_teardown(failing_teardown) -> None:
    pass


def test_skips() -> None:
    pytest.skip("missing program: sample")


@pytest.mark.xfail(reason="expected")
def test_fails_as_expected() -> None:
    raise ValueError


def test_leaves_state() -> None:
    earlier_tests.append("test_leaves_state")


def test_meets_the_state() -> None:
    assert not earlier_tests
