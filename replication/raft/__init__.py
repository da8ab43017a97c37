"""Raft: elections, the log and its commit index. Begin with `core.py`."""
