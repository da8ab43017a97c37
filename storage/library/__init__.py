"""The log as a library: checked arguments, and safety among threads, objects and processes."""
