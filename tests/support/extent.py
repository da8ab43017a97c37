"""Choose between a sample of a long test's cases (the default) and all (`make test-all`).

The variable `TEST_ALL=1` selects all cases. The sample is the same in every run, and has at least
one case for each behaviour.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from typing import Any, Final

import pytest

IS_WHOLE: Final = os.environ.get("TEST_ALL") == "1"


def extent[T](sample: T, whole: T) -> T:
    """Return `whole` in `make test-all`, and otherwise `sample`."""
    return whole if IS_WHOLE else sample


def beyond_sample(*values: Any) -> Any:
    """Return a case for `parametrize` that only `make test-all` runs."""
    return pytest.param(*values, marks=pytest.mark.beyond_sample)


def sampled(names: Iterable[str], sample: Collection[str]) -> list[Any]:
    """Return `names` as cases for `parametrize`, of which those in `sample` run by default."""
    cases = [name if name in sample else beyond_sample(name) for name in names]
    assert all(name in cases for name in sample), "the sample names a case that does not exist"
    return cases
