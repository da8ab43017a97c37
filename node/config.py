"""All node settings, in one table.

Each field of NodeConfig is a key of the TOML file, a flag (`--http-advertise`) and an environment
variable (`CUTE_HTTP_ADVERTISE`); `config_sources.py` reads them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, field, fields
from typing import Any, Final

from ..common.loopback import is_loopback
from ..common.units import MiB
from ..replication.model.partitions import PARTITIONS_MAX
from .addresses import Address, build_url, is_wildcard, parse_address, parse_names
from .setting_values import (
    ChangeAction,
    Choice,
    Number,
    duration,
    parse_cluster,
    parse_feature_level,
    parse_flag,
    parse_memory_limit,
    parse_node_id,
    parse_path,
    parse_rack,
    parse_url,
    size,
)

VARIABLE_PREFIX: Final = "CUTE_"
LOG_BYTES_MAX: Final = 64 * MiB
"""Limit on the body of a log request unless `body_bytes_max` is set; OTLP recommends it."""


class Default(int):
    """A setting's default, where it matters whether the same number was set explicitly.

    msgspec does not encode subclasses, so responses need `int(…)`.
    """


class ConfigError(ValueError):
    """A setting is missing, unknown or wrong; the text says which, and where it came from."""


@dataclass(frozen=True, slots=True)
class Setting:
    """Metadata of a `NodeConfig` field: its default, parser, help text and reload behaviour."""

    name: str
    default: Any
    """The default value; `dataclasses.MISSING` if the setting has no default."""
    parse: Callable[[Any], Any]
    """Parser of a TOML value or a string; its ValueError says what was expected."""
    help: str
    takes: ChangeAction
    metavar: str
    """Placeholder for the flag's value in the help; empty for a flag that takes none."""
    replica: str | None
    """Name of the field in the replica's `Timing` or `Limits` that gets the value."""

    def needs_restart(self, old: NodeConfig, new: NodeConfig) -> bool:
        """Return whether a node that runs with `old` must restart to use the value in `new`."""
        values = getattr(old, self.name), getattr(new, self.name)
        if values[0] == values[1] or self.takes is ChangeAction.RELOAD:
            return False
        return self.takes is ChangeAction.RESTART or None in values

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        return VARIABLE_PREFIX + self.name.upper()


