"""The released name of `commands/local_cluster.py`."""

import sys

from .. import local_cluster

sys.modules[__name__] = local_cluster
