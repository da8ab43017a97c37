"""The test clusters' differences between Linux and macOS. They do not run on Windows."""

from __future__ import annotations

import errno
import os
import random
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

_UNASSIGNED_PORTS: Final = range(20_000, 32_768)
"""Ports below those that the system assigns to outgoing connections."""
_PORT_ATTEMPTS: Final = 200


def reserve_port(host: str) -> socket.socket:
    """Return a socket that keeps its port number free for a node, until it is closed."""
    if sys.platform != "linux":
        return _reserve_by_udp(host)
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((host, 0))  # only an explicit bind, like the node's, can now take it
    return reservation


def _reserve_by_udp(host: str) -> socket.socket:
    """Find a free TCP port, and hold the UDP port of that number, so that other clusters skip it.

    On macOS a bound TCP socket would keep the node from binding the same address.
    """
    for port in random.SystemRandom().sample(_UNASSIGNED_PORTS, _PORT_ATTEMPTS):
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        try:
            reservation.bind((host, port))
            with socket.socket() as probe:
                probe.bind((host, port))
        except OSError as error:
            reservation.close()
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            return reservation
    raise OSError(errno.EADDRINUSE, f"no free port on {host} in {_PORT_ATTEMPTS} attempts")


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process."""
    if sys.platform != "linux":
        return int(_process_field(pid, "rss")) * 1024
    pages = Path(f"/proc/{pid}/statm").read_text().split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def _process_field(pid: int, name: str) -> str:
    """Return one column of `ps` for a process; empty if there is no such process."""
    command = ["/bin/ps", "-o", f"{name}=", "-p", str(pid)]
    return subprocess.run(command, capture_output=True, text=True).stdout.strip()  # noqa: S603


def wait_until_stopped(pid: int) -> None:
    """Wait until a child process has reacted to SIGSTOP, or has exited."""
    if sys.platform == "linux":
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        return
    while _process_field(pid, "state")[:1] not in ("T", "Z", ""):  # stopped, zombie or gone
        time.sleep(0.005)
