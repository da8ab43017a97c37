"""A node's data folder: the files that identify its owner, and the checkpoint file."""
