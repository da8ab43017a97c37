"""The client's knowledge of the nodes, and its choice among them."""
