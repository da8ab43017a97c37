"""The exceptions to the rules that `replication/raft/DESIGN.md` admits. A search counts each."""

from __future__ import annotations

from enum import StrEnum


class Exemption(StrEnum):
    OLD_MAJORITY = "an old majority that is not fenced serves its own log"
    """After a forced recovery, each cluster is checked against its own history."""
    RECOVERY_LOSES_ENTRIES = "a forced recovery loses the entries that its node lacks"
    """The new cluster's history begins with that node's log, whatever was committed."""
    MAJORITY_IS_GONE = "no leader is required without a majority of the voters' disks"
    MISTAKEN_DISK = "a disk that the leader took for its predecessor blocks a new bootstrap"
    """That disk has the first member list, which the disks in the list have lost."""
    ONLY_FORMER_MEMBERS = "a node refuses the other members if its list has removed them all"
    """They were added again, but it cannot tell them from removed nodes with their keys."""
    UNNOTICED_ROLLBACK = "a rolled-back disk that a node could not notice gets a new id anyway"
    """That disk has received entries up to the mark, and restarted before it read a refusal."""
