"""Cluster membership, as the log records it.

A config entry carries the whole list. The newest one in the log is in force, committed or not,
until it is truncated. Before the first one, the settings apply (`--cluster`).

A voter is a node with its disk: an id *and* a disk id, generated when its data folder is created. A
node that comes back under its old id with an empty disk is another voter. It replaces the old one
by two changes, as any other node would; the first one takes the old one out of the count. A voter
whose disk id is not known yet counts in the size of a majority, but cannot vote.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import msgspec
import xxhash

from ...storage.folder.node_mark import Succession
from ..config import Port, address_text
from ..errors import BadEntry, MembershipConflict
from ..levels import FIRST_LEVEL
from .commit_marks import CommitMarks
from .messages import CommitMark, Hello

LEARNER, VOTER = "learner", "voter"
FORMER_MAX = 1000
"""Number of removed nodes that a config remembers, at most."""
SUCCESSIONS_MAX = 16
"""Number of replaced clusters that a config remembers, at most."""
FORMER_VOTERS_MAX = 16
"""Number of former voters that a recovered cluster dials, at most."""
_NAMING_FIELDS = 6
"""The number of leading `Member` fields hashed into the cluster id; every version has them."""


class Member(msgspec.Struct, frozen=True, array_like=True):
    id: str
    host: str
    port: Port
    """Port on which the node listens for its peers."""
    is_voter: bool = True
    disk_id: str | None = msgspec.field(default=None, name="incarnation")  # as dumps name it
    """The id of the member's data folder; None until the leader has heard from the node."""
    becomes_voter: bool = False
    """True for a learner that the leader promotes once it has caught up."""
    is_drained: bool = False
    """True if the node leads only when no other can."""

    @property
    def address(self) -> tuple[str, int]:
        return self.host, self.port

    @property
    def role(self) -> str:
        return VOTER if self.is_voter else LEARNER


class Config(msgspec.Struct, frozen=True, array_like=True):
    """All members, ordered by id."""

    members: tuple[Member, ...]
    former: tuple[str, ...] = ()
    """Ids of removed nodes, oldest first. They may still have their TLS keys."""
    successions: tuple[Succession, ...] = ()
    """The forced recoveries that led to this cluster, oldest first."""
    former_voters: tuple[Member, ...] = ()
    """The voters that those recoveries have left out, oldest first; members keep dialling them.

    From feature level 10 on.
    """
    awaits_voters: bool = False
    """True from a restore or forced recovery until a majority of the intended voters votes.

    The cluster serves no programs meanwhile. From feature level 10 on.
    """

    @classmethod
    def of(cls, members: Iterable[Member]) -> Config:
        return cls(tuple(sorted(members, key=lambda member: member.id)))

    def get(self, node: str) -> Member | None:
        return next((member for member in self.members if member.id == node), None)

    def lists(self, node: str) -> bool:
        """Return whether `node` is a member or a former voter."""
        return any(each.id == node for each in (*self.members, *self.former_voters))

    def put(self, member: Member) -> Config:
        """Return this config with `member` added, or replacing the one with its id."""
        others = (each for each in self.members if each.id != member.id)
        former = tuple(node for node in self.former if node != member.id)
        former_voters = tuple(
            voter
            for voter in self.former_voters
            if voter.id != member.id and voter.address != member.address
        )
        members = Config.of([*others, member]).members
        changed = msgspec.structs.replace(
            self, members=members, former=former, former_voters=former_voters
        )
        return with_wait_for_voters(changed, is_wanted=self.awaits_voters)

    def without(self, node: str) -> Config:
        """Return this config with `node` moved to the former members, and no longer dialled."""
        others = tuple(member for member in self.members if member.id != node)
        former = (*(each for each in self.former if each != node), node)[-FORMER_MAX:]
        former_voters = tuple(voter for voter in self.former_voters if voter.id != node)
        changed = msgspec.structs.replace(
            self, members=others, former=former, former_voters=former_voters
        )
        return with_wait_for_voters(changed, is_wanted=self.awaits_voters)

    def voters(self) -> dict[str, str | None]:
        """Return the voters' disk ids by node id."""
        return {member.id: member.disk_id for member in self.members if member.is_voter}

    def intended_voters(self) -> tuple[Member, ...]:
        """Return the voters, and the learners that will vote once they have caught up."""
        return tuple(member for member in self.members if member.is_voter or member.becomes_voter)


