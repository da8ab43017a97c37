"""The error for a broken Raft invariant."""


class Fatal(BaseException):
    """The node must stop: continuing could violate a guarantee that it has already given."""
