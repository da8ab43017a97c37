"""The cluster and its nodes as a node answers them. Members not known here are ignored."""

from __future__ import annotations

from dataclasses import dataclass, field

from msgspec import NODEFAULT

from .decoding import Decoder, field_of, list_of, typed


@dataclass(frozen=True, slots=True)
class NodeInfo:
    id: str
    http: str | None
    """Base URL the node advertises; None until it has been heard from."""
    raft: str | None
    role: str
    state: str
    match_index: int | None
    connected: bool
    last_seen_ms: int | None
    clock_offset_ms: int | None = None
    """How far its wall clock is ahead of the majority's."""
    version: str | None = None
    """Of its build; None until it has been heard from."""
    drained: bool = False
    """It leaves leading to others."""
    uptime_ms: int | None = None
    """This and all below: None if the node is not heard, or runs a build that does not say."""
    disk_free_bytes: int | None = None
    disk_bytes: int | None = None
    """Size of the disk that has its data."""
    fsync_p99_ms: float | None = None
    """Of its write-ahead log, lately; None if nothing was written."""
    round_trip_ms: float | None = None
    """From the node that answered to this one and back."""
    disk_is_short: bool | None = None
    """Too little room: appends are refused while a majority, or the leader, says so."""
    disk_full_in_ms: int | None = None
    """Until then, if the disk goes on filling as it did in each of the last six hours, or on each
    of the last three days; None if it did not.
    """
    damaged_places: int | None = None
    """Of its files, that are being repaired."""
    file_limit: int | None = None
    """How many files it may open."""
    settings: dict[str, int] | None = None
    """Those that should be the same on all nodes; ms and bytes."""


@dataclass(frozen=True, slots=True)
class LimitInfo:
    """Something of which there is nearly as much as there may be."""

    name: str
    used: int
    """How much there is."""
    limit: int
    """How much there may be."""
    owner: dict[str, str]
    """What has most of it, where each has a limit of its own: `stream`, `group`, `producer`."""
    detail: str
    """What it is, and what to do."""


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    cluster_id: str | None
    node: str
    """Id of the node that answered."""
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    feature_level: int | None = None
    """What all members understand: it rises by itself once all run a newer build."""
    nodes: list[NodeInfo] = field(default_factory=list)
    waits_for: dict[str, str] = field(default_factory=dict)
    """While nobody leads: the nodes that are needed and missing, and what is wrong with each."""
    newest_backup_at: int | None = None
    """When the newest backup was noted, ms since the epoch; None if there was none."""
    oldest_record_at: int | None = None
    """When the oldest record was appended, of those in the 100 oldest streams."""
    limits: list[LimitInfo] = field(default_factory=list)
    """Those of which 80 % is used, or more."""

    def __post_init__(self) -> None:
        if isinstance(self.feature_level, list):  # 0.1.0 knew no levels: `nodes` came seventh
            object.__setattr__(self, "nodes", self.feature_level)
            object.__setattr__(self, "feature_level", None)


node_from = Decoder(
    NodeInfo, defaults=dict.fromkeys(("http", "raft", "match_index", "last_seen_ms"))
)
cluster_from = Decoder(
    ClusterInfo,
    defaults={"cluster_id": None, "leader": None, "nodes": NODEFAULT},
    parts={"nodes": list_of(node_from)},
)
leader_from = field_of("leader", typed(str))
