"""Clock, event loop and worker threads, behind an interface that the simulator can replace."""
