"""Build this node's secondary indexes, following apply."""
