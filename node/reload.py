"""Reloading the settings of a running node, on SIGHUP.

All settings, and the files that they name, are read before any takes effect: a mistake changes
nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace

from ..common.tls.certificates import BadCertificate, Certificates
from .config import SETTINGS, ConfigError, NodeConfig
from .logs import configure_logging
from .replica_settings import replica_config
from .requests.admission.access import root_tokens
from .requests.admission.certificates import load_certificates
from .requests.context import Context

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
