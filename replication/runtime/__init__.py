"""Clock, event loop and worker threads: the seam that a simulator replaces."""
