"""The global order: reading, tailing and consuming many streams in commit order."""
