"""Settings of the replication layer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Annotated, TypeAlias

from msgspec import Meta

from ..common.root_keys import RootKeys
from ..common.tls.certificates import Certificates

KiB = 1 << 10
MiB = 1 << 20

Address = tuple[str, int]
Port: TypeAlias = Annotated[int, Meta(ge=0, le=65_535)]


@dataclass(slots=True)
class Timing:
    """Raft's timing in seconds. The defaults suit small, shared machines.

    An election timeout should be ten times a round trip plus an fsync (Raft, section 5.6).
    """

    append_period_s: float = 0.1
    """Heartbeat period of an idle leader."""
    election_timeout_s_min: float = 0.5
    election_timeout_s_max: float = 1.0
    check_quorum_s: float = 1.0
    """Time without a response from a majority after which a leader steps down."""
    keeps_slow_leader: bool = False
    """True if a leader that is markedly slower than its followers keeps leading."""
    keeps_readers: bool = False
    """True if a learner keeps its site's readers at any lag."""

    def __post_init__(self) -> None:
        if not 0 < 3 * self.append_period_s < self.election_timeout_s_min:
            raise ValueError("election_timeout_s_min must exceed 3 × append_period_s")
        if self.election_timeout_s_max <= self.election_timeout_s_min:
            raise ValueError("election_timeout_s_max must exceed election_timeout_s_min")
        if self.check_quorum_s <= self.append_period_s:
            raise ValueError("check_quorum_s must exceed append_period_s")


@dataclass(slots=True)
class Limits:
    """Size limits of all queues and buffers, in bytes unless stated otherwise."""

    entry_bytes: int = 1 * MiB
    """Size up to which waiting appends are batched into one Raft entry."""
    uncommitted_bytes: int = 64 * MiB
    """Size of the appends waiting to commit above which new ones are throttled."""
    unwritten_bytes: int = 32 * MiB
    """Size of the applied batches not yet in stream files above which apply pauses."""
    cache_bytes: int = 16 * MiB
    """Size of the readers' batch cache, which holds the newest and the last-read batches."""
    wal_segment_bytes: int = 64 * MiB
    wal_cache_bytes: int = 4 * MiB
    wal_retain_bytes: int = 128 * MiB
    """Size of the WAL kept for lagging followers; a follower further behind gets a snapshot."""
    wal_retain_s: float = 43_200.0
    """Age at which the WAL rolls to a new file.

    Trimmed records are gone from the WAL within three times this age.
    """
    catchup_bytes_per_s: int = 112 * MiB
    """Maximum rate at which a node fetches a snapshot, to limit the load on the leader."""
    log_catchup_bytes_per_s: int = 32 * MiB
    """Maximum rate at which a lagging follower catches up, unless commits are waiting for it."""
    disk_reserve_bytes: int = 256 * MiB
    """Space kept free on the disk: appends are refused before it is used up."""
    memory_limit_bytes: int | None = None
    """Memory that the node may use; None for what the system allows, 0 for no limit."""
    checkpoint_bytes: int = 64 * MiB
    """Bytes applied after which a checkpoint is taken; bounds the replay after a crash."""
    checkpoint_s: float = 60.0
    """Time after which a checkpoint is taken, if anything was applied."""
    checkpoint_after_trim_s: float = 5.0
    """Time from a trim to a checkpoint: only then can the trimmed files be removed."""
    clock_offset_max_s: float = 10.0
    """Clock skew beyond which a leader uses the majority's clock and suspends retention by age."""
    retention_period_s: float = 5.0
    """Interval at which the leader looks for records that have passed their retention."""
    scrub_bytes_per_s: int = 4 * MiB
    """Rate at which all segments are read in the background to find damage; 0 disables it."""
    scrub_pause_s: float = 86_400.0
    """Pause between two passes of the background scrub, which checks segments for damage."""
    compaction_period_s: float = 5.0
    """Period at which the leader looks for streams to compact."""
    compaction_bytes_per_s: int = 8 * MiB
    """Rate at which segments are read to be compacted."""
    compaction_keys_max: int = 500_000
    """Maximum distinct keys of a compaction pass in memory (100 MB); fewer on a small leader."""


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    id: str
    data: str
    """Data folder; created if missing, locked while in use."""
    raft_address: Address
    peers: Mapping[str, Address]
    """Addresses of the other nodes by id; once a Raft log exists, the members come from the log."""
    raft_advertise: Address | None = None
    """Address that the other nodes connect to, if it differs from `raft_address`."""
    joins: bool = False
    """True if this node waits to be added to a cluster, and never bootstraps one."""
    http_url: str | None = None
    """Base URL advertised to the other nodes, so that they can forward requests to this one."""
    rack: str | None = None
    """Rack or zone advertised to the other nodes."""
    certificates: Certificates | None = None
    """Certificates for TLS and authentication between nodes; None for plain TCP."""
    root_keys: RootKeys = field(default_factory=RootKeys)
    """The node's root tokens; none if it serves everybody."""
    timing: Timing = field(default_factory=Timing)
    limits: Limits = field(default_factory=Limits)
    index_folder: str | None = None
    """Folder of the secondary indexes, on a real disk, if not in `data`; it is never synced."""
    bootstrap_wait_s: float = 0.0
    """Time for which an empty node without `peers` listens for a cluster before it bootstraps."""
    held_level: int | None = None
    """Feature level at which this node holds the cluster, below its build's newest; or None."""

    @property
    def address(self) -> Address:
        """Address that the other nodes use to connect to this node."""
        return self.raft_advertise or self.raft_address


def address_text(address: Address) -> str:
    """Return `address` as the HOST:PORT that settings and commands accept."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def copy_settings(old: Timing | Limits, new: Timing | Limits) -> None:
    """Copy the values of `new` into `old`, the object that all parts of a replica share."""
    for each in fields(new):
        setattr(old, each.name, getattr(new, each.name))


def shared_settings(timing: Timing, limits: Limits) -> dict[str, int]:
    """Return the settings that should be equal on all nodes, keyed by their name in node settings.

    Durations are in milliseconds, sizes in bytes.
    """
    return {
        "append_period": int(timing.append_period_s * 1000),
        "election_timeout_min": int(timing.election_timeout_s_min * 1000),
        "election_timeout_max": int(timing.election_timeout_s_max * 1000),
        "check_quorum": int(timing.check_quorum_s * 1000),
        "clock_offset_max": int(limits.clock_offset_max_s * 1000),
        "disk_reserve": limits.disk_reserve_bytes,
    }
