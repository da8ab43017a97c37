"""The tests of this folder use real nodes instead of scripted ones."""

from ...node.conftest import (  # noqa: F401
    bare_node,
    cluster,
    joining,
    node,
    start_node,
    undocumented,
    untimed_doctor,
    untimed_searches,
)
