"""The replication layer: Raft, and the state machine that it replicates."""
