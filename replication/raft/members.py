"""Who is in the cluster, as the log says it.

A config entry carries the whole list. The newest one in the log rules, committed or not; one that
is truncated rules no more. Before the first, the settings do (`--cluster`).

A voter is a node with its disk: an id *and* a disk id, which a data folder draws when it is
made. A node that comes back under its old id with an empty disk is another voter. It replaces the
old one by two changes, as any other node would; the first one takes the old one out of the count. A
voter whose disk id nobody has heard yet belongs to the number of which a majority is needed,
but cannot vote.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import msgspec
import xxhash

from ..config import Port
from ..errors import BadEntry, MembershipConflict
from ..levels import FIRST_LEVEL

LEARNER, VOTER = "learner", "voter"
FORMER_MAX = 1000
"""So many removed nodes are remembered."""
_NAMING_FIELDS = 6
"""Of a member, those that the first builds knew."""


class Member(msgspec.Struct, frozen=True, array_like=True):
    id: str
    host: str
    port: Port
    """Where it listens for the others."""
    is_voter: bool = True
    disk_id: str | None = msgspec.field(default=None, name="incarnation")  # as dumps name it
    """Of the data folder that counts; None until the leader has heard from it."""
    becomes_voter: bool = False
    """A learner that the leader promotes once it has caught up."""
    is_drained: bool = False
    """Leads only if nobody else can. Known from feature level 3 on."""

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
    """Ids of removed nodes, the last one last. They may still have their keys."""

    @classmethod
    def of(cls, members: Iterable[Member]) -> Config:
        return cls(tuple(sorted(members, key=lambda member: member.id)))

    def get(self, node: str) -> Member | None:
        return next((member for member in self.members if member.id == node), None)

    def put(self, member: Member) -> Config:
        """With `member` in the place of the one with its id, or added."""
        others = (each for each in self.members if each.id != member.id)
        former = tuple(node for node in self.former if node != member.id)
        return Config(Config.of([*others, member]).members, former)

    def without(self, node: str) -> Config:
        """Without that member, which is a former one then."""
        others = tuple(member for member in self.members if member.id != node)
        return Config(others, (*self.former, node)[-FORMER_MAX:])

    def voters(self) -> dict[str, str | None]:
        """Disk ids by id."""
        return {member.id: member.disk_id for member in self.members if member.is_voter}


def encode_config(config: Config) -> bytes:
    return msgspec.msgpack.encode(config)


def decode_config(payload: bytes | memoryview) -> Config:
    """Raises BadEntry."""
    try:
        return msgspec.msgpack.decode(payload, type=Config)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadEntry(f"an entry holds no list of members: {error}") from None


def is_one_step(old: Config, new: Config) -> bool:
    """Do every two majorities of the old and the new voters meet?

    They do if one voter comes or goes, or if one that was never heard gets its disk id
    (Ongaro's thesis, section 4.1).
    """
    before, after = old.voters(), new.voters()
    changed = {node for node in before | after if before.get(node, "") != after.get(node, "")}
    if len(changed) != 1:
        return not changed
    node = changed.pop()
    return node not in before or node not in after or before[node] is None


def added(config: Config, node: str, address: tuple[str, int], *, as_voter: bool) -> Config:
    """`config` on the way to having `node` with that address and role; MembershipConflict."""
    for member in config.members:
        if member.address == address and member.id != node:
            raise MembershipConflict(f"{member.id} has this address", node=member.id)
        if member.becomes_voter and member.id != node:
            raise MembershipConflict(f"{member.id} is still catching up", node=member.id)
    known = config.get(node) or Member(node, *address, is_voter=False)
    host, port = address
    changed = msgspec.structs.replace(
        known,
        host=host,
        port=port,
        is_voter=known.is_voter and as_voter,
        becomes_voter=as_voter and not known.is_voter,
    )
    return config.put(changed)


def removed(config: Config, node: str) -> Config:
    """`config` without `node`; MembershipConflict if nobody could lead then."""
    if list(config.voters()) == [node]:
        raise MembershipConflict(f"{node} is the only voter", node=node)
    return config.without(node)


def bootstrapped_anew(
    config: Config, addresses: Mapping[str, tuple[str, int]], survivor: str, disk_id: str
) -> Config:
    """The members at `addresses`, of a cluster that `survivor` begins anew with the data it has.

    It alone votes at first. Who was a learner, or drained, still is.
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


def drained(config: Config, node: str, *, is_drained: bool) -> Config:
    """`config` with `node` drained, or not any more; MembershipConflict if only drained ones could
    lead then.
    """
    member = config.get(node)
    if member is None:
        return config
    changed = config.put(msgspec.structs.replace(member, is_drained=is_drained))
    if is_drained and all(each.is_drained for each in changed.members if each.is_voter):
        raise MembershipConflict(f"no voter but {node} may lead: undrain another one", node=node)
    return changed


def name_cluster(initial_members: Config) -> str:
    """The id of the cluster that these nodes found with these disks: the same, whoever leads it
    first, and whichever build that runs.
    """
    rows = [msgspec.structs.astuple(member)[:_NAMING_FIELDS] for member in initial_members.members]
    return xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode([rows]))


