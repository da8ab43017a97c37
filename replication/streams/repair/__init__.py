"""Find damaged bytes, and replace them from other nodes."""
