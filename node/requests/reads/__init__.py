"""Reads in every protocol: how fresh the node has to be, and pages of records."""
