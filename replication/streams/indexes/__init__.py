"""Builds this node's secondary indexes from applied records."""
