"""Put what was applied into the streams' files, and take checkpoints."""
