"""The adapter to pysyncobj, and the only module that imports it.

pysyncobj does three things for us:

- Elections. `SyncObj._onTick` starts one when the timer expires. `SyncObj.__onMessageReceived`
  grants and counts votes, and `SyncObj.__onBecomeLeader` appends the winner's no-op.
- The commit rule. `SyncObj._onTick` moves a leader's commit index to the last entry of the current
  term that a majority has, by `match_index`. The leader itself always counts.
- Check-quorum. `SyncObj._onTick` makes a leader step down if no majority has responded recently,
  by `responded_at`.

The rest of it loses acknowledged writes (`DESIGN.md` lists how). So `SyncObjAdapter` overrides its
other steps: each calls one of our `Hooks`, or is turned off.

What runs is private code of another project, so it is pinned by version and by the hash of each
method: an upstream change stops the import instead of changing what a commit means.
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, overload

import pysyncobj
import pysyncobj.syncobj as syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import Journal
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from ...storage.wal.wal import Wal
from ..config import Timing
from ..runtime import clock
from .fatal import Fatal
from .messages import TimeoutNow, Vote, VoteRequest

FOLLOWER: int = syncobj._RAFT_STATE.FOLLOWER
CANDIDATE: int = syncobj._RAFT_STATE.CANDIDATE
LEADER: int = syncobj._RAFT_STATE.LEADER

NOOP = bytes([syncobj._COMMAND_TYPE.NO_OP])
COMMAND = bytes([syncobj._COMMAND_TYPE.REGULAR])
MEMBERS = bytes([syncobj._COMMAND_TYPE.MEMBERSHIP])
"""First byte of an entry's payload; pysyncobj writes the no-op of a new leader itself."""

CLOCK = (syncobj, "monotonicTime")
RANDOM = (syncobj, "random")
"""Where pysyncobj gets its time and its randomness; the simulator replaces both."""

syncobj.monotonicTime = clock.now  # implemented in C, and so faster than pysyncobj's clock


class Peer(Node):  # type: ignore[misc]
    """A node, compared by identity: there is one object for each id.

    `Node`'s own comparison runs Python code, dozens of times for a small append.
    """

    __eq__ = object.__eq__
    __ne__ = object.__ne__
    __hash__ = object.__hash__
    id = property(attrgetter("_id"))


class UpstreamField[T](property):
    """A property that exposes a name-mangled private field of SyncObj.

    A property over `attrgetter` runs no Python code when it is read, a hundred times a tick.
    """

    def __init__(self, name: str) -> None:
        key = f"_SyncObj__{name}"
        self._key = key
        super().__init__(attrgetter(key), lambda instance, value: setattr(instance, key, value))

    def __set_name__(self, owner: type, name: str) -> None:
        """Default the field to None: SyncObj's constructor reads all of `dir(self)` early."""
        setattr(owner, self._key, None)

    if TYPE_CHECKING:

        @overload
        def __get__(self, instance: None, owner: type) -> UpstreamField[T]: ...
        @overload
        def __get__(self, instance: Any, owner: type | None = None) -> T: ...
        def __get__(self, instance: Any, owner: type | None = None) -> Any: ...
        def __set__(self, instance: object, value: T) -> None: ...


@dataclass(frozen=True, slots=True)
class Hooks:
    """Our code that pysyncobj calls."""

    run_pre_vote: Callable[[], bool]
    """Called on each tick after the election timer has expired; True starts an election."""
    request_vote: Callable[[Peer, int, int, int], None]
    """Sends a vote request, given the term and the last entry's index and term."""
    grant_vote: Callable[[Peer, int], None]
    """Sends this node's vote in a term."""
    on_new_term: Callable[[], None]
    """Called when a later term has been written to the log, before its fsync."""
    begin_leadership: Callable[[], None]
    """Called when an election is won, just before the no-op is appended."""
    on_noop_appended: Callable[[], None]
    end_leadership: Callable[[], None]
    send_heartbeats: Callable[[], None]
    apply_committed: Callable[[], None]


