"""The reasons for which a node refuses an append whose `if_route` is outdated."""

from __future__ import annotations

from typing import Final

ADDED_PARTITIONS: Final = "added_partitions"
"""The topic has grown. That is never undone, so no attempt of the batch was or will be stored."""
CHANGED_ROUTE: Final = "changed_route"
"""The topic was deleted, replaced or altered.

This says nothing about an attempt without a response: the former topic may have stored it, and a
setting can get its former value again before a late copy arrives.
"""
