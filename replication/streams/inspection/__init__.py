"""Verify and dump a stopped node's folder."""
