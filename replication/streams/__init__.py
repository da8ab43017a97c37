"""This node's stream files: writing, indexing, compacting, repairing."""
