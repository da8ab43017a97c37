"""Code that only nodes of 0.17.0, or a cluster held at their feature level, need."""