def encode_config(config: Config) -> bytes:
    return msgspec.msgpack.encode(config)


def decode_config(payload: bytes | memoryview) -> Config:
    """Decode the payload of a config entry. Raises BadEntry."""
    try:
        return msgspec.msgpack.decode(payload, type=Config)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadEntry(f"invalid member list in a log entry: {error}") from None


def is_one_step(old: Config, new: Config) -> bool:
    """Return whether every majority of the old voters overlaps every majority of the new.

    They do if one voter comes or goes, or gets its first disk id (Ongaro's thesis, section 4.1).
    """
    before, after = old.voters(), new.voters()
    changed = {node for node in before | after if before.get(node, "") != after.get(node, "")}
    if len(changed) != 1:
        return not changed
    node = changed.pop()
    return node not in before or node not in after or before[node] is None


def with_member(config: Config, node: str, address: tuple[str, int], *, as_voter: bool) -> Config:
    """Return `config` with `node` added, or its address or role changed.

    A new voter is added as a learner to be promoted. Raises MembershipConflict if the address is
    taken, or another learner awaits promotion while `node` does not.
    """
    known = config.get(node) or Member(node, *address, is_voter=False)
    for member in config.members:
        if member.address == address and member.id != node:
            raise MembershipConflict(f"{member.id} already has this address", node=member.id)
        if member.becomes_voter and not known.becomes_voter:
            detail = f"{member.id} is still catching up; {cancel_hint(member.id, member.address)}"
            raise MembershipConflict(detail, node=member.id)
    host, port = address
    changed = msgspec.structs.replace(
        known,
        host=host,
        port=port,
        # A new voter starts as a learner: while it lags, it would hold up commits.
        is_voter=known.is_voter and as_voter,
        becomes_voter=as_voter and not known.is_voter,
    )
    return config.put(changed)


def with_address_vacated(
    config: Config, node: str, announced: Mapping[str, tuple[str, int]]
) -> Config:
    """Return `config` with `node` at its `announced` address, and those in its way at theirs.

    Members that have swapped addresses can only move together. `announced` has the addresses at
    which members run. Returns `config` itself if a member in the way is not known to have moved.
    """
    holders = {member.address: member for member in config.members}
    moved = config
    member = config.get(node)
    while member is not None and member.id in announced:
        del holders[member.address]
        host, port = announced[member.id]
        moved = moved.put(msgspec.structs.replace(member, host=host, port=port))
        member = holders.get((host, port))
    addresses = {member.address for member in moved.members}
    return moved if len(addresses) == len(moved.members) else config


def cancel_hint(node: str, address: tuple[str, int]) -> str:
    """Return instructions for cancelling a promotion that does not finish."""
    return f"`cute cluster add {node} {address_text(address)} --role learner` cancels its promotion"


def without_member(config: Config, node: str) -> Config:
    """Return `config` without `node`. Raises MembershipConflict for the only voter."""
    if list(config.voters()) == [node]:
        raise MembershipConflict(f"{node} is the only voter", node=node)
    return config.without(node)


def bootstrap_members(
    config: Config, addresses: Mapping[str, tuple[str, int]], survivor: str, disk_id: str
) -> Config:
    """Return the members, at `addresses`, of a new cluster bootstrapped from `survivor`'s data.

    The survivor alone votes at first. Learners stay learners, and drained nodes drained.
    """
    members = config
    for member in config.members:
        members = members.without(member.id)
    for node, (host, port) in addresses.items():
        known = config.get(node) or Member(node, host, port)
        is_survivor = node == survivor
        member = msgspec.structs.replace(
            known,
            host=host,
            port=port,
            is_voter=is_survivor,
            becomes_voter=not is_survivor and (known.is_voter or known.becomes_voter),
            disk_id=disk_id if is_survivor else None,
        )
        members = members.put(member)
    return members


def with_wait_for_voters(config: Config, *, is_wanted: bool) -> Config:
    """Return `config`, awaiting voters if that `is_wanted` and no majority of them votes yet."""
    has_majority = 2 * len(config.voters()) > len(config.intended_voters())
    return msgspec.structs.replace(config, awaits_voters=is_wanted and not has_majority)


def with_succession(config: Config, succession: Succession | None) -> Config:
    """Return `config` with the cluster replacement `succession` appended to its history.

    None clears the history, so that no earlier cluster is fenced.
    """
    successions = (*config.successions, succession)[-SUCCESSIONS_MAX:] if succession else ()
    return msgspec.structs.replace(config, successions=successions)


