"""Checks of whether a node would start and work on this machine. Nothing is changed."""

from __future__ import annotations

import http.client
import os
import shutil
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Final

from cute_logger.common.health.resources import FSYNC_SLOW_MS
from cute_logger.common.tls.certificates import DAY_S
from cute_logger.common.units import approx_duration, approx_size
from cute_logger.node.addresses import Address
from cute_logger.node.config import ConfigError, NodeConfig
from cute_logger.node.config_sources import non_default_settings
from cute_logger.node.requests.admission.access import root_tokens
from cute_logger.node.requests.admission.certificates import load_certificates
from cute_logger.replication.engine.recovery.token_guard import RootTokenMissing, needs_root_token
from cute_logger.replication.levels import FIRST_LEVEL
from cute_logger.replication.streams.inspection.survey import last_state
from cute_logger.storage.errors import FolderLocked, StorageError
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.folder.data_folder import LOCK_NAME
from cute_logger.storage.folder.spare_inodes import SpareInodes
from cute_logger.storage.inspection.stopped_folder import StoppedFolder

from ..platforms.machine import is_clock_synchronized

OK, ATTENTION, FAILED = range(3)
"""Severities, which are also the exit codes."""
CONNECT_S: Final = 1.0
FSYNC_SLOW_S: Final = FSYNC_SLOW_MS / 1000
CLOCK_OFF_S: Final = 2.0
"""Clock difference that is reported; HTTP's `Date` has only whole seconds."""


def run_checks(config: NodeConfig) -> Iterator[tuple[int, str]]:
    """Yield the severity and the text of each check's result."""
    yield OK, f"settings: {config.id} of {', '.join(sorted(config.cluster))}"
    if changed := non_default_settings(config):
        yield OK, f"settings: {', '.join(changed)}"
    checks: tuple[Callable[[NodeConfig], Iterator[tuple[int, str]]], ...]
    checks = (
        _check_folder,
        _check_addresses,
        _check_certificates,
        _check_root_token,
        _check_feature_level,
        _check_peers,
        _check_clock,
        _clocks_of_peers,
    )
    for look in checks:
        yield from look(config)


def _check_folder(config: NodeConfig) -> Iterator[tuple[int, str]]:
    data = Path(config.data)
    there = next(each for each in (data.absolute(), *data.absolute().parents) if each.exists())
    if not there.is_dir():
        yield FAILED, f"folder: {there} is a file"
        return
    if not os.access(there, os.W_OK | os.X_OK):
        yield FAILED, f"folder: {there} cannot be written to by this user"
        return
    if (data / LOCK_NAME).exists():
        try:
            OS_FILES.lock(str(data / LOCK_NAME)).close()
        except FolderLocked:
            yield FAILED, f"folder: another process uses {data}"
            return
    yield OK, f"folder: {data} {'is there' if data.exists() else 'will be made'}"
    free = shutil.disk_usage(there).free
    short = free < config.disk_reserve
    reserve = approx_size(config.disk_reserve)
    yield ATTENTION if short else OK, f"disk: {approx_size(free)} free, {reserve} are kept free"
    if (inodes := SpareInodes(str(there)).counts()) is not None:
        weight = ATTENTION if inodes.free < inodes.reserve else OK
        yield weight, f"disk: {inodes.free} inodes free, {inodes.reserve} are kept free"
    try:
        with tempfile.TemporaryFile(dir=there) as file:
            file.write(b"x" * 4096)
            file.flush()
            began = time.monotonic()
            os.fsync(file.fileno())
            taken_s = time.monotonic() - began
    except OSError as error:
        yield FAILED, f"folder: no file can be written to {there}: {error.strerror}"
        return
    weight = ATTENTION if taken_s > FSYNC_SLOW_S else OK
    yield weight, f"disk: an fsync takes {taken_s * 1000:.1f} ms"


def _check_addresses(config: NodeConfig) -> Iterator[tuple[int, str]]:
    for name, (host, port) in (("http", config.http), ("raft", config.raft)):
        try:
            family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
            with socket.socket(family) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
        except OSError as error:
            yield FAILED, f"{name}: cannot listen on {host}:{port}: {error.strerror}"
        else:
            yield OK, f"{name}: {host}:{port} is free"


