"""`make lint` finds docstrings that do not begin with their subject."""

from __future__ import annotations

import pytest

from tools.check_docstrings import main, riddles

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


def test_docstrings_in_tests_are_checked_too(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "__init__.py").touch()
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_a.py").write_text(SOURCE)
    monkeypatch.setattr("tools.check_docstrings.ROOT", tmp_path)
    with pytest.raises(SystemExit, match="subject: 3"):
        main()
    assert "tests/test_a.py:1: What a request is." in capsys.readouterr().out
