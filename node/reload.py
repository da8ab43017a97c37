"""Reloading the settings of a running node on SIGHUP, and its root tokens when they change.

All settings, and the files that they name, are read before any takes effect: a mistake changes
nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace

from ..common.tls.certificates import CHECK_S, BadCertificate, Certificates
from .config import SETTINGS, ConfigError, NodeConfig
from .logs import configure_logging
from .replica_settings import replica_config
from .requests.admission.access import root_tokens
from .requests.admission.certificates import load_certificates
from .requests.context import Context
from .secret_files import read_secrets

logger = logging.getLogger(__name__)


async def reload(context: Context, read: Callable[[], NodeConfig]) -> None:
    """Apply the settings that `read` returns, except those that need a restart.

    Logs what has changed, or what is wrong with them.
    """
    old = context.config
    try:
        new, wanted, roots, certificates = await asyncio.to_thread(_load, old, read)
        context.reconfigure(new, roots, certificates)
    except (ConfigError, BadCertificate, OSError) as error:
        logger.error("reload failed; keeping the old settings", extra={"reason": str(error)})
        return
    if context.replica is not None:
        config = replica_config(new)
        context.replica.reconfigure(config.timing, config.limits)
    if (new.log_level, new.log_format) != (old.log_level, old.log_format):
        configure_logging(new.log_level, new.log_format)
    logger.info("settings reloaded", extra={"changed": _changed_settings(old, new)})
    context.needs_restart_for = _changed_settings(new, wanted)
    if context.needs_restart_for:
        extra = {"settings": context.needs_restart_for}
        logger.warning("changed settings require a restart", extra=extra)


async def watch_root_tokens(context: Context) -> None:
    """Apply each valid change of `root_token_file` while `watch_root_token` is set, forever."""
    logged_fault = ""
    while True:
        await asyncio.sleep(CHECK_S)
        try:
            await refresh_root_tokens(context)
        except ValueError as error:
            if str(error) != logged_fault:
                logged_fault = str(error)
                logger.error("the old root tokens stay in use", extra={"reason": logged_fault})
        else:
            logged_fault = ""


async def refresh_root_tokens(context: Context) -> None:
    """Read a watched `root_token_file`. An invalid one raises ValueError and changes nothing."""
    config = context.config
    if not config.watch_root_token or config.root_token_file is None:
        return
    roots = await asyncio.to_thread(read_secrets, config.root_token_file, is_quiet=True)
    was_reloaded = context.config is not config
    if not was_reloaded and not context.access.has_roots(roots):
        context.access.set_roots(roots)
        logger.info("new root tokens are in use", extra={"count": len(roots)})


def _load(
    old: NodeConfig, read: Callable[[], NodeConfig]
) -> tuple[NodeConfig, NodeConfig, Sequence[str], Certificates | None]:
    """Read the settings and the files that they name. Raises ConfigError.

    Returns the settings that can take effect without a restart, the settings as read, the root
    tokens and the certificates.
    """
    wanted = read()
    kept = {
        name: getattr(old, name)
        for name, setting in SETTINGS.items()
        if setting.needs_restart(old, wanted)
    }
    try:
        new = replace(wanted, **kept)
    except ConfigError as error:
        raise ConfigError(
            f"changing {', '.join(kept)} requires a restart; until then: {error}"
        ) from error
    return new, wanted, root_tokens(new), load_certificates(new)


def _changed_settings(one: NodeConfig, other: NodeConfig) -> list[str]:
    return [name for name in SETTINGS if getattr(one, name) != getattr(other, name)]