def _check_certificates(config: NodeConfig) -> Iterator[tuple[int, str]]:
    try:
        found = load_certificates(config)
    except ConfigError as error:
        yield FAILED, str(error)
        return
    if found is not None:
        for setting, end in found.current.ends.items():
            weight = ATTENTION if found.current.is_expiring(setting) else OK
            yield weight, f"{setting}: ends in {int((end - time.time()) / DAY_S)} days"


def _check_root_token(config: NodeConfig) -> Iterator[tuple[int, str]]:
    try:
        if tokens := root_tokens(config):
            yield OK, f"root_token_file: has {'a token' if len(tokens) == 1 else 'two tokens'}"
        elif _requires_tokens(config.data):
            yield FAILED, str(RootTokenMissing())
    except ConfigError as error:
        yield FAILED, str(error)


def _requires_tokens(data: str) -> bool:
    try:
        with StoppedFolder.open(data) as folder:
            return needs_root_token(folder)
    except StorageError, OSError:
        return False  # the folder is new or in use, or damaged and so fetched again


def _check_feature_level(config: NodeConfig) -> Iterator[tuple[int, str]]:
    level_max = config.feature_level_max
    if level_max is None:
        return
    level = _stored_level(config.data)
    if level > level_max:
        reason = f"{level_max} has no effect, because the folder is already at level {level}"
        yield ATTENTION, f"feature_level_max: {reason}: you cannot roll back"
    else:
        yield OK, f"feature_level_max: {level_max}, unless the cluster's level is already higher"


def _stored_level(data: str) -> int:
    """Return the feature level at the end of the folder's log; the first level if it is unknown."""
    try:
        with StoppedFolder.open(data) as folder:
            return last_state(folder, []).feature_level
    except StorageError, OSError:
        return FIRST_LEVEL


def _check_peers(config: NodeConfig) -> Iterator[tuple[int, str]]:
    for node, address in config.peers.items():
        yield _check_peer(node, address)


def _check_peer(node: str, address: Address) -> tuple[int, str]:
    host, port = address
    try:
        socket.create_connection(address, CONNECT_S).close()
    except socket.gaierror as error:
        return ATTENTION, f"peer {node}: nobody knows the name {host}: {error.strerror}"
    except OSError as error:
        reason = error.strerror or "no answer"
        return ATTENTION, f"peer {node}: {host}:{port} cannot be reached: {reason}"
    return OK, f"peer {node}: {host}:{port} answers"


def _check_clock(config: NodeConfig) -> Iterator[tuple[int, str]]:
    shown = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    if not is_clock_synchronized():
        yield ATTENTION, f"clock: {shown}, and no time service keeps it right"
    else:
        yield OK, f"clock: {shown}, kept right by a time service"


def _clocks_of_peers(config: NodeConfig) -> Iterator[tuple[int, str]]:
    """Compare this machine's clock with the peers' clocks over HTTP.

    Each peer is tried at this node's own HTTP port, since the settings do not include the peers'
    ports.
    """
    try:
        certificates = load_certificates(config)
    except ConfigError:
        return  # `_check_certificates` reports it
    for node, (host, _) in config.peers.items():
        address = (host, config.http[1])
        if address == config.http:
            continue
        connection = (
            http.client.HTTPConnection(*address, timeout=CONNECT_S)
            if certificates is None
            else http.client.HTTPSConnection(
                *address, timeout=CONNECT_S, context=certificates.current.to_http
            )
        )
        try:
            connection.request("GET", "/livez")
            told = parsedate_to_datetime(connection.getresponse().headers["Date"])
        except OSError, http.client.HTTPException, TypeError, ValueError:
            continue  # unreachable, or not a node
        finally:
            connection.close()
        ahead_s = time.time() - told.timestamp() - 0.5
        if abs(ahead_s) > CLOCK_OFF_S:
            side = "ahead of" if ahead_s > 0 else "behind"
            yield ATTENTION, f"clock: {approx_duration(int(abs(ahead_s) * 1000))} {side} {node}'s"
        else:
            yield OK, f"clock: agrees with {node}'s"
