"""The request header by which a client asks for a topic's search in merged pages of msgpack."""

from typing import Final

MERGED_HEADER: Final = "Cute-Merged"
"""Tells the client from that of 0.17.0. It is no parameter, which nodes of 0.17.0 would refuse."""
