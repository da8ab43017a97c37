"""Old import paths: `paths.py` lists them, and `importer.py` makes them work."""
