"""`cute node`: one node in the foreground."""

from __future__ import annotations

import gc
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise
from typing import Any, Final

import click

from cute_logger.node.config import SETTINGS, ConfigError, NodeConfig, Setting
from cute_logger.node.config_sources import default_text, load_config, relative_path_notes
from cute_logger.node.setting_values import parse_cluster

from ..shared.repeated_options import REPEATED, Repetition

_ENCRYPTION: Final = "cryptography.fernet"
"""The module that pysyncobj imports for its own encryption, which is unused since nodes use TLS."""
_THREAD_STACK_BYTES: Final = 8 << 20
"""Stack size of a node's threads, which is address space until it is used.

A decoder nests as deep as its stack allows, so with the default, nodes would accept different
bodies: that is only 2 MiB under `ulimit -s unlimited`.
"""
_EXAMPLE = """\b
Example: the first of three nodes on one machine:
  cute node --id n1 --data /tmp/n1 --http 127.0.0.1:8101 \\
    --cluster n1=127.0.0.1:9101,n2=127.0.0.1:9102,n3=127.0.0.1:9103

\b
The same from a file, with one setting overridden by an environment variable:
  CUTE_LOG_LEVEL=debug cute node --config n1.toml
"""
_SECTIONS: Final = {
    "Required settings": ("--id", "--data", "--cluster"),
    "Addresses and joining": (
        "--http",
        "--http-advertise",
        "--http-hosts",
        "--raft",
        "--join",
        "--bootstrap-wait",
    ),
    "Security": (
        "--tls-cert",
        "--tls-key",
        "--tls-ca",
        "--root-token-file",
        "--watch-root-token",
        "--insecure",
    ),
    "Configuration and checks": ("--config", "--check", "--reload", "--help"),
    "Logs and metrics": ("--log-level", "--log-format", "--metrics-names-max"),
    "Requests and memory": (
        "--memory-limit",
        "--cache-bytes",
        "--body-bytes-max",
        "--bodies-bytes-max",
        "--answers-bytes-max",
        "--polls-max",
        "--connections-max",
        "--drain-timeout",
    ),
    "Kafka": (
        "--kafka-advertise",
        "--kafka-auto-create-topics",
        "--kafka-partitions",
        "--kafka-session-timeout",
        "--kafka-heartbeat-interval",
        "--kafka-transaction-timeout-max",
        "--rack",
    ),
    "Elections and replication": (
        "--append-period",
        "--election-timeout-min",
        "--election-timeout-max",
        "--check-quorum",
        "--keep-slow-leader",
        "--keep-readers",
        "--catchup-bytes-per-s",
        "--log-catchup-bytes-per-s",
        "--clock-offset-max",
        "--feature-level-max",
    ),
    "Storage": (
        "--disk-reserve",
        "--wal-segment-bytes",
        "--wal-retain-bytes",
        "--checkpoint-bytes",
        "--checkpoint-period",
        "--retention-period",
        "--compaction-period",
        "--compaction-bytes-per-s",
        "--scrub-bytes-per-s",
        "--scrub-pause",
    ),
}
"""The sections of `cute node --help`, with their options."""
_JOIN_ADVICE: Final = (
    "--join takes no address. Name all nodes, this one included, with --cluster"
    " n1=HOST:PORT,n2=HOST:PORT, and add this one with `cute cluster add`."
)


class _NodeCommand(click.Command):
    """A command whose help has the example before the options, and the options in sections."""

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_usage(ctx, formatter)
        self.format_help_text(ctx, formatter)
        self.format_epilog(ctx, formatter)
        self.format_options(ctx, formatter)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = {
            max(option.opts, key=len): row
            for option in self.get_params(ctx)
            if (row := option.get_help_record(ctx)) is not None
        }
        for title, flags in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([rows[flag] for flag in flags])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        has_address = _has_address_after_join(args)  # parsing consumes `args`
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            if not has_address:
                raise
            message = error.format_message().removesuffix(".")
            raise click.UsageError(f"{message}. {_JOIN_ADVICE}", ctx) from error


def _has_address_after_join(args: Sequence[str]) -> bool:
    words = [str(word) for word in args]
    if any(word.startswith("--join=") for word in words):
        return True
    return any(word == "--join" and not after.startswith("-") for word, after in pairwise(words))


def _with_settings(command: Callable[..., None]) -> Callable[..., None]:
    """Give the command one option per setting."""
    for setting in reversed(list(SETTINGS.values())):
        command = _option(setting)(command)
    return command


def _option(setting: Setting) -> Callable[[Callable[..., None]], Callable[..., None]]:
    about = f"{setting.help} [{setting.variable}{_default_help(setting)}]"
    if not setting.metavar:
        flags = f"{setting.flag}/--no-{setting.flag[2:]}"
        return click.option(flags, setting.name, default=None, help=about)
    return click.option(setting.flag, setting.name, metavar=setting.metavar, help=about)


def _default_help(setting: Setting) -> str:
    default = default_text(setting)
    return f"; default {default}" if default and setting.metavar else ""


