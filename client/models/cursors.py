"""A position in a stream or topic, and its text: `Page.cursor`."""

from __future__ import annotations

import re
from typing import Final, Literal, TypeAlias, cast, get_args

import msgspec

from ..parameters.arguments import INTEGER_MAX

Kind: TypeAlias = Literal["stream", "partition", "topic", "descending"]

_KINDS: Final = get_args(Kind)
_NUMBER: Final = "([0-9]{1,19})"
_TEXT: Final = (
    rf"({'|'.join(_KINDS)}):{_NUMBER}:{_NUMBER}:{_NUMBER}:{_NUMBER}"
    r":((?:[0-9]{1,19}\.){3}[0-9]{1,19}|):([\w-]{1,64}-[0-9]{1,19})(:missed)?"
)


class Cursor(msgspec.Struct, frozen=True, gc=False):
    """The position after a page.

    | `kind` | the reader has had |
    |---|---|
    | `stream` | the records below `offset`, all of which precede those of any added partition |
    | `partition` | the records below `offset`, in one partition of a topic |
    | `topic` | the global order up to `index` and `within` |
    | `descending` | an unknown set of records, so no read continues from it |
    """

    kind: Kind
    stream_id: str
    index: int
    """Raft index. Unless `kind` is `topic`, it is only an upper bound for the records read."""
    term: int
    offset: int = 0
    began: int = 0
    """Raft index before which the reader had no records; 0 if unknown. See `LogPage.began`."""
    within: str = ""
    has_missed: bool = False
    """True if the reader has passed a tombstone that compaction had removed."""

    @property
    def cluster(self) -> str:
        """Id of the cluster to which the Raft indexes belong."""
        return self.stream_id.rpartition("-")[0]

    def __str__(self) -> str:
        numbers = f"{self.offset}:{self.index}:{self.term}:{self.began}"
        mark = ":missed" if self.has_missed else ""
        return f"{self.kind}:{numbers}:{self.within}:{self.stream_id}{mark}"


def looks_like_cursor(text: str) -> bool:
    """Return whether `text` is meant as a cursor, rather than as a time."""
    return text.partition(":")[0] in _KINDS


def parse_cursor(name: str, text: str) -> Cursor:
    """Return the cursor in the argument `name`. Raises ValueError."""
    found = re.fullmatch(_TEXT, text, re.ASCII)
    if found is None or max(map(int, found.group(2, 3, 4, 5))) > INTEGER_MAX:
        raise ValueError(f"{name}: expected an offset or a page's cursor, got {text!r}")
    offset, index, term, began = map(int, found.group(2, 3, 4, 5))
    kind, has_missed = cast(Kind, found[1]), bool(found[8])
    return Cursor(kind, found[7], index, term, offset, began, found[6], has_missed)
