"""The messages for errors about stored files."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import click

from ....storage.errors import FolderLocked, StorageError


@contextmanager
def report_errors() -> Iterator[None]:
    """Turn errors about a backup or a folder into one-line messages."""
    try:
        yield
    except FolderLocked as error:
        raise click.ClickException(f"{error.path}: folder is in use by a node") from error
    except StorageError as error:
        raise click.ClickException(str(error)) from error
