"""The simulated operating system, adapted to nodes and tests that share one process."""

import logging
import os
import signal
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final, NoReturn

from cute_logger.testing.sim.system import determinism
from cute_logger.testing.sim.system.install import REFUSED_LIBRARIES, install
from cute_logger.testing.sim.system.kernel import kernel

SYNC_S: Final = 0.001
"""Mean virtual duration of an fsync."""

# The real functions.
exit_process: Final = os._exit
handle_signal: Final = signal.signal
set_timer: Final = signal.setitimer


def install_system() -> None:
    """Replace the real system. Call this before anything has imported asyncio."""
    streams = sys.stdin, sys.stdout, sys.stderr
    install()
    sys.stdin, sys.stdout, sys.stderr = streams  # pytest captures them
    logging.root.setLevel(logging.WARNING)
    determinism.reseed(0)
    vars(os).update(fsync=_sync, fdatasync=_sync)
    _hide_real_resources()
    _refuse_librdkafka_at_first_use()


def _sync(file: Any) -> None:
    """Let other threads run, as during an fsync. No test loses power, so nothing is flushed."""
    os.fstat(file if isinstance(file, int) else file.fileno())  # fails if it is closed
    if kernel.process is not kernel.outside:
        kernel.sleep(kernel.delay_s(SYNC_S))


def _hide_real_resources() -> None:
    runtime = "cute_logger.replication.runtime"
    vars(import_module(f"{runtime}.clock")).update(cpu_s=lambda: 0.0)
    vars(import_module(f"{runtime}.mapped_reads")).update(page_faults=lambda: 0)
    vars(import_module(f"{runtime}.memory")).update(_resident_bytes=lambda: 0)


def _refuse_librdkafka_at_first_use() -> None:
    """Let a file import `confluent_kafka`, so that its other tests can be simulated."""

    def refuse(*_: object, **__: object) -> NoReturn:
        kernel.refuse("confluent_kafka opens real sockets")

    del REFUSED_LIBRARIES["confluent_kafka"]
    if find_spec("confluent_kafka") is not None:
        vars(import_module("confluent_kafka")).update(Producer=refuse, Consumer=refuse)
        vars(import_module("confluent_kafka.admin")).update(AdminClient=refuse)
