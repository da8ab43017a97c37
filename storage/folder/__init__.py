"""A node's data folder: the marks that name its owner, and the checkpoint file."""
