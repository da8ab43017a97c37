"""A node's life cycle: listen, recover, serve, drain, stop.

The server starts first, so that `/livez` responds during recovery. A stop refuses new requests,
lets in-flight ones finish, transfers leadership and flushes. A failed replica ends the process
immediately: after a failed write or fsync the disk's contents are unknown, so the node must not
serve requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import signal
import socket
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NoReturn

from ..common.tls.certificates import CHECK_S
from ..replication.config import Address, address_text
from ..replication.engine.recovery.token_guard import RootTokenMissing
from ..replication.replica import Replica
from ..replication.runtime.descriptors import descriptor_shares, limit_for
from ..replication.runtime.memory import spare_memory_in_crowds, trim_after_bursts
from ..replication.transport.resolver import Resolver
from ..storage.errors import StorageError
from ..storage.folder.data_folder import NODE_NAME
from .config import ConfigError, NodeConfig
from .http.handlers.health import why_not_ready
from .http.leader_pool import limit_tls_reads
from .http.status import assessed_status
from .logs import LogFiles, LoopErrors, drain_stderr
from .platforms import maximize_file_limit
from .reload import reload, watch_root_tokens
from .replica_settings import replica_config
from .requests.admission.access import ANYBODY
from .requests.context import Context
from .server import Server
from .service_manager import ServiceManager

logger = logging.getLogger(__name__)

EXIT_DONE: Final = 0
EXIT_REFUSED: Final = 1
EXIT_BAD_SETTINGS: Final = 2
EXIT_REPLICA_FAILED: Final = 70
NEW_NAME_S: Final = 60.0
"""Maximum wait of a new node for its own host name, which may be mistyped."""
_SIZING_S: Final = 2.0
_LOOKUP_S: Final = 0.5
STOP_TIMEOUT_S: Final = 60.0
"""Maximum wait for the replica to stop and write its final checkpoint.

Timing out loses no data, because the write-ahead log is replayed at the next start.
"""


async def run_node(config: NodeConfig, read: Callable[[], NodeConfig]) -> int:
    """Run one node until SIGTERM or SIGINT; return the exit status of the process.

    SIGHUP reloads the settings by calling `read`. Ends the process itself, with status 70, if the
    replica fails or does not stop in time. Raises ConfigError.
    """
    stop, changed, log_files = asyncio.Event(), asyncio.Event(), LogFiles()
    _install_signal_handlers(stop, changed)
    asyncio.get_running_loop().set_exception_handler(LoopErrors())
    _raise_file_limit(config.connections_max)
    limit_tls_reads()
    manager = ServiceManager(os.environ)
    context = await _create_context(config, read, stop, manager)
    if context is None:
        return EXIT_DONE
    config = context.config
    try:
        if not await _wait_for_address(config.http, config, stop, manager):
            return EXIT_DONE
        server = await Server.start(context)  # before recovery, so that /livez responds
    except OSError as error:
        logger.error(
            "cannot listen for clients", extra={"http": config.http_url, "error": str(error)}
        )
        return EXIT_REFUSED
    try:
        if not await _wait_for_address(config.raft, config, stop, manager):
            await server.close()
            return EXIT_DONE
        reports = asyncio.create_task(manager.report(lambda: _status_text(context)))
        replica = await _recover(context, stop)
    except (OSError, StorageError) as error:
        facts = {"data": config.data, "raft": address_text(config.raft), "error": str(error)}
        logger.error("cannot start", extra=facts)
        await server.close()
        return EXIT_BAD_SETTINGS if isinstance(error, RootTokenMissing) else EXIT_REFUSED
    context.attach(replica)
    replica.logged_status = lambda: assessed_status(context, ANYBODY)
    logger.info(
        "node started",
        extra={
            "id": config.id,
            "http": config.http_url,
            "raft": "{}:{}".format(*config.raft),
            "data": config.data,
        },
    )
    returning = asyncio.ensure_future(trim_after_bursts())
    sparing = asyncio.create_task(spare_memory_in_crowds(context.is_crowded))
    reloading = asyncio.create_task(_reload_on_signal(changed, log_files, context, read))
    watching = asyncio.create_task(watch_root_tokens(context))
    sizing = asyncio.create_task(_follow_system_memory(context))
    manager.notify("READY=1")
    await stop.wait()
    manager.notify("STOPPING=1")
    returning.cancel()
    sparing.cancel()
    reloading.cancel()
    watching.cancel()
    sizing.cancel()
    await _stop(context.config, replica, server)
    reports.cancel()
    return EXIT_DONE


async def _follow_system_memory(context: Context) -> None:
    """Keep the response budget in proportion to the system's memory limit, which can change."""
    while True:
        context.adopt_system_memory(context.live_replica().measures.system_memory_bytes)
        await asyncio.sleep(_SIZING_S)


