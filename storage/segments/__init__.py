"""One segment: its data file (the "store"), offset index and time index."""
