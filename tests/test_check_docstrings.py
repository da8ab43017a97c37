"""`make lint` finds docstrings that do not begin with their subject."""

from __future__ import annotations

from tools.check_docstrings import riddles

SOURCE = '''"""What a request is."""
class Request:
    """Items that were asked for."""
    path: dict
    """Those in its path.

    By name.
    """
    title = "It is no docstring"
    def close(self):
        """
        So that nothing stays open.
        """
'''


def test_docstrings_of_modules_attributes_and_functions_are_found_by_their_first_word() -> None:
    assert sorted(riddles(SOURCE)) == [
        (1, "What a request is."),
        (5, "Those in its path."),
        (11, "So that nothing stays open."),
    ]
