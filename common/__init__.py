"""Values with one spelling in clients, nodes and files: times, sizes, headers, text."""