def _setting(
    default: Any,
    parse: Callable[[Any], Any],
    text: str,
    takes: ChangeAction = ChangeAction.RELOAD,
    *,
    metavar: str = "",
    replica: str | None = None,
) -> Any:
    """Declare a `NodeConfig` field. `text` is its help; see `Setting` for the other arguments."""
    metavar = parse.metavar if isinstance(parse, Number) else metavar
    row = {"parse": parse, "help": text, "takes": takes, "metavar": metavar, "replica": replica}
    return field(default=default, metadata=row)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """A node's validated settings. Durations are in milliseconds, sizes in bytes.

    Construction checks the settings against each other: the node is listed in `cluster`, the
    timeouts are consistent, the TLS settings are complete, and an address other than loopback has
    TLS and a root token, or `insecure`.
    """

    id: str = _setting(
        MISSING,
        parse_node_id,
        "This node's name. It is recorded in the data folder and cannot be changed.",
        ChangeAction.RESTART,
        metavar="ID",
    )
    data: str = _setting(
        MISSING,
        parse_path,
        "Data folder; created if missing, locked while in use.",
        ChangeAction.RESTART,
        metavar="DIR",
    )
    cluster: Mapping[str, Address] = _setting(
        MISSING,
        parse_cluster,
        "Raft addresses of all nodes, this one included.",
        ChangeAction.RESTART,
        metavar="n1=HOST:PORT,…",
    )
    """The members at bootstrap. Later membership changes are in the Raft log, not here."""
    join: bool = _setting(
        False,
        parse_flag,
        "Do not bootstrap a cluster; wait to be added. For new nodes, and for replaced disks if"
        " `cluster` does not list the current members.",
        ChangeAction.RESTART,
    )
    bootstrap_wait: int = _setting(
        2_000,
        duration(0, 3_600_000),
        "How long an empty node whose `cluster` lists only itself listens for an existing cluster"
        " before it bootstraps a new one.",
        ChangeAction.RESTART,
    )
    feature_level_max: int | None = _setting(
        None,
        parse_feature_level,
        "Feature level at which this node holds the cluster, to keep an upgrade reversible: the"
        " previous release's level. One member suffices. It never lowers the level.",
        ChangeAction.RESTART,
        metavar="N",
    )
    raft: Address = _setting(  # noqa: RUF009  # it returns a `field`
        MISSING,
        parse_address,
        "Where to listen for peers, if that differs from this node's address in `cluster`.",
        ChangeAction.RESTART,
        metavar="HOST:PORT",
    )
    http: Address = _setting(  # noqa: RUF009  # it returns a `field`
        ("127.0.0.1", 8101),
        parse_address,
        "Where to listen for clients.",
        ChangeAction.RESTART,
        metavar="HOST:PORT",
    )
    http_advertise: str | None = _setting(
        None,
        parse_url,
        "Base URL advertised to peers and redirected clients; defaults to `http`.",
        ChangeAction.RESTART,
        metavar="URL",
    )
    http_hosts: frozenset[str] = _setting(
        frozenset(),
        parse_names,
        "Additional host names by which browsers may reach this node; other clients may use any.",
        metavar="NAME,…",
    )
    insecure: bool = _setting(
        False, parse_flag, "Allow addresses other than loopback without TLS and a root token."
    )
    root_token_file: str | None = _setting(
        None,
        parse_path,
        "File that holds the root token, which has all permissions: one line, the same on all"
        " nodes. Two lines during token rotation.",
        ChangeAction.SWITCH,
        metavar="FILE",
    )
    watch_root_token: bool = _setting(
        False,
        parse_flag,
        "Reread `root_token_file` every 5 seconds, without a reload. Replace that file atomically.",
    )
    tls_cert: str | None = _setting(
        None,
        parse_path,
        "This node's certificate (PEM). Enables TLS on both ports.",
        ChangeAction.SWITCH,
        metavar="FILE",
    )
    tls_key: str | None = _setting(
        None, parse_path, "Private key for `tls_cert`.", ChangeAction.SWITCH, metavar="FILE"
    )
    tls_ca: str | None = _setting(
        None,
        parse_path,
        "The CA that signed the certificates of all nodes.",
        ChangeAction.SWITCH,
        metavar="FILE",
    )
    log_level: str = _setting(
        "info",
        Choice(("debug", "info", "warning", "error"), {"warn": "warning"}),
        "Minimum log level: `debug`, `info`, `warning`, `error`. `debug` logs every request.",
        metavar="LEVEL",
    )
    log_format: str = _setting(
        "text", Choice(("text", "json")), "`text` or `json`, one line per event.", metavar="FORMAT"
    )
    metrics_names_max: int = _setting(
        200,
        Number(0, 5_000),
        "Number of streams, and of pairs of a group and a stream, that have their own series in"
        " /metrics; 0 turns those series off.",
    )
    drain_timeout: int = _setting(
        5_000, duration(0, 60_000), "How long a stopping node waits for in-flight requests."
    )
    body_bytes_max: int = _setting(
        Default(8 * MiB),
        size(4096, 32 * MiB),
        "Maximum size of a request body. Once a stream's `max.message.bytes` exceeds 4 MiB, it"
        " grows in proportion, up to three quarters of `bodies_bytes_max`. Unless it is set, the"
        " log routes take 64 MiB.",
    )
    bodies_bytes_max: int = _setting(
        32 * MiB,
        size(MiB, 1024 * MiB),
        "Memory for request bodies as they are sent; 429 when exceeded. While some writes fill it,"
        " much smaller requests and other streams may use an eighth more. It must be at least"
        " `body_bytes_max`.",
    )
    answers_bytes_max: int = _setting(
        Default(32 * MiB),
        size(16 * MiB, 1024 * MiB),
        "Memory for read responses; beyond it, reads wait or get 429. Unless it is set, it grows"
        " with `memory_limit`, up to 96 MiB from 1 GiB on.",
    )
    polls_max: int = _setting(
        1024,
        Number(1, 100_000),
        "Concurrent reads waiting for records; 429 when exceeded. Kafka's fetches have as many of"
        " their own, and so have workers and group members.",
    )
    connections_max: int = _setting(
        2048,
        Number(1, 100_000),
        "Open HTTP, Kafka and framed connections. At the limit, an idle one is closed; if none is"
        " idle, the new one is refused, over HTTP with 429.",
    )
    kafka_advertise: Mapping[str, Address] | None = _setting(
        None,
        parse_cluster,
        "Addresses at which Kafka clients reach the nodes, if not at their `http_advertise`; the"
        " same on all nodes.",
        metavar="n1=HOST:PORT,…",
    )
    rack: str | None = _setting(
        None,
        parse_rack,
        "This node's rack or zone; default: its id. Kafka consumers with this `client.rack` read"
        " here.",
        ChangeAction.RESTART,
        metavar="NAME",
    )
    keep_readers: bool = _setting(
        False,
        parse_flag,
        "On a learner: keep nearby subscriptions, and the Kafka consumers of its rack, while it"
        " catches up, so that they do not fill the link between the sites. A voter ignores it.",
        replica="keeps_readers",
    )
    kafka_auto_create_topics: bool = _setting(
        True,
        parse_flag,
        "Create a missing topic when a Kafka client asks for it, as Kafka's"
        " `auto.create.topics.enable`; the leader's value applies. On by default.",
    )
    kafka_partitions: int = _setting(
        1,
        Number(1, PARTITIONS_MAX),
        "Default partition count of topics created by Kafka clients; the leader's value applies.",
    )
    kafka_session_timeout: int = _setting(
        45_000,
        duration(1000, 1_800_000),
        "Time after which a silent Kafka consumer with `group.protocol=consumer` loses its"
        " partitions; the leader's value applies.",
    )
    kafka_heartbeat_interval: int = _setting(
        3000,
        duration(50, 60_000),
        "Heartbeat interval of those consumers, capped at a third of `kafka_session_timeout`.",
    )
    kafka_transaction_timeout_max: int = _setting(
        900_000,
        duration(1000, 7 * 24 * 3_600_000),  # a producer that is idle for longer is evicted
        "Longest transaction timeout that a Kafka producer may ask for, as Kafka's"
        " `transaction.max.timeout.ms`; the leader's value applies. Flink asks for `1h`.",
    )
    append_period: int = _setting(
        100, duration(5, 10_000), "Heartbeat interval of an idle leader.", replica="append_period_s"
    )
    election_timeout_min: int = _setting(
        500,
        duration(20, 60_000),
        "Minimum election timeout; must exceed 3 × `append_period`.",
        replica="election_timeout_s_min",
    )
    election_timeout_max: int = _setting(
        1_000,
        duration(21, 60_000),
        "Maximum election timeout; must exceed `election_timeout_min`.",
        replica="election_timeout_s_max",
    )
    check_quorum: int = _setting(
        1_000,
        duration(10, 60_000),
        "A leader that hears from no majority for this long steps down; must exceed"
        " `append_period`.",
        replica="check_quorum_s",
    )
    keep_slow_leader: bool = _setting(
        False,
        parse_flag,
        "Keep leading even if this node's disk, process or network is markedly slower than the"
        " other voters'. A leader whose write-ahead log hangs still hands over.",
        replica="keeps_slow_leader",
    )
    cache_bytes: int = _setting(
        16 * MiB,
        size(MiB, 1024 * 1024 * MiB),
        "Size of the batch cache, shared by all streams. It holds the newest and the most recently"
        " read batches.",
        replica="cache_bytes",
    )
    wal_segment_bytes: int = _setting(
        64 * MiB,
        size(MiB, 1024 * MiB),
        "Size of a write-ahead log file.",
        replica="wal_segment_bytes",
    )
    wal_retain_bytes: int = _setting(
        128 * MiB,
        size(0, 1024 * 1024 * MiB),
        "Log retained before the checkpoint, so that lagging nodes can catch up; nodes further"
        " behind get a snapshot.",
        replica="wal_retain_bytes",
    )
    catchup_bytes_per_s: int = _setting(
        112 * MiB,
        size(MiB // 16, 1024 * 1024 * MiB),
        "Rate at which this node fetches a snapshot, per second; limits the load on the leader.",
        replica="catchup_bytes_per_s",
    )
    log_catchup_bytes_per_s: int = _setting(
        32 * MiB,
        size(MiB // 16, 1024 * 1024 * MiB),
        "Rate at which a follower gains on this leader's log, per second; not limited while appends"
        " wait for that follower.",
        replica="log_catchup_bytes_per_s",
    )
    disk_reserve: int = _setting(
        256 * MiB,
        size(MiB, 1024 * 1024 * MiB),
        "Disk space kept free. Below it, appends are refused with 507; reads and deletes continue.",
        replica="disk_reserve_bytes",
    )
    memory_limit: int | None = _setting(
        None,
        parse_memory_limit,
        "Memory that this node may use: a size, `off`, or by default `auto`, the limit of its"
        " container, service or machine. New streams, groups and idempotency keys are refused"
        " before the state outgrows any voter's limit.",
        metavar="SIZE",
        replica="memory_limit_bytes",
    )
    checkpoint_bytes: int = _setting(
        64 * MiB,
        size(MiB, 1024 * MiB),
        "Applied bytes between checkpoints: bounds the replay after a crash.",
        replica="checkpoint_bytes",
    )
    checkpoint_period: int = _setting(
        60_000, duration(1_000, 3_600_000), "Time between checkpoints.", replica="checkpoint_s"
    )
    clock_offset_max: int = _setting(
        10_000,
        duration(100, 3_600_000),
        "A leader whose clock differs from the majority's by more than this uses the majority's"
        " time for timestamps, and pauses retention by age.",
        replica="clock_offset_max_s",
    )
    retention_period: int = _setting(
        5_000,
        duration(100, 3_600_000),
        "How often the leader checks for records past their retention.",
        replica="retention_period_s",
    )
    scrub_bytes_per_s: int = _setting(
        4 * MiB,
        size(0, 1024 * MiB),
        "Rate at which a node reads all its segments in the background to find damage; 0 disables"
        " it.",
        replica="scrub_bytes_per_s",
    )
    scrub_pause: int = _setting(
        86_400_000,
        duration(1_000, 366 * 86_400_000),
        "Time between two rounds of scrubbing; the first begins soon after startup.",
        replica="scrub_pause_s",
    )
    compaction_period: int = _setting(
        5_000,
        duration(100, 3_600_000),
        "How often the leader looks for streams to compact.",
        replica="compaction_period_s",
    )
    compaction_bytes_per_s: int = _setting(
        8 * MiB,
        size(MiB // 16, 1024 * MiB),
        "Rate at which a node reads segments to compact them, including the files of a sort.",
        replica="compaction_bytes_per_s",
    )

    @property
    def http_url(self) -> str:
        """Base URL advertised to other nodes and to redirected clients."""
        return self.http_advertise or build_url(self.http, "https" if self.tls_cert else "http")

    @property
    def is_guarded(self) -> bool:
        """Whether the node has both TLS and a root token, and so may face an untrusted network."""
        return self.tls_cert is not None and self.root_token_file is not None

    @property
    def peers(self) -> dict[str, Address]:
        return {node: where for node, where in self.cluster.items() if node != self.id}

    def __post_init__(self) -> None:
        if self.id not in self.cluster:
            raise ConfigError(
                f"id: '{self.id}' is not among the nodes in cluster:"
                f" {', '.join(sorted(self.cluster))}"
            )
        if len(set(self.cluster.values())) < len(self.cluster):
            raise ConfigError("cluster: two nodes have the same address")
        if self.raft == self.http:
            raise ConfigError(f"http: {self.http[0]}:{self.http[1]} is also the raft address")
        if is_wildcard(self.http[0]) and self.http_advertise is None:
            raise ConfigError("http_advertise: required when http is a wildcard address")
        if self.bodies_bytes_max < self.body_bytes_max:
            least = f"body_bytes_max, which is {self.body_bytes_max}"
            raise ConfigError(f"bodies_bytes_max: must be at least {least}")
        self._check_timing()
        self._check_tls()
        self._check_exposure()

    def _check_timing(self) -> None:
        if 3 * self.append_period >= self.election_timeout_min:
            raise ConfigError("election_timeout_min: must exceed 3 times append_period")
        if self.election_timeout_min >= self.election_timeout_max:
            raise ConfigError("election_timeout_max: must exceed election_timeout_min")
        if self.check_quorum <= self.append_period:
            raise ConfigError("check_quorum: must exceed append_period")

    def _check_tls(self) -> None:
        files = {name: getattr(self, name) for name in ("tls_cert", "tls_key", "tls_ca")}
        missing = [name for name, path in files.items() if path is None]
        if missing and len(missing) < len(files):
            raise ConfigError(f"{missing[0]}: missing; TLS requires all of {', '.join(files)}")
        if not missing and not self.http_url.startswith("https:"):
            raise ConfigError(
                f"http_advertise: expected an https URL with TLS enabled, got {self.http_url}"
            )

    def _check_exposure(self) -> None:
        """Refuse non-loopback addresses unless TLS and a root token, or `insecure`, are set."""
        if self.insecure or self.is_guarded:
            return
        used = {"http": self.http, "raft": self.raft}
        used |= {f"cluster, {node}": where for node, where in self.cluster.items()}
        for name, (host, port) in used.items():
            if not is_loopback(host):
                missing = "root_token_file" if self.tls_cert else "tls_cert, tls_key and tls_ca"
                raise ConfigError(
                    f"{name}: {host}:{port} is not a loopback address: set {missing}, or"
                    " insecure = true (--insecure) if the network is trusted"
                )


SETTINGS: Final[Mapping[str, Setting]] = {
    each.name: Setting(each.name, each.default, **each.metadata) for each in fields(NodeConfig)
}
"""The fields of `NodeConfig` by name."""
