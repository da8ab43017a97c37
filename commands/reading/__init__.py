"""The planning and merging of reads."""
