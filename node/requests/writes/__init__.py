"""Writes in every protocol: checks of batches, conditions, compression, jobs."""