async def _create_context(
    config: NodeConfig, read: Callable[[], NodeConfig], stop: asyncio.Event, manager: ServiceManager
) -> Context | None:
    """Create the node's `Context`; return None if the node is stopped before that succeeds.

    With a missing or bad certificate or token a new node raises ConfigError. A node that has run
    before waits: the file may be in the middle of a replacement, with nobody there to restart the
    node.
    """
    reported = ""
    while not stop.is_set():
        try:
            return Context(config)
        except ConfigError as error:
            if not _has_run_before(config):
                raise
            if str(error) != reported:
                reported = str(error)
                logger.error("waiting for valid configuration files", extra={"reason": reported})
        manager.notify(
            "READY=1", "WATCHDOG=1", f"STATUS=waiting for valid configuration files: {reported}"
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CHECK_S):
                await stop.wait()
        with contextlib.suppress(ConfigError):
            config = read()
    return None


async def _wait_for_address(
    address: Address, config: NodeConfig, stop: asyncio.Event, manager: ServiceManager
) -> bool:
    """Wait until this node's own `address` exists; return False if the node is stopped first.

    DNS and network interfaces may come up later than the node. A new node's address may be
    mistyped, so it waits only for DNS, and raises socket.gaierror after `NEW_NAME_S`.
    """
    loop, resolver = asyncio.get_running_loop(), Resolver()
    until = loop.time() + NEW_NAME_S
    host, port = address
    is_logged = False
    while not stop.is_set():
        try:
            ips = await resolver.resolve(host, _LOOKUP_S)
        except socket.gaierror as error:
            if loop.time() > until and not _has_run_before(config):
                raise
            reason = str(error)
        else:
            if not _has_run_before(config) or any(_is_local(ip, port) for ip in ips):
                return True
            reason = f"no network interface has the address {' or '.join(ips)}"
            if not is_logged:
                logger.warning("waiting for this node's address", extra={"reason": reason})
                is_logged = True
        manager.notify("WATCHDOG=1", f"STATUS=waiting: {reason}")
        await asyncio.sleep(_LOOKUP_S)
    return False


def _is_local(ip: str, port: int) -> bool:
    """Return False if this machine lacks `ip`. The listener reports all other errors."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET) as probe:
            probe.bind((ip, port))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def _has_run_before(config: NodeConfig) -> bool:
    return os.path.exists(f"{config.data}/{NODE_NAME}")


async def _reload_on_signal(
    changed: asyncio.Event,
    log_files: LogFiles,
    context: Context,
    read: Callable[[], NodeConfig],
) -> None:
    while True:
        await changed.wait()
        changed.clear()
        log_files.follow()
        await reload(context, read)


def _status_text(context: Context) -> str:
    """Return the node's state in a few words, for `systemctl status`."""
    reason = why_not_ready(context)
    if reason is not None:
        refused = context.certificates.current.fault if context.certificates is not None else ""
        return f"not ready: {refused or reason}"
    status = context.live_replica().status
    doing = "leader" if status.is_leader else f"follower of {status.leader_id}"
    waiting = ", ".join(context.needs_restart_for)
    return f"{doing}; a restart is needed for {waiting}" if waiting else doing


async def _recover(context: Context, stop: asyncio.Event) -> Replica:
    """Start the replica.

    SIGTERM or SIGINT during recovery exits the process immediately, which is as safe as a crash.
    """
    config = replica_config(context.config, context.certificates, context.access.root_keys)
    config = replace(config, bootstrap_wait_s=context.config.bootstrap_wait / 1000)
    starting = asyncio.ensure_future(Replica.start(config))
    stopping = asyncio.ensure_future(stop.wait())
    await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    if not starting.done():
        logger.info("stopped during recovery")
        _exit(EXIT_DONE)
    replica = starting.result()
    replica.failed.add_done_callback(_on_replica_failure)
    return replica


async def _stop(config: NodeConfig, replica: Replica, server: Server) -> None:
    logger.info("stopping", extra={"id": config.id})
    if not await server.drain(config.drain_timeout / 1000):
        logger.warning(
            "drain timed out; aborted in-flight requests", extra={"after_ms": config.drain_timeout}
        )
    try:
        async with asyncio.timeout(STOP_TIMEOUT_S):
            await replica.stop()
    except TimeoutError:
        logger.error("the replica did not stop in time", extra={"timeout_s": STOP_TIMEOUT_S})
        _exit(EXIT_REPLICA_FAILED)
    await server.close()
    logger.info("stopped", extra={"id": config.id})


def _raise_file_limit(connections_max: int) -> None:
    """Raise the open file limit to the hard limit; warn if it is too low for `connections_max`."""
    allowed = maximize_file_limit()
    if (connections := descriptor_shares().connections) < connections_max:
        facts = {"allowed": allowed, "wanted": limit_for(connections_max)}
        logger.warning("open file limit is too low", extra=facts | {"connections_max": connections})


def _install_signal_handlers(stop: asyncio.Event, changed: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    loop.add_signal_handler(signal.SIGHUP, changed.set)
    # `cute node` blocks these until they have handlers.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP, signal.SIGTERM})


def _on_replica_failure(failed: asyncio.Future[BaseException]) -> None:
    if failed.cancelled():
        return
    if isinstance(failed.result(), RootTokenMissing):  # the engine has logged it
        _exit(EXIT_BAD_SETTINGS)
    logger.critical("the replica failed", exc_info=failed.result())
    _exit(EXIT_REPLICA_FAILED)


def _exit(status: int) -> NoReturn:
    """End the process without waiting for its threads: one may be stuck in disk I/O."""
    drain_stderr()
    os._exit(status)
