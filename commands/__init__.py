"""The command `cute` and its libraries. They run outside a node, and most are clients of one."""
