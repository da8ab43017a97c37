"""The released name of `commands/formats/kcat.py`."""

import sys

from ...formats import kcat

sys.modules[__name__] = kcat
