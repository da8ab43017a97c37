"""Stream compaction: the leader decides which records are kept, and every node applies that."""
