"""Small scenarios, one per seed; `test_cases.py` has the expected outcome of each."""

from __future__ import annotations

import _socket
import _thread
import asyncio
import atexit
import datetime
import logging
import os
import random
import secrets
import select
import signal
import socket
import sqlite3
import ssl
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from cute_logger import AsyncClient, Client

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

CASES: dict[str, Callable[[Sim], None]] = {}
logger = logging.getLogger("shop")


def simulate(sim: Sim) -> None:
    list(CASES.values())[sim.seed](sim)


def case(scenario: Callable[[Sim], None]) -> None:
    CASES[scenario.__name__] = scenario


def append(urls: list[str]) -> None:
    with Client(urls) as log:
        log.create_stream("orders")
        log.produce("orders", "an order", key="alice")


def beside(sim: Sim, *functions: Callable[[], object]) -> None:
    """Run the functions as `app`, `app2` …, and pass once they have ended."""
    sim.run("shop", append, sim.urls)
    for number, function in enumerate(functions, 1):
        sim.run(f"app{number}".removesuffix("1"), function)
    sim.eventually(lambda: True)


def show(*things: object) -> None:
    print(*things)  # noqa: T201  # into the history


@case
def behaviours(sim: Sim) -> None:
    sim.program("app", "behaviours.py")
    beside(sim)
    sim.eventually(lambda: sim._programs[0].is_done)


@case
def chance(sim: Sim) -> None:
    class Thing:
        def __init__(self, number: int) -> None:
            self.number = number

    @dataclass(frozen=True)
    class Value:
        number: int

    async def app() -> None:
        show(datetime.datetime.now(datetime.UTC).date(), datetime.date.today(), time.strftime("%Y"))
        show(len({Value(1), Value(1)}), socket.gethostname())
        show(time.time(), time.monotonic(), datetime.datetime.now(), os.getpid())
        show(random.random(), random.Random().random(), secrets.token_hex(), uuid.uuid4())
        show(
            uuid.uuid1(), *{"a", "b", "c", "d"}, *(each.number for each in {*map(Thing, range(9))})
        )
        done, _ = await asyncio.wait([asyncio.create_task(asyncio.sleep(0, n)) for n in range(9)])
        show(*(task.result() for task in done))

    beside(sim, app)


@case
def own_words(sim: Sim) -> None:
    async def app() -> None:
        show("a print")
        logger.info("a log line", extra={"order": 7})
        sim.note("a note")
        async with AsyncClient(sim.urls) as log:
            await log.produce("nowhere", "lost")

    def app2() -> None:
        logging.basicConfig(format="mine: %(message)s")
        logger.warning("formatted")
        atexit.register(show, "at exit")

    beside(sim, app, app2)


@case
def death(sim: Sim) -> None:
    lives: list[int] = []

    def app() -> None:
        lives.append(os.getpid())
        db = sqlite3.connect("shop.db", timeout=0)
        db.executescript("CREATE TABLE IF NOT EXISTS lives (number); INSERT INTO lives VALUES (0)")
        show(*db.execute("SELECT count(*), sum(number) FROM lives").fetchone())
        reading = db.execute("SELECT * FROM lives UNION ALL SELECT 1 UNION ALL SELECT 2")
        db.execute("INSERT INTO lives VALUES (100)")
        try:
            if len(lives) == 1:
                os._exit(9)
        finally:
            show("finally", reading.fetchone())

    beside(sim, app)
    sim.eventually(lambda: len(set(lives)) == 2)


@case
def own_signals(sim: Sim) -> None:
    lives: list[int] = []

    async def app() -> None:
        lives.append(os.getpid())
        if len(lives) == 1:
            signal.signal(signal.SIGUSR1, lambda number, _: show("handled", number))
            signal.raise_signal(signal.SIGUSR1)
            stop = asyncio.Event()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
            os.kill(os.getpid(), signal.SIGTERM)
            show("stopped", await stop.wait())
            os.kill(os.getpid(), signal.SIGKILL)
            show("survived")

    beside(sim, app)
    sim.eventually(lambda: len(lives) == 2)


@case
def dropped_generators(sim: Sim) -> None:
    async def numbers(loop: asyncio.AbstractEventLoop) -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            await asyncio.sleep(0.1)
            show("closed on its loop", asyncio.get_running_loop() is loop)

    async def app() -> None:
        held = [numbers(asyncio.get_running_loop())]
        await anext(held[0])
        await asyncio.to_thread(held.clear)
        await asyncio.sleep(0.2)

    beside(sim, app)


