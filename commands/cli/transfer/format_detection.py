"""The released name of `commands/formats/detection.py`."""

import sys

from ...formats import detection

sys.modules[__name__] = detection
