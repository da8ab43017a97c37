"""Defaults that the client, the command line and the node share."""

DEFAULT_SERVERS = "http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103"
"""The URLs of the local nodes that `cute up` starts."""
TOKEN_PREFIX = "cute_"  # noqa: S105  # no secret
"""The prefix of every token that a node creates, by which people and secret scanners know one."""

LOCAL_ADVICE = "a read with consistency=local needs no majority, but may be stale"
"""The end of the error of a linearizable read, from a node that would serve a `local` one."""
NEEDS_LEADER = "needs_leader"
"""The `reason` of a node that refuses all reads, because it has had no leader since it started."""