@case
def locked_database(sim: Sim) -> None:
    def app() -> None:
        db = sqlite3.connect("shop.db")
        db.execute("CREATE TABLE IF NOT EXISTS turns (name)")
        with db:
            db.execute("INSERT INTO turns VALUES (?)", [socket.gethostname()])
            time.sleep(1)

    beside(sim, app, app)
    sim.eventually(lambda: len(sqlite3.connect("shop.db").execute(TURNS).fetchall()) == 2)


TURNS = "SELECT * FROM turns"


@case
def own_modules(sim: Sim) -> None:
    Path("state.py").write_text("seen = []")
    Path("main.py").write_text(
        "import state, sys, time\nstate.seen.append(sys.argv[1])\ntime.sleep(1)\n"
        "import state\nprint(state.seen, sys.argv[1:], __name__)\n"
    )
    sim.program("app", Path("main.py").absolute(), "one")
    sim.program("app2", "-m", "main", "two")
    beside(sim)
    sim.eventually(lambda: all(program.is_done for program in sim._programs))


@case
def unclosed_producer(sim: Sim) -> None:
    def app() -> None:
        log = Client(os.environ["CUTE_SERVER"])
        log.create_stream("rest")
        log.producer("rest", linger_ms=60_000).send("sent at exit")

    async def is_written(log: AsyncClient) -> bool:
        return [record.value for record in await log.read("rest")] == [b"sent at exit"]

    beside(sim, app)
    sim.eventually(is_written)


@case
def threads_share_a_worker(sim: Sim) -> None:
    done: list[bytes | None] = []

    def app() -> None:
        with Client(sim.urls) as log:
            log.create_stream("jobs")
            log.produce("jobs", [f"job {number}" for number in range(6)])
            with log.work("jobs", group="all") as jobs:

                def work() -> None:
                    for job in jobs:
                        with job:
                            time.sleep(0.1)
                            done.append(job.record.value)

                threads = [threading.Thread(target=work) for _ in range(3)]
                for thread in threads:
                    thread.start()
                threads[0].join()

    beside(sim, app)
    sim.eventually(lambda: len(set(done)) == len(done) == 6)


@case
def passing_state(sim: Sim) -> None:
    state = ["good"]

    async def app() -> None:
        state[0] = "bad"
        await asyncio.sleep(0)
        state[0] = "good"

    beside(sim, app)
    sim.always(lambda: state == ["good"])


@case
def always_with_a_client(sim: Sim) -> None:
    def is_empty(log: Client) -> None:
        assert not log.read("orders")

    beside(sim)
    sim.always(is_empty)


@case
def never(sim: Sim) -> None:
    beside(sim, lambda: {}["price"])
    sim.eventually(lambda: False)


@case
def assertion_in_a_program(sim: Sim) -> None:
    def app() -> None:
        raise AssertionError("the books do not balance")

    beside(sim, app)


@case
def no_record(sim: Sim) -> None:
    sim.run("app", time.sleep, 1)
    sim.eventually(lambda: True)


@case
def no_check(sim: Sim) -> None:
    sim.run("shop", append, sim.urls)


def refused(act: Callable[[], object]) -> Callable[[Sim], None]:
    def app() -> None:
        try:
            act()
        except Exception:  # hiding a refusal does not help
            time.sleep(0)

    return lambda sim: beside(sim, app)


def wrap_in_tls() -> None:
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(socket.socket(), server_hostname="n1")


CASES |= {
    "unknown_host": refused(lambda: socket.create_connection(("bank.invalid", 80))),
    "real_socket": refused(_socket.socket),
    "udp": refused(lambda: socket.socket(type=socket.SOCK_DGRAM).sendto(b"", ("localhost", 9))),
    "pipe": refused(lambda: select.select([os.pipe()[0]], [], [], 1)),
    "real_thread": refused(lambda: _thread.start_new_thread(int, ())),
    "tls": refused(wrap_in_tls),
    "subprocess": refused(lambda: subprocess.run([sys.executable, "-c", ""], check=True)),
    "alarm": refused(lambda: signal.alarm(0)),
    "other_process": refused(lambda: os.kill(os.getpid() + 1, 0)),
    "c_library": lambda sim: beside(sim, lambda: __import__("psycopg")),
    "waiting_scenario": lambda sim: time.sleep(1),
    "unknown_fault": lambda sim: sim.faults.append("flood"),
    "no_program": lambda sim: None,
    "name_twice": lambda sim: sim.run("n1", print),
    "no_function": lambda sim: sim.run("app", "shop.py"),  # type: ignore[arg-type]
    "no_file": lambda sim: sim.program("app", "missing.py"),
}
