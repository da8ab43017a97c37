"""Checks from outside a node: the survey and diagnosis of a cluster, and those before a start."""
