"""Nodes in separate network namespaces, with network faults between them.

    node namespaces   10.77.0.1, 10.77.0.2, …  each with one end of a veth pair
    hub namespace     10.77.0.254 on the bridge that holds the other ends; clients run here

None of this is connected to the host's network. Faults are firewall rules on the receiving side,
and affect only traffic between nodes: clients always reach every node, even a partitioned leader.
"""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from .programs import why_missing

CLONE_NEWNET: Final = 0x40000000
FRAME_BYTES: Final = "65000"
_PREFIX: Final = "cute"
_OWNED: Final = re.compile(rf"{_PREFIX}-(\d+)-")
_numbers = itertools.count()


def why_not() -> str | None:
    """Return the reason why network namespaces are unavailable here, or None."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if reason := why_missing("ip", "nsenter", "setpriv", "iptables-restore"):
        return reason
    try:
        with closing(Network(["probe"])) as network:
            network.lose(0.5, ("probe", "probe"))
    except (OSError, subprocess.CalledProcessError) as error:
        return f"no network namespaces with a firewall here: {error}"
    return None


class Network:
    """The namespaces and their bridge. If setup fails, cleans up and raises CalledProcessError."""

    def __init__(self, names: Iterable[str]) -> None:
        _sweep()
        token = f"{_PREFIX}-{os.getpid()}-{next(_numbers)}"
        self.hosts = {name: f"10.77.0.{number}" for number, name in enumerate(names, 1)}
        self._hub = f"{token}-hub"
        self._spaces = {name: f"{token}-{name}" for name in self.hosts}
        self._losses: dict[tuple[str, str], float] = {}
        self._lines: list[subprocess.Popen[bytes]] = []
        try:
            self._build()
        except BaseException:
            self.close()
            raise

    def file(self, name: str | None = None) -> str:
        """Return the path of the node's namespace, or the hub's."""
        return f"/run/netns/{self._spaces[name] if name else self._hub}"

    def prefix(self, name: str | None = None) -> tuple[str, ...]:
        """Return a prefix that runs a command in the node's namespace, or the hub's, and ends it if
        this process is killed."""
        enter = ("nsenter", f"--net={self.file(name)}")
        return (*enter, "setpriv", "--pdeathsig", "KILL")

    @contextmanager
    def entered(self, name: str | None = None) -> Iterator[None]:
        """Switch this thread to the node's network namespace, or the hub's, during the block."""
        with open("/proc/thread-self/ns/net") as home, open(self.file(name)) as there:
            _enter(there.fileno())
            _renew_thread_pool()
            try:
                yield
            finally:
                _enter(home.fileno())
                _renew_thread_pool()

    def move_away(self, name: str, round_trip_s: float) -> None:
        """Put one node behind a high-latency link, for other nodes and clients alike."""
        self._in_hub("link", "add", "far", "type", "bridge")
        for tap, bridge in (("near-end", "bridge"), ("far-end", "far")):
            self._in_hub("tuntap", "add", tap, "mode", "tap")
            self._in_hub("link", "set", tap, "mtu", FRAME_BYTES, "master", bridge, "up")
        for number, (each, space) in enumerate(self._spaces.items(), 1):
            bridge = "far" if each == name else "bridge"
            self._in_hub("link", "set", f"port{number}", "mtu", FRAME_BYTES, "master", bridge)
            _run("ip", "-n", space, "link", "set", "eth0", "mtu", FRAME_BYTES)
        self._in_hub("link", "set", "far", "up")
        self._start_line("near-end", "far-end", str(round_trip_s / 2))

    def slow_down(self, name: str, mbit: float, round_trip_s: float) -> None:
        """Put a namespace behind a link of its own, with this rate each way and TCP's CUBIC."""
        far, port = f"{name}-far", f"port{[*self.hosts].index(name) + 1}"
        self._in_hub("link", "add", far, "up", "type", "bridge")
        self._in_hub("link", "set", port, "master", far)
        for tap, bridge in ((f"{name}-up", "bridge"), (f"{name}-down", far)):
            self._in_hub("tuntap", "add", tap, "mode", "tap")
            self._in_hub("link", "set", tap, "master", bridge, "up")
        cubic = ("congctl", "cubic")
        self._in_hub("route", "add", self.hosts[name], "dev", "bridge", *cubic)
        _run("ip", "-n", self._spaces[name], "route", "add", "10.77.0.254", "dev", "eth0", *cubic)
        self._start_line(f"{name}-up", f"{name}-down", str(round_trip_s / 2), str(mbit * 125_000))

    def _start_line(self, *arguments: str) -> None:
        program = (sys.executable, "-P", str(Path(__file__).with_name("long_line.py")))
        self._lines.append(subprocess.Popen([*self.prefix(), *program, *arguments]))

    def allow_only_port(self, name: str, port: int) -> None:
        """Drop the namespace's TCP packets to all other ports of other hosts."""
        rule = f"-A OUTPUT -o eth0 -p tcp ! --dport {port} -j DROP"
        _run(*self.prefix(name), "iptables-restore", stdin=f"*filter\n{rule}\nCOMMIT\n")

    def let_line_yield(self) -> None:
        """Run the link's delay program at idle priority."""
        for line in self._lines:
            os.sched_setscheduler(line.pid, os.SCHED_IDLE, os.sched_param(0))

    def bytes_from_afar(self) -> int:
        """Return the number of bytes received over the high-latency link so far."""
        return self._received_bytes("near-end")

    def bytes_carried(self, name: str) -> tuple[int, int]:
        """Return the bytes that a slow link has carried from its namespace, and to it."""
        return self._received_bytes(f"{name}-up"), self._received_bytes(f"{name}-down")

    def _received_bytes(self, tap: str) -> int:
        asked = ("ip", "-n", self._hub, "-json", "-stats", "link", "show", tap)
        (link,) = json.loads(subprocess.run(asked, check=True, capture_output=True).stdout)
        return int(link["stats64"]["rx"]["bytes"])

    def cut(self, *ways: tuple[str, str]) -> None:
        """Drop all packets in the given directions, each a pair (sender, receiver)."""
        self.lose(1.0, *ways)

    def lose(self, share: float, *ways: tuple[str, str]) -> None:
        """Drop this share of the packets at random in the given directions (sender, receiver)."""
        self._losses |= dict.fromkeys(ways, share)
        self._apply({receiver for _, receiver in ways})

    def both_ways(self, name: str, *others: str) -> list[tuple[str, str]]:
        """Return the (sender, receiver) pairs between `name` and `others`, by default all nodes."""
        return self.ways_from(name, *others) + [way[::-1] for way in self.ways_from(name, *others)]

    def ways_from(self, name: str, *others: str) -> list[tuple[str, str]]:
        return [(name, other) for other in others or self.hosts if other != name]

    def heal(self) -> None:
        touched = {receiver for _, receiver in self._losses}
        self._losses.clear()
        self._apply(touched)

    def close(self) -> None:
        """Remove the namespaces; the veth pairs and the bridge go with them."""
        for line in self._lines:
            line.kill()
            line.wait()
        for space in [*self._spaces.values(), self._hub]:
            if os.path.exists(f"/run/netns/{space}"):
                subprocess.run(["ip", "netns", "del", space], check=False, capture_output=True)

    def _build(self) -> None:
        _run("ip", "netns", "add", self._hub)
        self._in_hub("link", "set", "lo", "up")
        # Without an address of its own, a bridge changes it as ports come and go.
        self._in_hub("link", "add", "bridge", "address", "02:00:00:00:00:fe", "type", "bridge")
        self._in_hub("addr", "add", "10.77.0.254/24", "dev", "bridge")
        self._in_hub("link", "set", "bridge", "up")
        for number, (name, host) in enumerate(self.hosts.items(), 1):
            space = self._spaces[name]
            _run("ip", "netns", "add", space)
            pair = ("link", "add", f"port{number}", "type", "veth")
            self._in_hub(*pair, "peer", "name", "eth0", "netns", space)
            self._in_hub("link", "set", f"port{number}", "master", "bridge", "up")
            _run("ip", "-n", space, "link", "set", "lo", "up")
            _run("ip", "-n", space, "addr", "add", f"{host}/24", "dev", "eth0")
            _run("ip", "-n", space, "link", "set", "eth0", "up")

    def _in_hub(self, *words: str) -> None:
        _run("ip", "-n", self._hub, *words)

    def _apply(self, receivers: Iterable[str]) -> None:
        """Apply the receivers' firewall rules, atomically for each node."""
        for receiver in receivers:
            rules = [
                f"-A INPUT -s {self.hosts[sender]} {_chance(share)}-j DROP"
                for (sender, to), share in self._losses.items()
                if to == receiver
            ]
            table = "\n".join(["*filter", ":INPUT ACCEPT", *rules, "COMMIT", ""])
            _run(*self.prefix(receiver), "iptables-restore", stdin=table)


def _sweep() -> None:
    """Remove the namespaces that killed processes left behind."""
    for space in os.listdir("/run/netns") if os.path.isdir("/run/netns") else ():
        if (owner := _OWNED.match(space)) and not os.path.exists(f"/proc/{owner[1]}"):
            subprocess.run(["ip", "netns", "del", space], check=False, capture_output=True)


def _chance(share: float) -> str:
    return "" if share >= 1 else f"-m statistic --mode random --probability {share:.4f} "


def _renew_thread_pool() -> None:
    """Replace the loop's thread pool: its threads stay in the namespace in which they started."""
    with suppress(RuntimeError):  # no loop is running
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor())


def _enter(descriptor: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(descriptor, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "setns")


def _run(*words: str, stdin: str | None = None) -> None:
    subprocess.run(words, input=stdin, check=True, capture_output=True, text=True)
