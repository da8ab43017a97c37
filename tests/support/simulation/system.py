"""The simulated operating system, adapted to nodes and tests that share one process."""

import ctypes
import logging
import os
import signal
import socket
import sys
import time
import tracemalloc
import warnings
from collections import Counter
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final, NamedTuple

from cute_logger.testing.sim.system import determinism, tcp
from cute_logger.testing.sim.system import kernel as kernel_module
from cute_logger.testing.sim.system.install import REFUSED_LIBRARIES, blocked_call, install
from cute_logger.testing.sim.system.kernel import kernel
from cute_logger.testing.sim.system.tcp import SPLIT_SHARE


class Pace(NamedTuple):
    """The typical durations in one schedule."""

    packet_s: float = tcp.LATENCY_S
    sync_s: float = 0.001
    wake_s: float = kernel_module.WAKE_S
    """The longest delay until a woken thread runs."""


PACES: Final = (
    Pace(),
    Pace(packet_s=20e-6, sync_s=0.004),  # loopback with a slow disk
    Pace(packet_s=20e-6, sync_s=50e-6, wake_s=0.001),  # a busy processor
    Pace(packet_s=0.002, sync_s=50e-6),  # a slow network
)
"""The paces that successive schedules take in turn; each lets other events overtake."""
WALL_START_S: Final = 1_790_000_000
"""The date at which a test begins. It is in the past, so real files are always newer."""
PR_SET_PDEATHSIG: Final = 1
FIRST_NUMBER: Final = 1 << 20
"""The kernel's first serial number in each test, above those that imports have taken."""

_sync_s = Pace().sync_s
_hashed: Final[Counter[str]] = Counter()
"""The number of objects that the running test has hashed, by the name of their class."""

# The real functions.
exit_process: Final = os._exit
handle_signal: Final = signal.signal
set_timer: Final = signal.setitimer


def end_with_parent() -> None:
    """Have Linux kill this process when its parent ends, even in the middle of a test."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    handle_signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the parent


def install_system() -> None:
    """Replace the real system. Call this before anything has imported asyncio."""
    streams = sys.stdin, sys.stdout, sys.stderr
    install()
    sys.stdin, sys.stdout, sys.stderr = streams  # pytest captures them
    logging.root.setLevel(logging.WARNING)
    determinism.reseed(0)
    vars(determinism).update(WALL_START_S=WALL_START_S, new_hash=_new_hash)
    vars(os).update(fsync=_sync, fdatasync=_sync)
    _warn_of_unclosed_sockets()

    from cute_logger.testing.sim.nodes import hide_real_resources  # it imports asyncio

    hide_real_resources()
    _refuse_what_stays_real()
    _refuse_librdkafka_at_first_use()


def reset_system(seed: int, pace: Pace) -> None:
    """Give the system the same state for each test. The previous one has left nothing running."""
    global _sync_s
    scheduler = kernel.scheduler
    scheduler.clear()
    scheduler.now = 0.0
    scheduler.steps = 0
    scheduler.is_over = False
    kernel.processes[:] = [kernel.outside]
    kernel._number = FIRST_NUMBER
    tcp.last_listener.clear()
    vars(tcp).update(LATENCY_S=pace.packet_s, SPLIT_SHARE=SPLIT_SHARE)
    vars(kernel_module).update(WAKE_S=pace.wake_s)
    _sync_s = pace.sync_s
    _hashed.clear()
    determinism.reseed(seed)


def deliver_writes_whole() -> None:
    """Split no write in the rest of this test."""
    vars(tcp).update(SPLIT_SHARE=0.0)


def _new_hash(thing: object) -> int:
    """Count each class by itself: lasting objects get their hash in whichever test runs first."""
    name = type(thing).__qualname__
    _hashed[name] += 1
    return hash(name) % FIRST_NUMBER + _hashed[name]


def _sync(file: Any) -> None:
    """Give the file the simulated time, and let other threads run. No test loses power."""
    now_ns = time.time_ns()
    os.utime(file if isinstance(file, int) else file.fileno(), ns=(now_ns, now_ns))
    if kernel.process is not kernel.outside:
        kernel.sleep(kernel.delay_s(_sync_s))


def _warn_of_unclosed_sockets() -> None:
    """Have sockets warn when they are collected while open, as real ones do."""
    release = socket.socket.__del__

    def warn_and_release(collected: socket.socket) -> None:
        is_open = collected.fileno() != -1
        description = repr(collected)
        release(collected)
        if is_open:
            warnings.warn(f"unclosed {description}", ResourceWarning, stacklevel=1)

    socket.socket.__del__ = warn_and_release


def _refuse_what_stays_real() -> None:
    """Refuse the tests that the simulation could run, but in which it would prove nothing."""
    vars(tracemalloc).update(start=blocked_call("memory is not simulated"))
    vars(signal).update(raise_signal=blocked_call("signals are not simulated"))
    vars(os).update(kill=blocked_call("signals are not simulated"))
    vars(sys).update(setprofile=blocked_call("a profile of one thread is not simulated"))
    vars(time).update(process_time=blocked_call("CPU time is not simulated"))


def _refuse_librdkafka_at_first_use() -> None:
    """Let a file import `confluent_kafka`, so that its other tests can be simulated."""
    refuse = blocked_call("confluent_kafka opens real sockets")
    del REFUSED_LIBRARIES["confluent_kafka"]
    if find_spec("confluent_kafka") is not None:
        vars(import_module("confluent_kafka")).update(Producer=refuse, Consumer=refuse)
        vars(import_module("confluent_kafka.admin")).update(AdminClient=refuse)
