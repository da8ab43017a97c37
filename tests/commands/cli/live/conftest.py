"""The tests of this folder use a real node in their own process instead of a scripted one."""

from ....node.conftest import node  # noqa: F401
