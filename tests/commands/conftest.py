"""The commands are tested against the same nodes as the server."""

from ..node.conftest import (  # noqa: F401
    bare_node,
    cluster,
    joining,
    node,
    start_node,
    undocumented,
    untimed_doctor,
    untimed_searches,
)
