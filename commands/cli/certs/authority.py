"""The released name of `commands/certs/authority.py`."""

import sys

from ...certs import authority

sys.modules[__name__] = authority