class Members:
    """The configs in the log that may still matter, oldest first, seen by one node."""

    def __init__(
        self, node_id: str, disk_id: str, initial_members: Config, *, joins: bool = False
    ) -> None:
        """`initial_members`: whom the settings name. `joins`: this node is not one of them."""
        self.node_id = node_id
        self.disk_id = disk_id
        self._initial_members = initial_members
        self._joins = joins
        self._history: list[tuple[int, Config]] = []
        self.cluster_id: str | None = None
        """Of the cluster that this node's data is of, once that is known."""
        self.bootstrap_index = 0
        """Index of the first config in the log. All initial members had an empty disk when they
        voted for the leader that wrote it, so no other leader can have written another one.
        """
        self.feature_level = FIRST_LEVEL
        """As of the applied index: who does not know it cannot take part."""
        self.changes = 0
        """Rises with every change of who is, or may turn out to be, a member."""
        self._told: dict[str, tuple[int, tuple[str, ...]]] = {}
        """Index and members of the newest lists that others have, by who said so."""
        self.is_leaderless = False
        """Has this node heard no leader for long?"""

    @property
    def is_known(self) -> bool:
        """Does the log, or the checkpoint, say who is a member?"""
        return bool(self._history)

    @property
    def newest(self) -> Config:
        return self._history[-1][1] if self._history else self._initial_members

    @property
    def index(self) -> int:
        """The newest config's; 0 if the settings rule."""
        return self._history[-1][0] if self._history else 0

    @property
    def is_listed(self) -> bool:
        """Is this node a member, as far as it knows?"""
        return (self.is_known or not self._joins) and self.newest.get(self.node_id) is not None

    @property
    def is_voter(self) -> bool:
        """May this node campaign?"""
        me = self.newest.get(self.node_id)
        if me is None or not me.is_voter:
            return False
        return me.disk_id == self.disk_id if self.is_known else not self._joins

    @property
    def is_drained(self) -> bool:
        """Is leading left to others?"""
        me = self.newest.get(self.node_id)
        return me is not None and me.is_drained

    def may_vote(self, addressed: str | None) -> bool:
        """May this node vote when asked for the vote of that disk id?

        The candidate's log decides, not this node's, which may be behind. None: that log names no
        members, because the cluster begins. A node whose log names some does not vote then.
        """
        return self.may_bootstrap if addressed is None else addressed == self.disk_id

    @property
    def may_bootstrap(self) -> bool:
        """Is this node's disk empty, and is it one of those that are to found a cluster?"""
        return not self.is_known and not self._joins and self.cluster_id is None

    def bootstrap_config(self, heard: Mapping[str, str]) -> Config:
        """The first config: the settings', with the disk ids heard by now."""
        heard = {**heard, self.node_id: self.disk_id}
        return Config.of(
            msgspec.structs.replace(member, disk_id=heard.get(member.id))
            for member in self._initial_members.members
        )

    def initial_members_differ(self) -> bool:
        """Do the settings name others, or other addresses, than the log?"""

        def addresses(config: Config) -> dict[str, tuple[str, int]]:
            return {member.id: member.address for member in config.members}

        return self.is_known and addresses(self._initial_members) != addresses(self.newest)

    def initial_address(self, node: str) -> tuple[str, int] | None:
        """Where the settings say that node is."""
        member = self._initial_members.get(node)
        return member.address if member is not None else None

    def may_be(self, node: str) -> bool:
        """Is it a member by the newest list here, or by one of which a member has told?

        The newest one here may be outdated, or never be committed, so every other counts that is
        not older than the one that was applied.
        """
        applied = self._history[0][0] if self._history else 1
        return self.newest.get(node) is not None or any(
            index >= applied and node in ids for index, ids in self._told.values()
        )

    def hear(self, peer: str, index: int, ids: tuple[str, ...]) -> None:
        """`peer`, which was let in, says that these are the members, by the list at `index`."""
        self._told[peer] = index, ids

    def add(self, index: int, config: Config) -> None:
        self.bootstrap_index = self.bootstrap_index or index
        self._history.append((index, config))
        self.changes += 1

    def truncate(self, from_index: int) -> bool:
        """Entries from there on are gone; True if another config rules now."""
        before = len(self._history)
        self._history = [each for each in self._history if each[0] < from_index]
        has_changed = len(self._history) < before
        self.changes += has_changed
        return has_changed

    def settle(self, index: int) -> None:
        """The config at `index` was applied: nothing before it can rule again."""
        before = len(self._history)
        self._history = [each for each in self._history if each[0] >= index]
        self.changes += len(self._history) < before
        self._told.clear()  # who said so may be none any more; the others say it again


def next_step(
    config: Config, heard: Mapping[str, str], is_caught_up: Callable[[str], bool]
) -> Config | None:
    """What the leader changes by itself: disk ids it did not know, learners that are ready."""
    for member in config.members:
        disk_id = heard.get(member.id, member.disk_id)
        if disk_id != member.disk_id:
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
