"""Single calls to a cluster, a file for each subject."""
