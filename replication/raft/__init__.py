"""Raft: elections, the log and its commit index. The only folder that knows pysyncobj."""
