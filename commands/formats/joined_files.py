"""The headers in the middle of a CSV file that was joined from several, as by `cat *.csv`."""

from __future__ import annotations

from collections import Counter

from .csv_layout import InvalidRows, Layout


class RepeatedHeaders:
    """A filter for the rows below a header."""

    def __init__(self, heading: list[str], layout: Layout) -> None:
        self.count = 0
        self._heading = heading
        self._layout = layout
        self._names = Counter(map(_folded, heading))

    def is_header(self, row: list[str], line_number: int, *, begins_file: bool) -> bool:
        """Return whether a row repeats the header, and count it.

        Raises InvalidRows if that is in doubt, or if the rows below it have other columns.
        """
        if not (begins_file or (row and _folded(row[0]) in self._names)):
            return False  # the usual case
        is_certain = begins_file or not self._layout.header_can_be_data
        if not any(row) or (len(self._heading) == 1 and not is_certain):
            return False
        if row != self._heading:
            if is_certain and self._is_other_header(row, begins_file=begins_file):
                raise _refusal(line_number, "is another header than the first")
            return False
        if not is_certain:
            raise _refusal(line_number, "repeats the header, but can also be data")
        if self._layout.has_title:
            raise _refusal(line_number, "repeats the header, perhaps below another title")
        self.count += 1
        return True

    def _is_other_header(self, row: list[str], *, begins_file: bool) -> bool:
        names = Counter(map(_folded, row))
        if begins_file:
            return any(names & self._names)
        return names == self._names and len(names.keys() - {""}) > 1


def _folded(name: str) -> str:
    return name.strip().casefold()


def _refusal(line_number: int, reason: str) -> InvalidRows:
    return InvalidRows(f"line {line_number} {reason}: load each file separately")
