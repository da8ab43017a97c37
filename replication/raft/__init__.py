"""Raft: elections, the log and its commit index. The only package that uses pysyncobj."""
