"""Which tests `make test-core`, `make test` and `make test-slow` run; the parts of CI.

The option `--suite` selects a suite. Without it, pytest runs all tests of the given paths.
Paths here start at `tests/`, and one that ends in a slash is a folder. In `COSTLY` and
`QUICK_CORE`, `file::function` names one test with all of its cases.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

TESTS: Final = Path(__file__).parents[1]
SLOW: Final = (
    "model/",
    "cluster/",
    "node/ui/",
    "campaigns/kafka/",
    "campaigns/takeover/",
    "node/test_unfit_nodes.py",
    "node/test_lagging_nodes.py",
    "node/kafka/test_cut_off_node.py",
    "test_released_tests.py",
    "testing/sim/",
    "faults/",
    "examples/",
    "deploy/",
    "test_lowest_versions.py",
    "test_makefile.py",
    "test_seeds.py",
    "test_site.py",
    "test_surface.py",
    "testing/test_cluster.py",
    "testing/test_drill.py",
    "testing/test_plugin.py",
    "commands/backup/test_after_restore.py",
    "commands/backup/test_archive.py",
    "commands/backup/test_histories.py",
    "commands/backup/test_location_faults.py",
    "commands/backup/test_newer_cluster.py",
    "commands/backup/test_object_storage.py",
    "commands/backup/test_released_backups.py",
    "commands/backup/test_restore_outcomes.py",
    "commands/backup/test_restore_stream.py",
    "commands/cli/bench/test_bench_command.py",
    "commands/cli/live/",
    "commands/cli/test_exit_codes.py",
    "commands/cli/test_sim.py",
    "commands/cli/test_up.py",
    "commands/cli/test_up_ports.py",
    "commands/backup/test_last_copy.py",
    "commands/history/test_copy.py",
    "commands/history/test_losses.py",
    "commands/history/test_other_programs.py",
    "commands/history/test_rebuild.py",
    "commands/history/test_replay.py",
    "commands/history/test_replay_outcomes.py",
    "commands/history/test_s3.py",
    "node/http/ingest/test_plain_bodies.py",
    "node/http/test_browsers.py",
    "node/http/test_deep_bodies.py",
    "node/http/test_openapi.py",
    "node/http/test_relay.py",
    "node/http/test_web_ui_assets.py",
    "node/kafka/test_follower_reads.py",
    "node/kafka/test_kafka_python.py",
    "node/kafka/test_large_transactions.py",
    "node/kafka/test_lost_transactions_in_java.py",
    "node/requests/reads/",
    "node/requests/writes/test_dead_letters.py",
    "node/requests/writes/test_large_records.py",
    "node/requests/writes/test_write_bounds.py",
    "commands/ship/test_command.py",
    "commands/ship/test_files.py",
    "commands/ship/test_journal.py",
    "commands/ship/test_journal_hosts.py",
    "node/test_alerts.py",
    "node/test_departing_clients.py",
    "node/test_digests.py",
    "node/test_host_names.py",
    "node/test_node_process.py",
    "node/test_open_files.py",
    "client/eventsourcing/",
    "client/live/test_restarting_proxy.py",
    "client/live/test_reverse_proxy.py",
    "client/live/test_signal_handlers.py",
    "client/test_batch_format.py",
    "client/test_flush_at_exit.py",
    "client/test_log_handler_lifecycle.py",
    "client/test_processes.py",
    "replication/test_absent_members.py",
    "replication/test_bootstrap.py",
    "replication/test_damaged_folder.py",
    "replication/test_deployment_mistakes.py",
    "replication/test_disk_room.py",
    "replication/test_earlier_build.py",
    "replication/test_follower_lag.py",
    "replication/test_full_disks.py",
    "replication/test_index_upkeep.py",
    "replication/test_membership.py",
    "replication/test_queries.py",
    "replication/test_removed_nodes.py",
    "replication/test_repair.py",
    "replication/test_search_bounds.py",
    "replication/test_slow_voters.py",
    "storage/test_value_index_crashes.py",
    "fuzz/",
    "benchmarks/",
)
"""Tests that install packages, drive a browser, follow the manual or are otherwise slow.

