"""The errors for broken Raft invariants."""


class Fatal(BaseException):
    """The node must stop: continuing could violate a guarantee that it has already given."""


class CommitConflict(Fatal):
    """The leader lacks an entry that is committed here. This node's own state is sound."""

    def __init__(self, leader: str, index: int) -> None:
        super().__init__(
            f"{leader} tried to overwrite committed entry {index}: the nodes that elected it have"
            " lost acknowledged data, as when a disk is rolled back to a snapshot. Keep this node's"
            " data folder, which may have the only copy; see docs/runbooks/disk-gone.md"
        )