class SyncObjAdapter(SyncObj):  # type: ignore[misc]
    """The Raft state that pysyncobj keeps, and the rules that it runs, under the paper's names.

    `election_timeout(random_s, leader)` turns pysyncobj's random timeout into the one to use.
    """

    term = UpstreamField[int]("raftCurrentTerm")
    voted_for = UpstreamField["str | None"]("votedForNodeId")
    role = UpstreamField[int]("raftState")
    """`FOLLOWER`, `CANDIDATE` or `LEADER`."""
    leader = UpstreamField["Peer | None"]("raftLeader")
    other_voters = UpstreamField[set[Peer]]("otherNodes")
    election_deadline = UpstreamField[float]("raftElectionDeadline")
    commit_index = UpstreamField[int]("raftCommitIndex")
    match_index = UpstreamField[dict[Peer, int]]("raftMatchIndex")
    """The input of the commit rule."""
    responded_at = UpstreamField[dict[Peer, float]]("lastResponseTime")
    """The input of check-quorum."""
    next_heartbeat_at = UpstreamField[float]("newAppendEntriesTime")
    _journal = UpstreamField[Journal]("raftLog")
    _needs_dump = UpstreamField[bool]("needLoadDumpFile")

    def __init__(
        self,
        node: Peer,
        *,
        timing: Timing,
        wal: Wal,
        commit_index: int,
        election_timeout: Callable[[float, Peer | None], float],
    ) -> None:
        self.is_leader = False
        self._wal = wal
        self._timing = timing
        self._election_timeout = election_timeout
        conf = SyncObjConf(autoTick=False, appendEntriesUseBatch=True, **_timeout_settings(timing))
        super().__init__(node, [], conf, transport=_Transport(self._send))
        self._poller = _NoSockets()
        self._needs_dump = False
        self._journal = _Journal(wal, on_new_term=lambda: self._hooks.on_new_term())
        self.term = wal.term
        self.voted_for = wal.vote
        self.commit_index = commit_index

    def attach(self, hooks: Hooks) -> None:
        """Set the hooks, before the first tick. Their owners need the adapter to exist first."""
        self._hooks = hooks

    def update_timing(self) -> None:
        """Pass the changed `timing` to pysyncobj."""
        for name, period_s in _timeout_settings(self._timing).items():
            setattr(self.conf, name, period_s)

    # ---- what we call in pysyncobj

    tick: Callable[..., None] = SyncObj._onTick
    """Run the election timer, the commit rule, check-quorum, apply and heartbeats, in order."""

    def election_timeout_s(self) -> float:
        """Return a new random election timeout."""
        return self._SyncObj__generateRaftTimeout()

    def on_vote_request(self, candidate: Peer, request: VoteRequest) -> None:
        """Adopt a newer term. Grant the term's one vote if the candidate's log is up to date."""
        message = {
            "type": "request_vote",
            "term": request.term,
            "last_log_index": request.last_index,
            "last_log_term": request.last_term,
        }
        self._SyncObj__onMessageReceived(candidate, message)

    def count_vote(self, voter: Peer, vote: Vote) -> None:
        """Count a vote, even a duplicate, and become the leader at a simple majority."""
        self._SyncObj__onMessageReceived(voter, {"type": "response_vote", "term": vote.term})

    def on_timeout_now(self, leader: Peer, message: TimeoutNow) -> None:
        """Make the election timer expire, for a leadership transfer."""
        self._SyncObj__onMessageReceived(leader, {"type": "timeout_now", "term": message.term})

    def enter_term(self, term: int) -> None:
        """Move to the later `term`, in which this node has not voted."""
        self._SyncObj__setCurrentTerm(term, None)

    def become_follower(self) -> None:
        self._SyncObj__setState(FOLLOWER)

    def step_down(self, newer_term: int | None = None) -> None:
        """Become a follower that knows no leader, in this term or a newer one."""
        if newer_term is not None:
            self.enter_term(newer_term)
        self.become_follower()
        self.leader = None

    # ---- what pysyncobj calls in our code

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        return self._election_timeout(super()._SyncObj__generateRaftTimeout(), self.leader)

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        return self._hooks.run_pre_vote()

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        self._hooks.begin_leadership()
        super()._SyncObj__onBecomeLeader()
        self._hooks.on_noop_appended()

    def _SyncObj__setState(self, role: int) -> None:  # noqa: N802
        was_leader = self.is_leader
        super()._SyncObj__setState(role)
        self.is_leader = role == LEADER
        if was_leader and not self.is_leader:
            self.election_deadline = clock.now() + self.election_timeout_s()
            self._hooks.end_leadership()

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self.next_heartbeat_at = clock.now() + self._timing.append_period_s
        self._hooks.send_heartbeats()

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        self._hooks.apply_committed()
        return False  # True would ask for heartbeats at once

    def _SyncObj__getEntries(self, index: int, count: int) -> list[tuple[bytes, int, int]]:  # noqa: N802
        """Return an entry without its payload: the commit rule needs only the term."""
        return [(b"", index, self._wal.term_at(index))]

    def _send(self, node: Peer, message: dict[str, Any]) -> None:
        kind = message["type"]
        if kind == "request_vote":
            self._hooks.request_vote(
                node, message["term"], message["last_log_index"], message["last_log_term"]
            )
        elif kind == "response_vote":
            self._hooks.grant_vote(node, message["term"])
        else:
            raise AssertionError(f"upstream pysyncobj code that sends {kind} must not run")

    # ---- what is turned off

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Do nothing: there is no command queue, `propose` appends at once."""

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Do nothing: checkpoints decide what the log may drop."""

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        raise Fatal("pysyncobj's snapshots must not be loaded")


