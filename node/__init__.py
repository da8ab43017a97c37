"""One node: its settings, its server for clients, and its life cycle."""

from ..common.compat.importer import install_import_hook

install_import_hook()
