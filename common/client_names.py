"""The names under which a request appears in a node's table of clients and in its log."""

from __future__ import annotations

from typing import Final

APPLICATION_HEADER: Final = "Cute-Application"
"""The HTTP header with the name; without it, a node uses `User-Agent`."""
NAME_CHARS_MAX: Final = 128
"""Length to which a node cuts the name."""
CLIENT_PORT_HEADER: Final = "Cute-Client-Port"
"""The HTTP header that asks for the client's TCP port as a node sees it, and that returns it."""
APPENDS_TO_HEADER: Final = "Cute-Appends-To"
"""The HTTP header of a request that prepares an append; a refusal counts for the stream in it."""
