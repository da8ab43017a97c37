"""Bring a node up to date that is too far behind for the log."""
