"""The replicated state machine: held in memory, and changed only by `apply`."""
