"""The replicated state behind the one order: what was removed from it, and groups' positions."""
