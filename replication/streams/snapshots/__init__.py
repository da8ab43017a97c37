"""Snapshot transfer to nodes that are too far behind to catch up from the Raft log."""