def with_former_voters(config: Config, replaced: Config | None) -> Config:
    """Return `config` with the voters of the `replaced` cluster that it lacks as its former voters.

    The former voters of that cluster stay so. None clears them, so that only members are dialled.
    """
    voters = replaced.former_voters + replaced.intended_voters() if replaced else ()
    addresses = {member.address for member in config.members}
    left_out = tuple(
        voter for voter in voters if config.get(voter.id) is None and voter.address not in addresses
    )
    return msgspec.structs.replace(config, former_voters=left_out[-FORMER_VOTERS_MAX:])


def with_drained(config: Config, node: str, *, is_drained: bool) -> Config:
    """Return `config` with the drained flag of `node` set to `is_drained`.

    Raises MembershipConflict if that would drain the last undrained voter.
    """
    member = config.get(node)
    if member is None:
        return config
    changed = config.put(msgspec.structs.replace(member, is_drained=is_drained))
    if is_drained and all(each.is_drained for each in changed.members if each.is_voter):
        detail = f"{node} is the only voter that is not drained: undrain another one first"
        raise MembershipConflict(detail, node=node)
    return changed


def derive_cluster_id(initial_members: Config) -> str:
    """Derive the cluster id from the initial members, independent of leader and version."""
    rows = [msgspec.structs.astuple(member)[:_NAMING_FIELDS] for member in initial_members.members]
    return xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode([rows]))


