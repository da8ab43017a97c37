"""A cluster of three real nodes for tests, with fault injection."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Final, Self

from ..client import Client, Forbidden, LeaseLost
from ..node.cli.local_cluster import HOST, NodePlace, ask
from ..replication.model.partitions import whole_of
from .local_node import LocalNode

NAMES: Final = ("n1", "n2", "n3")
SETTLE_S: Final = 60.0
"""The longest wait for nodes to follow a leader; a busy machine needs some seconds."""
POLL_S: Final = 0.01


class CuteCluster:
    """Nodes n1, n2 and n3, each in its own process on this machine.

    A fault is in effect when its method returns, and stays until `heal` undoes all faults. Clients
    can reach every running node, regardless of partitions. Methods that wait for nodes raise
    TimeoutError after a minute, or once too few nodes are left; its message says where the logs
    are.
    """

    def __init__(self, folder: Path) -> None:
        """Start the nodes with their data and logs in `folder`, and wait until all serve."""
        self._folder = folder
        self._ports = [_reserved_port() for _ in range(2 * len(NAMES))]
        numbers = (port.getsockname()[1] for port in self._ports)
        places = [
            NodePlace(name, next(numbers), next(numbers), f"{folder}/{name}") for name in NAMES
        ]
        self._nodes = {place.id: LocalNode(place, places) for place in places}
        self._clients: list[Client] = []
        self.is_harmed = False
        """True once any fault was injected, healed or not."""
        try:
            self._start()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the clients and kill the nodes."""
        self.close_clients()
        for node in self._nodes.values():
            node.kill()
        for port in self._ports:
            port.close()

    def close_clients(self) -> None:
        while self._clients:
            self._clients.pop().close()

    def clear(self) -> bool:
        """Close the clients, and remove all streams, groups and tokens.

        Return whether the cluster is then as good as new.
        """
        self.close_clients()
        if self.is_harmed or len(self._working()) < len(NAMES):
            return False
        # Immutable streams cannot be deleted, and a lease on the global order outlives its streams.
        with Client(self.urls) as log, suppress(Forbidden, LeaseLost):
            for stream in log.streams():
                if not stream.name.startswith("_") and whole_of(stream.name) == stream.name:
                    log.delete_stream(stream.name)
            for group in log.groups():
                log.delete_group(group.name)
            for token in log.tokens():
                log.revoke_token(token.name)
            nodes = log.cluster().nodes
            return [node.role for node in nodes if not node.drained] == ["voter"] * len(NAMES)
        return False

    @property
    def nodes(self) -> list[str]:
        return [*self._nodes]

    @property
    def urls(self) -> list[str]:
        """Addresses for clients, one per node, whether it runs or not."""
        return [node.place.http for node in self._nodes.values()]

    def client(self) -> Client:
        """Return a new client, which is closed when the test ends."""
        self._clients.append(Client(self.urls))
        return self._clients[-1]

    @property
    def leader(self) -> str:
        """The node that a majority follows; waits for one."""
        return self._wait_for_leader(with_all=False)

    def kill_leader(self) -> str:
        """Kill the node that leads, as `kill` does, and return its name."""
        leader = self.leader
        self.kill(leader)
        return leader

    def kill(self, node: str) -> None:
        """Kill the node as `kill -9` does; `restart` or `heal` brings it back."""
        self._harm(node).kill()

    def pause(self, node: str) -> None:
        """Freeze the node with its connections open, like a machine that hangs."""
        self._harm(node).pause()

    def partition(self, *sides: Iterable[str]) -> None:
        """Partition the network into the given sides; the remaining nodes form one more side.

        `partition([a], [b, c])`, `partition([a])` and `partition(a)` are the same. In
        `partition([a, b], [b, c])` only b reaches both other nodes.
        """
        named = [frozenset([side] if isinstance(side, str) else side) for side in sides]
        for name in frozenset[str]().union(*named):
            self._harm(name)
        named.append(frozenset(self._nodes).difference(*named))
        for name, node in self._nodes.items():
            heard = frozenset[str]().union(*(side for side in named if name in side))
            node.cut_off(self._nodes.keys() - heard)

    def shift_clock(self, node: str, seconds: float) -> None:
        """Set the node's wall clock `seconds` ahead of the true time; behind it if negative."""
        self._harm(node).shift_clock(seconds)

    def restart(self, node: str) -> None:
        """Stop the node gracefully if it runs, start it, and wait until it serves, if it can."""
        self._harm(node).stop()
        self._start(node)

    def wipe(self, node: str) -> None:
        """Kill the node, start it with an empty disk, and wait for it to catch up, if it can."""
        self._harm(node).kill()
        self._nodes[node].wipe()
        self._start(node)

    def heal(self) -> None:
        """Undo all faults, and wait until all nodes serve."""
        for node in self._nodes.values():
            node.resume()
            node.cut_off(())
            node.shift_clock(0)
        self._start()

    def _harm(self, node: str) -> LocalNode:
        if node not in self._nodes:
            raise ValueError(f"unknown node {node!r}: expected one of {', '.join(self._nodes)}")
        self.is_harmed = True
        return self._nodes[node]

    def _start(self, *names: str) -> None:
        """Start these nodes, or all; if one can lead, wait for the reachable nodes to follow."""
        for name in names or self._nodes:
            self._nodes[name].start()
        if self._can_have_leader():
            self._wait_for_leader(with_all=True)

    def _wait_for_leader(self, *, with_all: bool) -> str:
        """Return the node that a majority follows; with `with_all`, all nodes that it reaches."""
        deadline = time.monotonic() + SETTLE_S
        while True:
            answers = {name: ask(self._nodes[name].place) for name in self._working()}
            for leader in answers:
                reached = self._reached_by(leader)
                following = [
                    name for name in reached if answers[name][:2] == (HTTPStatus.OK, leader)
                ]
                if self._is_majority(following) and (following == reached or not with_all):
                    return leader
            have_ended = with_all and not self._can_have_leader()  # nodes that cannot start
            if have_ended or time.monotonic() > deadline:
                raise TimeoutError(f"nodes did not agree on a leader; logs are in {self._folder}")
            time.sleep(POLL_S)

    def _can_have_leader(self) -> bool:
        return any(self._is_majority(self._reached_by(name)) for name in self._nodes)

    def _working(self) -> list[str]:
        return [
            name for name, node in self._nodes.items() if node.is_running and not node.is_paused
        ]

    def _reached_by(self, name: str) -> list[str]:
        """Return the working nodes that this one reaches, itself included; none if it is down."""
        working = self._working()
        cut_off = self._nodes[name].cut_off_from
        return [other for other in working if other not in cut_off] if name in working else []

    def _is_majority(self, names: Sequence[str]) -> bool:
        return 2 * len(names) > len(self._nodes)


def _reserved_port() -> socket.socket:
    """Return a socket that reserves a port: only an explicit bind, like the node's, can take it."""
    port = socket.socket()
    port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    port.bind((HOST, 0))
    return port
