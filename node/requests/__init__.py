"""Request handling shared by all protocols: validation, admission, reads, writes and errors."""
