"""The relay: a follower packs small appends, and sends them to the leader over lasting links."""
