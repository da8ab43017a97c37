"""The error for a feature that the cluster's feature level does not allow yet."""

from __future__ import annotations

from ..errors import NotReady
from .machine import StateMachine


def describe_absent_member(machine: StateMachine) -> str | None:
    """Describe a member that keeps the feature level low because it has never connected."""
    for member in machine.members.members if machine.members is not None else ():
        if member.disk_id is None:
            return (
                f"member {member.id} has never connected, so its version is unknown;"
                f" start it, or run `cute cluster remove {member.id}`"
            )
    return None


def check_level(machine: StateMachine, level: int, feature: str) -> None:
    """Raise NotReady, with the cause, while the feature level is below `level`."""
    if machine.feature_level >= level:
        return
    if (cause := describe_absent_member(machine)) is not None:
        detail = f"the cluster does not support {feature} yet: {cause}"
    else:
        detail = f"a cluster member runs an older build that does not support {feature}"
    raise NotReady(detail, reason="feature_level")
