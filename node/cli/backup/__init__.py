"""Copies outside of the cluster: backups, and records as lines."""
