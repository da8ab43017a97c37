"""Formats shared by clients, nodes and files: times, sizes, headers, text."""