They run first and in this order, so that no long file starts last and delays a parallel run.
"""
QUICK: Final = (
    "client/eventsourcing/test_replaced_streams.py",
    "cluster/test_any_node.py",
    "cluster/test_backups.py",
    "cluster/test_crashes.py",
    "cluster/test_framed_failover.py",
    "cluster/test_kafka_failover.py",
    "node/requests/reads/test_where.py",
    "testing/sim/engine/test_rules.py",
    "testing/sim/test_cases.py",
)
"""Files in slow folders that `make test` runs, to cover every package, kills and a restore."""
COSTLY: Final = ()
"""Files and tests that `make test` leaves to `make test-slow`; cheaper ones cover their subject."""
QUICK_CORE: Final = (
    "cluster/test_any_node.py::test_write_to_each_node_read_from_each_node",
    "cluster/test_crashes.py::test_killing_the_leader_under_load",
    "replication/test_machine.py",
    "storage/",
    "testing/sim/engine/test_rules.py",
)
"""The part of the quick suite that `make test-core` runs, with only the extra `test-core`."""
INTERPRETER: Final = (
    "client/live/test_calling_thread.py",
    "client/live/test_signal_handlers.py",
    "client/test_batching_producer.py",
    "client/test_closed_connections.py",
    "client/test_closing.py",
    "client/test_flush_at_exit.py",
    "client/test_framed.py",
    "client/test_http.py",
    "client/test_log_handler_lifecycle.py",
    "client/test_processes.py",
    "client/test_sync_client.py",
    "node/frames/",
    "node/http/test_connection.py",
    "node/http/test_deep_bodies.py",
    "node/kafka/test_connection.py",
    "node/kafka/test_departing_producers.py",
    "node/requests/test_gathered_writes.py",
    "node/test_calls.py",
    "node/test_departing_clients.py",
    "node/test_event_loop.py",
    "node/test_node_process.py",
    "node/test_tls.py",
    "replication/test_tls_protocol.py",
    "storage/test_index_values.py",
    "testing/sim/test_cases.py",
    # Only the oldest Python has wheels of every lower bound.
    *(["test_lowest_versions.py"] if sys.version_info < (3, 12) else []),
    # These boot this machine's own system, so they are skipped on all but its version of Python.
    "deploy/test_containers.py",
    "deploy/test_systemd.py",
    "deploy/test_three_machines.py",
)
"""Tests of connections, threads and process hooks, which CI repeats on other versions of Python."""
PARTS: Final = {
    "surroundings": (
        "benchmarks/",
        "deploy/",
        "examples/",
        "node/ui/",
        "test_released_tests.py",
        "test_site.py",
    ),
    "lowest": ("test_lowest_versions.py",),
}
"""The parts into which CI divides the slow suite; the part `core` has its other files."""
QUICK_SUITES: Final = ("quick", "quick-core", "quick-rest")
"""The quick suite and its two parts, which run without the extra `dev`."""
SUITES: Final = (*QUICK_SUITES, "slow", "both", "interpreter", "core", *PARTS)


def has_tests_in_suite(path: Path, suite: str) -> bool:
    """Return whether to collect a file or folder. Others may import what is not installed."""
    if suite == "both":
        return True
    if path.is_dir():
        return any(has_tests_in_suite(file, suite) for file in path.rglob("test_*.py"))
    prefix = f"{_name(path)}::"
    listed = [name.removeprefix(prefix) for name in COSTLY + QUICK_CORE if name.startswith(prefix)]
    return any(is_in_suite(path, suite, function) for function in (None, *listed))


def is_in_suite(file: Path, suite: str, function: str | None = None) -> bool:
    """Return whether a suite has this test; without `function`, the file's unlisted tests."""
    if suite == "interpreter":
        return _is_listed(INTERPRETER, file)
    return suite in ("both", suite_of(file, function), part_of(file, function))


def suite_of(file: Path, function: str | None = None) -> str:
    """Return `quick` or `slow`."""
    if _is_listed(COSTLY, file, function):
        return "slow"
    return "slow" if _is_listed(SLOW, file) and not _is_listed(QUICK, file) else "quick"


def part_of(file: Path, function: str | None = None) -> str:
    """Return `quick-core`, `quick-rest`, `core` or a key of `PARTS`."""
    if suite_of(file, function) == "quick":
        return "quick-core" if _is_listed(QUICK_CORE, file, function) else "quick-rest"
    return next((part for part, paths in PARTS.items() if _is_listed(paths, file)), "core")


def rank_of(file: Path) -> int:
    """Return the file's position in a run; files of equal rank run in the order of their paths."""
    name = _name(file)
    return next((rank for rank, path in enumerate(SLOW) if name.startswith(path)), len(SLOW))


def _is_listed(entries: tuple[str, ...], file: Path, function: str | None = None) -> bool:
    name = _name(file)
    return name.startswith(entries) or f"{name}::{function}" in entries


def _name(file: Path) -> str:
    return str(file).removeprefix(f"{TESTS}/")
