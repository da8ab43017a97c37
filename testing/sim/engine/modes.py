"""The modes of a simulation: which faults happen, how often, and under which load."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from random import Random

from cute_logger.replication.config import Timing

NETWORK = {"isolate": 3, "cut": 2, "one_way": 2, "reset": 2, "pause": 2}
PROCESS = {"kill": 3, "kill_leader": 2, "kill_writing": 3, "kill_all": 1, "restart": 1}
POWER = {"power": 3, "power_leader": 2, "power_writing": 3, "power_all": 2}
DISK = {"slow_disk": 2, "disk_error": 1, "disk_full": 1, "disk_short": 2}
MEMBERS = {"add": 6, "remove": 3, "reshape": 3, "wipe": 3, "drain": 3}
SETTINGS = {"new_settings": 3, "wipe_unchanged": 10}
ROT = {"rot": 12, "rot_index": 3}
FOLDER_ROT = {"rot_log": 12, "rot_checkpoint": 4, "rot_checkpoint_live": 8, "rot_mark": 3}
OLD_BYTES = {
    "old_disk": 4,
    "old_log": 2,
    "old_checkpoint": 3,
    "old_file": 4,
    "old_sector": 4,
}
ROLLBACKS = {"snapshot": 6, "lost_file": 3, "bad_last_write": 3}
DAMAGE = FOLDER_ROT.keys() | OLD_BYTES.keys() | ROLLBACKS.keys()
"""The kinds of fault after which a node may find its data folder damaged."""
OTHER = {"transfer": 2, "wall_jump": 1}


@dataclass(frozen=True, slots=True)
class Mode:
    name: str
    faults: Mapping[str, int] = field(default_factory=dict)
    """The weight of each kind of fault (see `faults/faults.py`)."""
    fault_every_s: float = 1.0
    nodes: int = 3
    initial_members: int | None = None
    """The number of nodes that bootstrap the cluster, all if None; the others wait to be added."""
    delay_s: float = 0.001
    """The mean random part of a one-way network delay, which is added to `delay_s_min`."""
    delay_s_min: float = 0.0003
    fsync_s: float = 0.001
    """The mean random part of an fsync's duration."""
    clock_drift: float = 0.0
    """The largest share by which a machine's clock runs fast or slow."""
    appenders: int = 4
    think_s: float = 0.2
    readers: int = 3
    consumers: int = 2
    claimers: int = 3
    deciders: int = 3
    """The number of `Decider` clients (appends conditional on a query); needs `has_indexes`."""
    workers: int = 3
    duration_s: float = 30.0
    durability_share: float = 0.05
    """The share of acknowledgements checked against the bytes on all disks, which is slow."""
    scrub_bytes_per_s: int = 0
    """The read rate of the background scrub for damaged segments; 0 disables the scrub."""
    has_indexes: bool = True
    """True if a client defines secondary indexes and searches."""
    has_operator: bool = True
    """True if clients alter streams' record size limits, and delete and recreate a stream."""
    is_made_again: bool = False
    """True if the run ends by bootstrapping a new cluster on the same machines."""
    is_restored: bool = False
    """True if the run ends by taking a backup, losing all machines, and restoring the backup."""
    has_second_site: bool = False
    """True if the run ends by adding two learners at a remote site and failing over to that site.
    """
    has_lasting_faults: bool = False
    """True if some nodes stay broken after the other faults, and the cluster must still serve."""
    timing: Timing = field(default_factory=Timing)
    varies: bool = True
    """True if each seed plays only some of the faults, at its own rate and load."""

    def variant_for(self, rng: Random) -> Mode:
        """Return the variation of this mode that one seed plays.

        Runs that differ find more than runs that all do a little of everything, and most bugs need
        neither a high load nor a long time ("Swarm Testing", Groce et al., ISSTA 2012).
        Most are short: within the same processor time they notice as many deliberate bugs as long
        ones do, and there are three times as many.
        """
        if not self.varies:
            return self
        if self.has_lasting_faults:
            duration_s = self.duration_s * rng.choice((0.5, 0.5, 1.0))
            return replace(self, nodes=rng.choice((3, 3, 5)), duration_s=duration_s)
        always = MEMBERS | SETTINGS
        kept = [kind for kind in sorted(self.faults) if kind in always or rng.random() < 0.67]
        return replace(
            self,
            faults={kind: self.faults[kind] for kind in kept} or self.faults,
            fault_every_s=self.fault_every_s * rng.choice((0.5, 1.0, 2.0)),
            think_s=self.think_s * rng.choice((1.0, 2.0, 5.0)),
            readers=self.readers * rng.choice((1, 2)),
            duration_s=self.duration_s * rng.choice((0.1, 0.1, 0.2, 0.3, 1.0)),
            consumers=self.consumers * rng.choice((0, 1, 2)),
            claimers=self.claimers * rng.choice((0, 1)),
            has_operator=self.has_operator and rng.random() < 0.4,
            is_made_again=self.initial_members is None and rng.random() < 0.2,
            workers=self.workers * rng.choice((0, 1)),
            is_restored=self.is_restored or (self.initial_members is None and rng.random() < 0.15),
            deciders=self.deciders * rng.choice((0, 1)),
        )


