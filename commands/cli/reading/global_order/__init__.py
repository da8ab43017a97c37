"""Reads of several streams or partitions at once, for `cute read`, `tail` and `export`."""