@click.command("node", cls=_NodeCommand, epilog=_EXAMPLE)
@click.option("--config", metavar="FILE", help="TOML configuration file. [CUTE_CONFIG]")
@click.option(
    "--check", is_flag=True, help="Check whether the node can start, without starting it."
)
@click.option(
    "--reload",
    "running",
    metavar="PID",
    type=click.IntRange(min=1),
    help="Validate the settings, then signal the node with this PID to reload. If they are invalid,"
    " report the error and send no signal.",
)
@_with_settings
def node(check: bool, running: int | None, **flags: Any) -> None:
    """Run one node in the foreground until SIGTERM or SIGINT. SIGHUP reloads its settings,
    certificates and root token.

    Every setting is available as a flag, a CUTE_… environment variable and a key in the
    configuration file, in that order of precedence. Exit status: 0 after a clean stop, 1 if the
    node cannot start, 2 for invalid settings, 70 after a disk error, an internal error or a stop
    that timed out. With --check: 0 if all checks pass, 1 if something needs attention, 2 if the
    node could not start.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})  # until the node can act on it
    read = partial(load_config, flags, os.environ)
    repetitions = click.get_current_context().meta.get(REPEATED, [])
    notes = [repetition.note for repetition in repetitions]
    try:
        config = read()
        notes += relative_path_notes(flags, os.environ)
        if running is None:
            _refuse_dropped_members(config, repetitions)
        if check or running is not None:
            for note in notes:
                click.echo(f"cute: {note}", err=True)
        if check:
            from ..health.node_check import check as check_node

            sys.exit(check_node(config))
        if running is not None:
            _reload(running, config)
            return
        sys.exit(_run(config, read, notes))
    except ConfigError as error:
        raise click.UsageError("\n".join([str(error), *notes])) from error


def _refuse_dropped_members(config: NodeConfig, repetitions: Sequence[Repetition]) -> None:
    """Raise ConfigError if a new node would bootstrap alone because `--cluster` was repeated."""
    named: set[str] = set()
    for repetition in repetitions:
        if repetition.option.name == "cluster":
            for value in repetition.values:
                with suppress(ValueError):  # a script may override a placeholder
                    named.update(parse_cluster(value))
    others = sorted(named - {config.id})
    if not others or config.join or set(config.cluster) != {config.id}:
        return
    from cute_logger.storage.folder.data_folder import FORMAT_NAME

    if not os.path.exists(os.path.join(config.data, FORMAT_NAME)):
        raise ConfigError(
            f"cluster: {config.id} would form a new cluster alone, without {', '.join(others)};"
            " name all members in one --cluster"
        )


def _reload(running: int, config: NodeConfig) -> None:
    """Validate the token and certificate files in the settings, then send SIGHUP to the node with
    process id `running`. Raises ConfigError.
    """
    from cute_logger.node.requests.admission.access import root_tokens
    from cute_logger.node.requests.admission.certificates import load_certificates

    root_tokens(config)
    certificates = load_certificates(config)
    if certificates is not None and certificates.current.fault:
        raise ConfigError(certificates.current.fault)
    try:
        os.kill(running, signal.SIGHUP)
    except OSError as error:
        raise click.ClickException(f"process {running}: {error.strerror}") from error
    print(f"the settings are valid; process {running} reads them again, and logs what has changed")


def _run(config: NodeConfig, read: Callable[[], NodeConfig], notes: Sequence[str] = ()) -> int:
    import asyncio

    with quick_imports():
        from cute_logger.node.event_loop import new_event_loop
        from cute_logger.node.logs import configure_logging, queue_stderr
        from cute_logger.node.node import run_node
        from cute_logger.node.preload import preload

        from ....replication.runtime import gc_tuning
        from ....replication.runtime.platforms import use_one_heap

        preload()

    # A log write completes on a thread, which needs the GIL three times, and would wait for
    # 5 ms each time while the event loop is busy.
    sys.setswitchinterval(0.001)
    threading.stack_size(_THREAD_STACK_BYTES)
    gc_tuning.tune_collector()
    # What one thread frees, the others could not reuse. They take turns at the GIL in any case.
    use_one_heap()
    queue_stderr()
    configure_logging(config.log_level, config.log_format)
    for note in notes:
        logging.getLogger(__name__).warning(note)
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(run_node(config, read))


@contextmanager
def quick_imports() -> Iterator[None]:
    """Speed up imports by skipping three costs that dominate startup and are not needed.

    These are garbage collection (imported objects are permanent, and are frozen); the system's CA
    certificates, which aiohttp reads twice on import (`tls_context_for` reads them when needed);
    and pysyncobj's encryption, which also uses 6 MiB of memory.
    """
    kept = {name: os.environ.get(name) for name in ("SSL_CERT_FILE", "SSL_CERT_DIR")}
    os.environ.update(dict.fromkeys(kept, os.devnull))
    gc.disable()
    encryption = sys.modules.setdefault(_ENCRYPTION, None)  # type: ignore[arg-type]  # None makes the import fail
    try:
        yield
    finally:
        if encryption is None:
            del sys.modules[_ENCRYPTION]
        gc.enable()
        gc.freeze()
        for name, value in kept.items():
            del os.environ[name]
            if value is not None:
                os.environ[name] = value
