"""Access to pysyncobj's private fields and constants, and the check that its code is unchanged.

`RaftCore` replaces most of pysyncobj 0.3.17 from a subclass and keeps its election skeleton: the
election timer, vote granting and counting, term and vote bookkeeping, the commit count and check-
quorum. What is kept is private code of another project, so it is pinned by version and by the hash
of every method that still runs: an upstream change stops the import instead of changing what a
commit means. The released file's own hash is known too; where it matches, a start need not look at
each method.

`elections.py`, `following.py`, `leading.py` and `core.py` depend on these internals too: they call
and override pysyncobj's private methods.
"""

from __future__ import annotations

import hashlib
import inspect
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

import pysyncobj
import pysyncobj.syncobj as syncobj
from pysyncobj import SyncObj
from pysyncobj.node import Node

from ..runtime import clock

T = TypeVar("T")

VERSION = "0.3.17"

FOLLOWER: int = syncobj._RAFT_STATE.FOLLOWER
CANDIDATE: int = syncobj._RAFT_STATE.CANDIDATE
LEADER: int = syncobj._RAFT_STATE.LEADER

NOOP = bytes([syncobj._COMMAND_TYPE.NO_OP])
COMMAND = bytes([syncobj._COMMAND_TYPE.REGULAR])
MEMBERS = bytes([syncobj._COMMAND_TYPE.MEMBERSHIP])
"""First byte of an entry's payload; pysyncobj writes the no-op of a new leader itself."""

RELEASED = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"
"""SHA-256 of the file `syncobj.py`."""

KEPT_METHODS = {
    "__init__": "09df12cd7fd7d727",
    "_onTick": "cc9eb08232d005ba",
    "doTick": "bef78c2ba06d784b",
    "_SyncObj__onMessageReceived": "ddfe34b6c0282179",
    "_SyncObj__onBecomeLeader": "5a3fd97bc17dc1cf",
    "_SyncObj__onNodeConnected": "2655afb481b4c69b",
    "_SyncObj__onNodeDisconnected": "a81c0475ba2218cc",
    "_SyncObj__setCurrentTerm": "0ad5bf456ac06bd3",
    "_SyncObj__setState": "2c1f239f7bd79b39",
    "_SyncObj__onLeaderChanged": "53b7685e1d897887",
    "_SyncObj__generateRaftTimeout": "92ed37d3620e781a",
    "_SyncObj__getCurrentLogIndex": "e5af22ca246686bd",
    "_SyncObj__getCurrentLogTerm": "1cb8867e6a13d397",
}
"""SHA-256 (first 16 hex digits) of the source of every upstream method that still runs."""


class Peer(Node):  # type: ignore[misc]
    """A node, compared by identity: there is one object for each id.

    `Node`'s own comparison runs Python code, dozens of times for a small append.
    """

    __eq__ = object.__eq__
    __ne__ = object.__ne__
    __hash__ = object.__hash__
    id = property(attrgetter("_id"))


class UpstreamField(property, Generic[T]):
    """A property that exposes a name-mangled private field of SyncObj.

    A property over `attrgetter` runs no Python code when it is read, a hundred times a tick.
    """

    def __init__(self, name: str) -> None:
        self._key = key = f"_SyncObj__{name}"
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


syncobj.monotonicTime = clock.now
"""pysyncobj's clock, replaced by `clock.now`, which is implemented in C and so is faster."""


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
