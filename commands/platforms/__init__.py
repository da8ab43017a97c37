"""The commands' differences between Linux, macOS and Windows."""
