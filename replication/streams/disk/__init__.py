"""Writes applied batches to the streams' files, and takes checkpoints."""
