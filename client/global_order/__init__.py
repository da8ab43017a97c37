"""The one order: reading, following and consuming many streams in the order of their commits."""
