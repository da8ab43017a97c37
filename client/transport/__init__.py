"""The transport of calls: the choice of node, retries, and the HTTP and framed protocols."""
