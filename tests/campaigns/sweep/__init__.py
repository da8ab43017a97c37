"""Change one line of the source at a time, and list the changes that no test notices."""
