"""One node: its settings, its server for clients, and its life cycle."""

import sys

from .released_names import MovedModules

sys.meta_path.insert(0, MovedModules())
