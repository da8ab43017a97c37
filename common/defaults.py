"""Defaults that the client and the command line share."""

DEFAULT_SERVERS = "http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103"
"""The URLs of the local nodes that `cute up` starts."""