def _timeout_settings(timing: Timing) -> dict[str, float]:
    """Return the Raft timeouts in `timing`, keyed by pysyncobj's setting names."""
    return {
        "appendEntriesPeriod": timing.append_period_s,
        "raftMinTimeout": timing.election_timeout_s_min,
        "raftMaxTimeout": timing.election_timeout_s_max,
        "leaderFallbackTimeout": timing.check_quorum_s,
        "connectionTimeout": max(3.5, timing.election_timeout_s_max),
    }


class _Transport(Transport):  # type: ignore[misc]
    """The transport that pysyncobj sees. It passes each message to a function."""

    def __init__(self, send: Callable[[Peer, dict[str, Any]], None]) -> None:
        super().__init__(None, None, None)
        self._send = send

    def send(self, node: Peer, message: dict[str, Any]) -> bool:
        self._send(node, message)
        return True


class _NoSockets:
    """A no-op replacement for pysyncobj's poller; the transport handles all sockets."""

    def poll(self, timeout: float) -> None:
        """Return at once."""


class _Journal(Journal):  # type: ignore[misc]
    """The write-ahead log as pysyncobj sees it. It reads the end, and writes term, vote and no-ops.

    The base class's methods that would rewrite the log raise NotImplementedError.
    """

    def __init__(self, wal: Wal, on_new_term: Callable[[], None]) -> None:
        self._wal = wal
        self._on_new_term = on_new_term

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._wal.append(idx, term, command)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        is_new_term = term != self._wal.term
        self._wal.set_hard_state(term, votedForNodeId)
        if is_new_term:
            self._on_new_term()

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """Store nothing: after a restart the leader sends the commit index."""

    def __getitem__(self, item: int) -> tuple[bytes, int, int]:
        if item == -1:
            return (b"", self._wal.last_index, self._wal.last_term)
        raise IndexError(f"only the last log entry can be read by subscript, got {item}")


# ---- the pin

VERSION = "0.3.17"
RELEASED = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"
"""SHA-256 of the file `syncobj.py`. Where it matches, a start need not hash each method."""

KEPT_METHODS = {
    "__init__": "09df12cd7fd7d727",
    "_onTick": "cc9eb08232d005ba",
    "doTick": "bef78c2ba06d784b",
    "_SyncObj__onMessageReceived": "ddfe34b6c0282179",
    "_SyncObj__onBecomeLeader": "5a3fd97bc17dc1cf",
    "_SyncObj__setCurrentTerm": "0ad5bf456ac06bd3",
    "_SyncObj__setState": "2c1f239f7bd79b39",
    "_SyncObj__onLeaderChanged": "53b7685e1d897887",
    "_SyncObj__generateRaftTimeout": "92ed37d3620e781a",
    "_SyncObj__getCurrentLogIndex": "e5af22ca246686bd",
    "_SyncObj__getCurrentLogTerm": "1cb8867e6a13d397",
}
"""SHA-256 (first 16 hex digits) of the source of every upstream method that still runs."""


def is_released(method: str) -> bool:
    """Return whether SyncObj's method is the one defined in `syncobj.py`, not a patch."""
    code = getattr(SyncObj, method).__code__
    name = f"SyncObj.{method.removeprefix('_SyncObj')}"
    return (code.co_filename, code.co_qualname) == (syncobj.__file__, name)


def fingerprint(method: str) -> str:
    source = inspect.getsource(getattr(SyncObj, method))
    return hashlib.sha256(source.encode()).hexdigest()[:16]


def check_upstream() -> None:
    """Raise ImportError unless pysyncobj is byte for byte the code this package was tested with."""
    if pysyncobj.version.VERSION != VERSION:
        raise ImportError(
            f"pysyncobj {VERSION} is required, but {pysyncobj.version.VERSION} is installed"
        )
    file = Path(syncobj.__file__).read_bytes()
    untouched = hashlib.sha256(file).hexdigest() == RELEASED
    changed = [
        name
        for name, known in KEPT_METHODS.items()
        if not (untouched and is_released(name)) and fingerprint(name) != known
    ]
    if changed:
        raise ImportError(f"pysyncobj was modified: {', '.join(changed)}")


check_upstream()