class Members:
    """One node's view of cluster membership: the applied config and all later ones in its log.

    The newest config is in force, committed or not. Earlier ones are kept until a later one is
    applied, because a truncation can restore them.
    """

    def __init__(
        self, node_id: str, disk_id: str, initial_members: Config, *, joins: bool = False
    ) -> None:
        """Begin with the members in the settings; with `joins`, this node waits to be added."""
        self.node_id = node_id
        self.disk_id = disk_id
        self._initial_members = initial_members
        self._joins = joins
        self._history: list[tuple[int, Config]] = []
        self.cluster_id: str | None = None
        """Id of the cluster that this node's data belongs to, once that is known."""
        self.bootstrap_index = 0
        """Raft index of the first config in the log. All initial members had an empty disk when
        they voted for the leader that wrote it, so no other leader can have written another one.
        """
        self.feature_level = FIRST_LEVEL
        """The cluster's feature level at the applied index; builds without it are refused."""
        self.changes = 0
        """A counter that is incremented whenever a config is added or dropped."""
        self._reported: dict[str, tuple[int, tuple[str, ...]]] = {}
        """Raft index and member ids of each peer's newest config, by peer."""
        self._newest_sender: str | None = None
        """The leader from which this process has received the newest config, if any."""
        self.is_leaderless = False
        """True if this node has not heard from a leader for a long time."""
        self.fenced_by: Succession | None = None
        """The record that this cluster was replaced, or None; see `fence.py`."""
        self.overruled: tuple[str, ...] = ()
        """Ids of the clusters that may not fence this node."""
        self.claimed_by: tuple[str, float] | None = None
        """The last node of an existing cluster that dialled this empty one, and the time."""
        self.marks = CommitMarks()
        """The committed entries that this disk and those of the peers are known to have."""

    @property
    def is_known(self) -> bool:
        """True if the log or the checkpoint names the members."""
        return bool(self._history)

    @property
    def newest(self) -> Config:
        return self._history[-1][1] if self._history else self._initial_members

    @property
    def index(self) -> int:
        """Raft index of the newest config; 0 while the settings are in force."""
        return self._history[-1][0] if self._history else 0

    @property
    def is_listed(self) -> bool:
        """True if this node is a member, as far as it knows."""
        return (self.is_known or not self._joins) and self.newest.get(self.node_id) is not None

    @property
    def is_voter(self) -> bool:
        """True if this node, with this disk, is a voter and so may campaign."""
        me = self.newest.get(self.node_id)
        if me is None or not me.is_voter:
            return False
        return me.disk_id == self.disk_id if self.is_known else not self._joins

    @property
    def is_drained(self) -> bool:
        """True if this node is drained, and so avoids leadership."""
        me = self.newest.get(self.node_id)
        return me is not None and me.is_drained

    def may_vote(self, addressed: str | None) -> bool:
        """Return whether this node may answer a vote request for the disk id `addressed`.

        The candidate's log decides: this node may have been promoted without knowing. None asks for
        a bootstrap vote, which a node whose log names members never gives.
        """
        return self.may_bootstrap if addressed is None else addressed == self.disk_id

    @property
    def may_bootstrap(self) -> bool:
        """True if this node has an empty disk and is one of the initial members."""
        return not self.is_known and not self._joins and self.cluster_id is None

    @property
    def bootstraps_alone(self) -> bool:
        """True if, with an empty disk, this node's settings bootstrap a cluster of one."""
        listed = [member.id for member in self._initial_members.members]
        return listed == [self.node_id] and not self._joins

    def bootstrap_config(self, heard: Mapping[str, str]) -> Config:
        """Return the first config: the initial members, with the disk ids heard so far."""
        heard = {**heard, self.node_id: self.disk_id}
        return Config.of(
            msgspec.structs.replace(member, disk_id=heard.get(member.id))
            for member in self._initial_members.members
        )

    def initial_members_differ(self) -> bool:
        """Return whether the configured members or addresses differ from the log's."""

        def addresses(config: Config) -> dict[str, tuple[str, int]]:
            return {member.id: member.address for member in config.members}

        return self.is_known and addresses(self._initial_members) != addresses(self.newest)

    def initial_address(self, node: str) -> tuple[str, int] | None:
        """Return the address that the settings give for `node`."""
        member = self._initial_members.get(node)
        return member.address if member is not None else None

    def may_be_member(self, node: str) -> bool:
        """Return whether `node` is a member by the newest config here, or by a peer's.

        The newest one here may be outdated, or never be committed, so every reported config counts
        that is not older than the applied one. Without a leader so do those in this node's log:
        the only node that can win may be one that an uncommitted config leaves out.

        The leader that sent the newest config counts too. No leader removes itself, so a config
        that leaves it out is an old one, which this node has received while it catches up. After a
        long silence, that leader may have been removed.
        """
        if node == self._newest_sender and not self.is_leaderless:
            return True
        if self.is_leaderless and any(config.get(node) is not None for _, config in self._history):
            return True
        applied = self._history[0][0] if self._history else 1
        return self.newest.get(node) is not None or any(
            index >= applied and node in ids for index, ids in self._reported.values()
        )

    def record_mark(self, hello: Hello, mark: CommitMark | None) -> None:
        """Record the commit mark in a peer's report, unless this node belongs to no cluster yet.

        It may then join another cluster, which was recovered from an earlier copy of that disk.
        """
        if self.cluster_id is not None:
            self.marks.record(hello, mark)

    def record_peer_config(self, peer: str, index: int, ids: tuple[str, ...]) -> None:
        """Record that the newest config of `peer`, at Raft index `index`, has the members `ids`."""
        self._reported[peer] = index, ids

    def add(self, index: int, config: Config, *, sender: str | None = None) -> None:
        self._newest_sender = sender
        self.bootstrap_index = self.bootstrap_index or index
        self._history.append((index, config))
        self.changes += 1

    def truncate(self, from_index: int) -> bool:
        """Drop the configs at `from_index` and above; return whether there were any."""
        if not self._history or self._history[-1][0] < from_index:
            return False
        self._history = [each for each in self._history if each[0] < from_index]
        self._newest_sender = None
        self.changes += 1
        return True

    def mark_applied(self, index: int) -> None:
        """Drop the configs before the applied one at `index`: no truncation can bring them back."""
        before = len(self._history)
        self._history = [each for each in self._history if each[0] >= index]
        self.changes += len(self._history) < before
        self._reported.clear()  # a reporter may have been removed; the others report again


def next_automatic_change(
    config: Config, heard: Mapping[str, str], is_caught_up: Callable[[str], bool]
) -> Config | None:
    """Return the leader's next automatic change: a new disk id, or a learner's promotion."""
    for member in config.members:
        disk_id = heard.get(member.id, member.disk_id)
        if disk_id != member.disk_id:
            # A voter with a new disk has lost what it acknowledged: it starts as a learner.
            is_new = member.is_voter and member.disk_id is not None
            return config.put(
                msgspec.structs.replace(
                    member,
                    disk_id=disk_id,
                    is_voter=member.is_voter and not is_new,
                    becomes_voter=member.becomes_voter or is_new,
                )
            )
        if member.becomes_voter and is_caught_up(member.id):
            return config.put(msgspec.structs.replace(member, is_voter=True, becomes_voter=False))
    return None
