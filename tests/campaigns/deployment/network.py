"""The campaign's own network: a bridge, and a namespace for each container. No route leaves it."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

HOST: Final = "10.77.0.1"
SERVICES: Final = "10.78.0.0/24"
_INSIDE: Final = "DEPLOYMENT_IS_ISOLATED"
Routes = Mapping[tuple[str, int], Sequence[str]]
"""The targets, each `ADDRESS:PORT`, of connections to an address and port."""


def isolate() -> None:
    """Restart this program in new namespaces. All its processes and mounts end with it."""
    if _INSIDE not in os.environ:
        unshare = ("unshare", "--net", "--pid", "--mount-proc", "--kill-child")
        kept = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
        os.execvpe("unshare", [*unshare, *sys.orig_argv], kept | {_INSIDE: "1", "LANG": "C.UTF-8"})


class Network:
    def __init__(self) -> None:
        assert _INSIDE in os.environ, "expected a process that `isolate` has started"
        self._numbers = itertools.count(250)
        self._routes: dict[str, Routes] = {}
        self._lock = threading.Lock()
        _shell(f"""
            mount --mkdir -t tmpfs namespaces /run/netns
            ip link set lo up
            ip link add hub address 02:00:00:00:00:01 up type bridge
            ip address add {HOST}/16 dev hub
            ip route add {SERVICES} dev hub
            iptables -A FORWARD -d {SERVICES} -p tcp -j REJECT --reject-with tcp-reset
        """)
        for name in ("ip_forward", "conf/all/route_localnet"):
            Path("/proc/sys/net/ipv4", name).write_text("1")

    def attach(self) -> str:
        """Create a namespace, and return its address, which is new and also its name."""
        high, low = divmod(next(self._numbers), 250)
        address = f"10.77.{high}.{low + 1}"
        _shell(f"""
            ip netns add {address}
            ip link add v{address} master hub up type veth peer name eth0 netns {address}
            ip -n {address} link set lo up
            ip -n {address} link set eth0 up
            ip -n {address} address add {address}/16 dev eth0
            ip -n {address} route add {SERVICES} via {HOST}
        """)
        return address

    def detach(self, address: str) -> None:
        _shell(f"ip link delete v{address}; ip netns delete {address}")

    def forward(self, owner: str, routes: Routes) -> None:
        """Replace the routes of `owner`. Each new connection goes to a random target."""
        with self._lock:
            if self._routes.get(owner) == routes:
                return
            self._routes[owner] = routes
            rules = [
                f"-A {chain} -d {address} -p tcp --dport {port} -m statistic --mode random"
                f" --probability {1 / (len(targets) - number)} -j DNAT --to {target}"
                for owned in self._routes.values()
                for (address, port), targets in owned.items()
                for number, target in enumerate(targets)
                for chain in ("PREROUTING", "OUTPUT")
            ]
            rules.append("-A POSTROUTING -m conntrack --ctstate DNAT -j MASQUERADE")
            table = "\n".join(["*nat", *rules, "COMMIT", ""])
            subprocess.run(["iptables-restore"], input=table, text=True, check=True)


def _shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)
