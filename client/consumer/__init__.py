"""Consumers: one member of a group at a time reads a stream in order."""
