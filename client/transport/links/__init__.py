"""Connections to one node, by HTTP or frames, with or without TLS."""
