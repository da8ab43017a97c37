"""Rebuilding a state from a data folder: at startup, in a restore, and in a forced recovery."""
