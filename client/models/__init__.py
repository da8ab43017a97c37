"""The dataclasses that calls return or take, and their decoders."""
