"""Certificates for nodes, from a CA of the cluster's own."""