MODES = {
    mode.name: mode
    for mode in (
        Mode("quiet", duration_s=100.0, think_s=0.5),
        Mode("calm", OTHER, fault_every_s=4.0),
        Mode(
            "short",
            {"disk_short": 6, "drain": 2, "kill_leader": 1, "transfer": 1, "isolate": 1},
        ),
        Mode(
            "clocks",
            {"wall_jump": 6, "transfer": 3, "kill_leader": 2, "restart": 1},
            fault_every_s=2.0,
        ),
        Mode("network", {**NETWORK, **OTHER}),
        Mode("crashes", {**PROCESS, **OTHER, "reset": 1, "slow_disk": 1}),
        Mode("power", {**POWER, **PROCESS, **OTHER}, fault_every_s=1.2),
        Mode(
            "slow",
            {**NETWORK, "kill_leader": 2, "power": 1, **OTHER},
            delay_s=0.02,
            delay_s_min=0.04,
            fsync_s=0.01,
        ),
        Mode(
            "snapshots",
            {
                "absent": 5,
                "isolate": 1,
                "reset": 2,
                "kill": 1,
                "kill_leader": 1,
                "kill_writing": 3,
                "power_writing": 3,
                **OTHER,
            },
            fault_every_s=0.8,
            think_s=0.1,
        ),
        Mode("five", {**NETWORK, **PROCESS, **POWER, **OTHER}, nodes=5, fault_every_s=0.7),
        Mode(
            "versions",
            {"other_build": 12, **NETWORK, **PROCESS, "power": 2, "transfer": 2},
            fault_every_s=0.4,
        ),
        Mode(
            "members",
            {**MEMBERS, **NETWORK, **PROCESS, "power": 2, "power_all": 1, **OTHER},
            nodes=5,
            initial_members=3,
            fault_every_s=0.5,
            durability_share=0.0,
        ),
        Mode(
            "sites",
            {**NETWORK, **PROCESS, "power": 2, "transfer": 2},
            nodes=5,
            initial_members=3,
            duration_s=10.0,
            durability_share=0.0,
            has_second_site=True,
        ),
        Mode(
            "mounts",
            {"unmount": 12, **PROCESS, "reset": 2, "power": 1, "power_all": 1, **OTHER},
            durability_share=0.0,
        ),
        Mode(
            "rot",
            {**ROT, **NETWORK, **PROCESS, "power": 3, "power_all": 1, "disk_full": 1, **OTHER},
            fault_every_s=0.4,
            scrub_bytes_per_s=1 << 20,
        ),
        Mode(
            "folders",
            {**FOLDER_ROT, **NETWORK, **PROCESS, "power": 3, "power_all": 1, **OTHER},
            fault_every_s=0.4,
            durability_share=0.0,
            scrub_bytes_per_s=1 << 20,
        ),
        Mode(
            "yesterday",
            {**OLD_BYTES, "kill": 1, "power": 1, "isolate": 1, **OTHER},
            fault_every_s=0.5,
            durability_share=0.0,
            scrub_bytes_per_s=1 << 20,
        ),
        Mode(
            "evil",
            {**NETWORK, **PROCESS, **POWER, **DISK, **OTHER},
            fault_every_s=0.6,
            delay_s=0.004,
            fsync_s=0.004,
            clock_drift=0.02,
        ),
        Mode(
            "growth",
            {**MEMBERS, **SETTINGS, "add": 24, **NETWORK, **PROCESS, "power": 2, "transfer": 2},
            nodes=5,
            initial_members=1,
            fault_every_s=0.3,
            durability_share=0.0,
        ),
    )
}
"""The modes that `cute sim` cycles through by default."""

LIVENESS = Mode(
    "liveness",
    {**NETWORK, **PROCESS, **POWER, **DISK, "transfer": 2},
    fault_every_s=0.5,
    appenders=1,
    readers=1,
    duration_s=4.0,
    durability_share=0.0,
    has_lasting_faults=True,
)
SMALL_DISKS = Mode(
    "small_disks",
    {"small_disk": 8, "power": 1, "power_writing": 2, "kill_leader": 1, "transfer": 3},
    fault_every_s=0.6,
    duration_s=20.0,
    scrub_bytes_per_s=1 << 20,
    varies=False,
)
ROLLED_BACK_DISKS = Mode(
    "rollbacks",
    {**ROLLBACKS, "kill": 1, "reset": 1, "isolate": 1, "transfer": 2},
    fault_every_s=0.8,
    duration_s=12.0,
    claimers=0,
    workers=0,
    durability_share=0.0,
    has_indexes=False,
    varies=False,
)
NAMED_MODES = MODES | {mode.name: mode for mode in (LIVENESS, SMALL_DISKS, ROLLED_BACK_DISKS)}
