"""The description of each code of `common/health/verdict.py`, with the rules' own thresholds."""

from __future__ import annotations

from typing import Final, NamedTuple

from cute_logger.common.health import availability, load, maintenance, resources
from cute_logger.common.health.model import CERTIFICATE_SOON_MS
from cute_logger.common.units import approx_duration


class Kind(NamedTuple):
    severity: str
    runbooks: str
    """Names in `docs/runbooks/`, separated by spaces."""
    condition: str


_HUNG: Final = approx_duration(resources.DISK_HUNG_MS)
_EXPIRY: Final = f"{approx_duration(CERTIFICATE_SOON_MS)} and a quarter of its lifetime left"

KINDS: Final = {
    "unreachable": Kind(
        "down", "peer-down certificates two-clusters", "No node reports its status to doctor."
    ),
    "token_refused": Kind(
        "down",
        "root-token",
        "No node reports its status to doctor, whose token is missing or invalid.",
    ),
    "two_clusters": Kind(
        "attention", "two-clusters", "Doctor reaches the nodes of two different clusters."
    ),
    "fenced": Kind(
        "down or attention",
        "two-clusters",
        "A node's cluster has been replaced. It is `attention` if doctor also reaches a node"
        " that is not fenced.",
    ),
    "other_cluster": Kind("attention", "two-clusters", "A peer belongs to another cluster."),
    "not_founded": Kind(
        "down", "first-start", "A node has neither bootstrapped nor joined a cluster."
    ),
    "no_leader": Kind("down", "no-leader", "There is no leader."),
    "voters_gone": Kind("attention", "site-lost", "Only learners respond."),
    "appends_refused": Kind(
        "down", "disk-short", "The leader, or too many voters, are low on disk space."
    ),
    "appends_stalled": Kind(
        "down",
        "slow",
        f"Appends have waited for over {_HUNG}, or need a disk that does not respond.",
    ),
    "rolled_back": Kind(
        "attention or note",
        "disk-gone",
        "A node's disk has lost its newest durable data. It is a note once the node has rejoined.",
    ),
    "not_a_member": Kind(
        "attention or note",
        "first-start no-leader",
        "Doctor reaches a node that is not a member. It is a note unless that node is trying to"
        " bootstrap.",
    ),
    "catch_up_no_space": Kind(
        "attention", "catch-up-space", "The snapshot that a node needs does not fit on its disk."
    ),
    "catch_up_blocked": Kind(
        "attention",
        "damaged-files",
        "A node fetches a snapshot, and the leader has damage that no reachable node can repair.",
    ),
    "awaiting_voters": Kind(
        "down",
        "majority-gone",
        "A restored or recovered cluster serves no programs until a majority of its voters has"
        " joined.",
    ),
    "disk_short": Kind(
        "attention", "disk-short", "A node has less free space or fewer inodes than its reserve."
    ),
    "node_down": Kind("attention", "peer-down certificates", "A member is unreachable."),
    "joining": Kind(
        "attention or note",
        "peer-down",
        "A future voter is catching up. It is a note if the cluster can tolerate a failure"
        " meanwhile.",
    ),
    "catching_up": Kind(
        "attention or note",
        "peer-down",
        f"A node has not caught up {approx_duration(availability.CATCH_UP_MS)} after its start."
        " It is a note for a learner.",
    ),
    "wrong_address": Kind("attention", "settings", "A node advertises another node's address."),
    "clients_cut_off": Kind(
        "attention",
        "peer-down settings certificates root-token two-clusters",
        "A member is connected to its peers, but doctor cannot get its status.",
    ),
    "cannot_forward": Kind("attention", "settings", "A node cannot forward writes to the leader."),
    "address_failed": Kind(
        "attention or note",
        "peer-down certificates root-token two-clusters",
        "An address responds to doctor, but not with a status. It is a note if there is a leader.",
    ),
    "link_down": Kind("attention", "peer-down", "A node cannot reach a peer that others reach."),
    "certificate_files": Kind(
        "attention",
        "certificates",
        "A node cannot use its new certificate files, and keeps the old certificate.",
    ),
    "certificate": Kind(
        "attention", "certificates", f"A node's certificate has less than {_EXPIRY}."
    ),
    "certificate_chain": Kind(
        "attention",
        "certificates",
        f"A CA or intermediate certificate has less than {_EXPIRY}.",
    ),
    "token_expires": Kind(
        "attention or note",
        "root-token",
        "A token in use has less than 14 days left. It is a note for a valid token that was"
        " created for at most a day.",
    ),
    "backup_old": Kind(
        "attention",
        "backups",
        f"The newest backup is over {approx_duration(maintenance.BACKUP_OLD_MS)} old.",
    ),
    "no_backup": Kind(
        "attention",
        "backups",
        f"There is no backup, and records are over {approx_duration(maintenance.UNSAVED_MS)} old.",
    ),
    "backup_damaged": Kind("attention", "backups", "The last verification found damage."),
    "verification_unconfirmed": Kind(
        "attention",
        "backups",
        "The last verification failed, but its command is too old to judge the backups.",
    ),
    "verification_old": Kind(
        "attention",
        "backups",
        f"The backups were last verified over {approx_duration(maintenance.VERIFIED_OLD_MS)} ago.",
    ),
    "archive_behind": Kind(
        "attention",
        "archive",
        f"The archive is over {approx_duration(maintenance.ARCHIVE_BEHIND_MS)} behind.",
    ),
    "archive_gap": Kind(
        "attention",
        "archive",
        f"The archive has a gap from the last {approx_duration(maintenance.ARCHIVE_GAP_MS)}.",
    ),
    "limit": Kind("attention", "limits memory", "The limit NAME is nearly or fully used."),
    "jobs_removed": Kind("attention", "group-lag", "A trim or retention removed unfinished jobs."),
    "old_copy": Kind(
        "attention", "damaged-files", "A node keeps old files that may hold removed records."
    ),
    "damage": Kind("attention", "damaged-files", "A node has damaged ranges in its segments."),
    "apply_paused": Kind(
        "attention", "disk-short", "A node applies no entries until it has more disk space."
    ),
    "transaction_waits": Kind(
        "attention", "disk-short", "A large Kafka transaction waits for disk space on a node."
    ),
    "disk_soon": Kind(
        "attention",
        "disk-short",
        f"Steady growth will fill a disk within {approx_duration(resources.DISK_SOON_MS)}.",
    ),
    "few_inodes": Kind(
        "attention", "disk-short", "A disk has less than twice its reserve of inodes."
    ),
    "clock_off": Kind(
        "attention",
        "clock-off",
        f"A clock differs from the majority's by over {approx_duration(resources.CLOCK_OFF_MS)}.",
    ),
    "behind": Kind(
        "attention",
        "slow peer-down",
        f"A node lacks over {approx_duration(resources.BEHIND_MS)} of appends.",
    ),
    "memory_high": Kind(
        "attention",
        "memory",
        f"A node's anonymous memory has exceeded {resources.MEMORY_HIGH_SHARE:.0%} of its system's"
        f" limit for {approx_duration(resources.MEMORY_HIGH_MS)}.",
    ),
    "hung_disk": Kind("attention", "slow", f"A disk has not responded for {_HUNG}."),
    "slow_disk": Kind(
        "attention",
        "slow",
        f"Fsyncs take over {resources.FSYNC_SLOW_MS} ms, or stream files wait over"
        f" {approx_duration(resources.FILES_SLOW_MS)} for the disk.",
    ),
    "slow_network": Kind(
        "attention",
        "slow",
        f"A voter's round trip to the leader takes over {resources.ROUND_TRIP_SLOW_MS} ms.",
    ),
    "files_used": Kind(
        "attention",
        "open-files",
        f"A node uses over {resources.FILES_USED_MAX:.0%} of its limit on open files.",
    ),
    "few_files": Kind(
        "attention", "settings", f"A node's limit on open files is below {resources.FILES_MIN:,}."
    ),
    "versions_differ": Kind("attention", "upgrade", "Nodes run different versions."),
    "settings_differ": Kind(
        "attention", "settings", "A setting that should be equal differs between nodes."
    ),
    "drained": Kind("attention", "upgrade", "A node is drained, and avoids leading."),
    "split_topic": Kind(
        "attention", "split-topic", "A compacted topic has keys outside their partitions."
    ),
    "work_stalled": Kind(
        "attention", "stalled-work", "Compaction or indexing keeps failing, or is long overdue."
    ),
    "catch_up_progress": Kind(
        "note", "peer-down", "A node fetches a snapshot: its progress, and the estimated time left."
    ),
    "names_no_leader": Kind(
        "note",
        "no-leader",
        "Doctor finds a member that is connected to the leader, but names none for two seconds.",
    ),
    "level_not_held": Kind(
        "note", "upgrade", "The feature level is already above a member's `feature_level_max`."
    ),
    "level_held": Kind(
        "note", "upgrade", "A member's `feature_level_max` keeps the feature level from rising."
    ),
    "bootstraps_alone": Kind(
        "note",
        "settings",
        "A member's settings list only itself, so with an empty disk it could start a second"
        " cluster.",
    ),
    "address_differs": Kind(
        "note",
        "moved-address",
        "A node's Raft address differs from the one that the cluster lists.",
    ),
    "cpu_throttled": Kind(
        "note",
        "slow",
        f"A node's CPU limit has stopped it in {resources.THROTTLED_PERCENT}% of the recent"
        " periods, and its timers are late.",
    ),
    "overload": Kind(
        "note",
        "overload",
        "A node has been refusing, dropping or delaying requests in the last 30 s.",
    ),
    "slow_readers": Kind(
        "note",
        "overload",
        "Responses for slow or stalled clients have kept a large read waiting in the last 30 s.",
    ),
    "polls_used": Kind("note", "overload", f"A node uses {load.NEAR:.0%} of `polls_max`."),
    "connections_used": Kind(
        "note", "overload", f"A node uses {load.NEAR:.0%} of `connections_max`."
    ),
    "disk_filling": Kind(
        "note",
        "disk-short",
        f"Streams use over {load.NEAR:.0%} of the space available to them on a node.",
    ),
    "links_full": Kind("note", "slow", "Appends fill a node's network links."),
    "dead_letters": Kind("note", "dead-letters", "A stream has open dead letters."),
    "internal_addresses": Kind(
        "note",
        "settings",
        "Doctor uses a forwarded local port, and cannot resolve the nodes' names.",
    ),
    "tokens_off": Kind(
        "note", "root-token", "Tokens were turned off, but a node still has a root token."
    ),
    "token_groups": Kind(
        "note", "root-token", "Doctor finds tokens for some streams that may use all groups."
    ),
    "two_voters": Kind("note", "peer-down", "There are two voters, so neither may fail."),
    "log_lines": Kind("note", "log-lines", "A node has changed or refused log lines."),
    "log_retention": Kind(
        "note", "disk-short", "Doctor finds a stream of log lines without retention."
    ),
    "group_gap": Kind(
        "note", "group-lag", "Doctor finds a group whose unread records were removed."
    ),
    "group_partitions": Kind(
        "note", "group-partitions", "Doctor finds a group that leaves partitions of a topic unread."
    ),
    "group_retention": Kind(
        "note", "group-loss", "Doctor finds a group that has used over 75% of a stream's retention."
    ),
    "group_waiting": Kind(
        "note", "group-lag", "Doctor finds a group with a record that has waited for 3 minutes."
    ),
    "never_verified": Kind("note", "backups", "Backups exist, but were never verified."),
    "verified": Kind("note", "backups", "The backups were verified; the reason says when."),
}
