"""Have streams compacted: the leader says which records stay, every node does it."""
