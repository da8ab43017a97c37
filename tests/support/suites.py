"""Which tests `make test-core`, `make test` and `make test-slow` run; the parts of CI.

The option `--suite` selects a suite. Without it, pytest runs all tests of the given paths.
Paths here start at `tests/`, and one that ends in a slash is a folder. In `COSTLY`, `QUICK` and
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
    "campaigns/hosts/",
    "campaigns/kafka/",
    "campaigns/takeover/",
    "node/test_unfit_nodes.py",
    "node/test_lagging_nodes.py",
    "node/kafka/test_cut_off_node.py",
    "test_released_tests.py",
    "testing/sim/",
    "faults/",
    "platforms/",
    "examples/",
    "deploy/",
    "test_lowest_versions.py",
    "test_makefile.py",
    "test_seeds.py",
    "test_site.py",
    "test_surface.py",
    "testing/test_cluster.py",
    "testing/test_drill.py",
    "testing/test_doubts.py",
    "testing/test_in_process.py",
    "testing/test_plugin.py",
    "testing/test_request_faults.py",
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
    "client/test_cancellation.py",
    "client/test_flush_at_exit.py",
    "client/test_hosts.py",
    "client/test_log_handler_lifecycle.py",
    "client/test_processes.py",
    "replication/test_absent_members.py",
    "replication/test_bootstrap.py",
    "replication/test_damaged_folder.py",
    "replication/test_deleted_files.py",
    "replication/test_deployment_mistakes.py",
    "replication/test_deposed_leader.py",
    "replication/test_disk_room.py",
    "replication/test_earlier_build.py",
    "replication/test_follower_lag.py",
    "replication/test_full_disks.py",
    "replication/test_index_upkeep.py",
    "replication/test_membership.py",
    "replication/test_queries.py",
    "replication/test_removed_nodes.py",
    "replication/test_repair.py",
    "replication/test_rolled_back_disk.py",
    "replication/test_search_bounds.py",
    "replication/test_slow_voters.py",
    "storage/test_value_index_crashes.py",
    "fuzz/",
    "benchmarks/",
)
"""Tests that install packages, drive a browser, follow the manual or are otherwise slow.

They run first and in this order, so that no long file starts last and delays a parallel run.
"""
COSTLY: Final = (
    "client/live/test_calling_thread.py",
    "client/live/test_calling_thread_reads.py",
    "client/live/test_last_attempts.py",
    "client/live/test_lost_leases.py",
    "client/test_log_handler.py::test_forking_script_with_a_root_handler_flushes_all_records",
    "client/test_suspects.py",
    "commands/backup/test_backups.py::test_invalid_backup_location_is_refused",  # needs s3fs
    "commands/backup/test_holds.py",
    "commands/cli/test_certs.py::test_node_check_validates_certificates",
    "commands/cli/test_fields.py",
    "commands/cli/test_patterns.py",
    "commands/cli/test_produce_and_read.py::test_leader_kill_during_produce_loses_and_duplicates_no_lines",
    "commands/cli/test_produce_lines.py",
    "commands/history/test_partial_results.py",
    "commands/history/test_replay_requests.py",
    "commands/history/test_trim.py",
    "commands/ship/test_entries.py::test_only_an_uncaught_traceback_of_a_real_program_is_an_error",
    "commands/test_moved_modules.py",
    "node/frames/test_frames.py::test_client_that_reads_no_responses_is_paused_and_disconnected",
    "node/frames/test_subscribers.py::test_large_page_is_buffered_only_within_the_response_budget",
    "node/http/ingest/test_log_lines.py",
    "node/http/ingest/test_otlp.py::test_bad_requests_are_refused_in_bounded_memory_and_store_nothing",
    "node/http/ingest/test_otlp_repairs.py",
    "node/http/test_batches.py",
    "node/http/test_conditions.py",
    "node/http/test_descending_reads.py",
    "node/http/test_events.py",
    "node/http/test_fair_reads.py",
    "node/http/test_forward.py",
    "node/http/test_groups.py",
    "node/http/test_jobs.py",
    "node/http/test_limits.py",
    "node/http/test_load_notes.py",
    "node/http/test_members.py",
    "node/http/test_metrics.py::test_the_reference_has_every_metric",
    "node/http/test_records.py::test_invalid_body_error_names_the_field",
    "node/http/test_streams.py::test_a_name_outside_of_the_pattern_is_refused",
    "node/http/test_trim.py",
    "node/kafka/test_any_request.py",
    "node/kafka/test_appends_as_records.py",
    "node/kafka/test_backlogs.py",
    "node/kafka/test_departing_producers.py",
    "node/kafka/test_group_metadata.py",
    "node/kafka/test_late_requests.py",
    "node/kafka/test_long_produce.py",
    "node/kafka/test_messages.py",
    "node/kafka/test_refused_transaction_writes.py",
    "node/kafka/test_replaced_topics.py",
    "node/kafka/test_takeovers.py",
    "node/requests/admission/test_audit.py",
    "node/requests/admission/test_fair_queue.py",
    "node/requests/admission/test_overload.py",
    "node/requests/admission/test_protocols.py",
    "node/requests/admission/test_root_token.py",
    "node/requests/admission/test_skipping.py",
    "node/requests/writes/test_conditions_fail_closed.py",
    "node/requests/writes/test_contents.py",
    "node/requests/writes/test_jobs_with_append.py",
    "node/requests/writes/test_large_appends.py",
    "node/requests/writes/test_removed_jobs.py",
    "node/test_awkward_records.py",
    "node/test_calls.py",
    "node/test_expiries.py",
    "node/test_load_costs.py",
    "node/test_many_streams.py",
    "node/test_partitions.py",
    "node/test_released_behaviour.py",
    "node/test_stream_identity.py",
    "node/test_tls.py::test_burst_of_handshakes_uses_the_free_connection_slots",
    "replication/test_catchup.py",
    "replication/test_catchup_with_removals.py",
    "replication/test_checkpoint_scrub.py",
    "replication/test_cloned_clusters.py",
    "replication/test_compaction.py",
    "replication/test_draining.py",
    "replication/test_far_followers.py",
    "replication/test_fence.py",
    "replication/test_forced_recovery.py",
    "replication/test_handover.py",
    "replication/test_idempotency_keys.py",
    "replication/test_impostors.py",
    "replication/test_indexer.py",
    "replication/test_inodes.py",
    "replication/test_jobs.py",
    "replication/test_replay_markers.py",
    "replication/test_replica.py",
    "replication/test_retention.py",
    "replication/test_search_kafka.py",
    "replication/test_verification.py",
    "storage/test_index_values.py",
    "storage/test_log.py::test_opening_a_log_of_many_segments_reads_only_its_end",
    "storage/test_log.py::test_read_result_takes_little_more_memory_than_its_bytes",
    "storage/test_open_trees.py",
    "storage/test_repair.py",
    "storage/test_wal_cold_reads.py",
    "test_architecture.py::test_generated_reference_is_current",
    "test_costs.py",
    "test_editor_stubs.py",
    "test_failures.py",
)
"""More of the slow suite: files and tests of a few seconds, for which `make test` has no time."""
QUICK: Final = (
    "client/eventsourcing/test_replaced_streams.py",
    "cluster/test_any_node.py::test_a_follower_redirects_when_asked",
    "cluster/test_any_node.py::test_write_to_each_node_read_from_each_node",
    "cluster/test_crashes.py::test_killing_the_leader_under_load",
    "cluster/test_kafka_failover.py::test_confluent_kafka_survives_failover",
    "node/http/ingest/test_log_lines.py::test_a_retry_with_an_idempotency_key_is_a_duplicate",
    "node/http/ingest/test_log_lines.py::test_both_routes_write_the_same_record",
    "node/http/ingest/test_log_lines.py::test_the_usual_senders_need_no_options",
    "node/http/test_events.py::test_event_stream_resumes_after_the_last_event_id",
    "node/http/test_events.py::test_event_stream_sends_existing_and_new_records",
    "node/http/test_events.py::test_every_node_streams_what_was_written_anywhere",
    "node/http/test_forward.py::test_any_node_accepts_every_write",
    "replication/test_compaction.py::test_all_replicas_compact_identically_and_survive_a_restart",
    "replication/test_replica.py::test_a_node_that_was_away_catches_up_from_disk",
    "replication/test_replica.py::test_an_append_is_on_every_node_at_its_offset",
    "replication/test_replica.py::test_new_leader_continues_where_the_old_one_stopped",
    "replication/test_replica.py::test_without_a_majority_nothing_is_acknowledged",
    "replication/test_retention.py::test_retention_by_count_trims_all_replicas_alike_and_frees_their_disks",
)
"""Exceptions to both lists, so that `make test` covers every package and protocol, and a kill."""
QUICK_CORE: Final = (
    "cluster/test_any_node.py::test_write_to_each_node_read_from_each_node",
    "cluster/test_crashes.py::test_killing_the_leader_under_load",
    "replication/raft/",
    "replication/test_entries.py",
    "replication/test_epochs.py",
    "replication/test_groups.py",
    "replication/test_machine.py",
    "replication/test_messages.py",
    "replication/test_open_transactions.py",
    "replication/test_producer_fences.py",
    "replication/test_sections.py",
    "replication/test_segments.py",
    "replication/test_staging_streams.py",
    "storage/test_batch.py",
    "storage/test_checkpoint.py",
    "storage/test_filesystem.py",
    "storage/test_folder.py",
    "storage/test_log.py",
    "storage/test_log_crashes.py",
    "storage/test_offset_index.py",
    "storage/test_read_only.py",
    "storage/test_record.py",
    "storage/test_segment.py",
    "storage/test_store.py",
    "storage/test_value_index.py",
    "storage/test_wal.py",
    "storage/test_wal_frame.py",
    "storage/test_wal_scan.py",
    "storage/test_wal_spares.py",
)
"""The part of the quick suite that `make test-core` runs, with only the extra `test-core`."""
INTERPRETER: Final = (
    "campaigns/hosts/test_uwsgi.py",
    "client/live/test_calling_thread.py",
    "client/live/test_calling_thread_reads.py",
    "client/live/test_signal_handlers.py",
    "client/test_batching_producer.py",
    "client/test_cancellation.py",
    "client/test_closed_connections.py",
    "client/test_closing.py",
    "client/test_flush_at_exit.py",
    "client/test_framed.py",
    "client/test_hosts.py",
    "client/test_http.py",
    "client/test_log_handler_lifecycle.py",
    "client/test_log_relay.py",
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
    "pages": (
        "examples/test_types.py",
        "node/http/test_metrics.py",
        "test_architecture.py",
        "test_site.py",
        "test_surface.py",
    ),
    "surroundings": (
        "benchmarks/",
        "deploy/",
        "examples/",
        "node/ui/",
        "platforms/",
        "test_released_tests.py",
    ),
    "lowest": ("test_lowest_versions.py",),
}
"""The parts into which CI divides the slow suite; the part `core` has its other files.

A file belongs to the first part that lists it. The suite `slow-rest` has all parts but `pages`.
"""
QUICK_SUITES: Final = ("quick", "quick-core", "quick-rest")
"""The quick suite and its two parts, which run without the extra `dev`."""
SUITES: Final = (*QUICK_SUITES, "slow", "slow-rest", "both", "interpreter", "core", *PARTS)


def has_tests_in_suite(path: Path, suite: str) -> bool:
    """Return whether to collect a file or folder. Others may import what is not installed."""
    if suite == "both":
        return True
    if path.is_dir():
        return any(has_tests_in_suite(file, suite) for file in path.rglob("test_*.py"))
    prefix = f"{_name(path)}::"
    entries = COSTLY + QUICK + QUICK_CORE
    listed = [name.removeprefix(prefix) for name in entries if name.startswith(prefix)]
    return any(is_in_suite(path, suite, function) for function in (None, *listed))


def is_in_suite(file: Path, suite: str, function: str | None = None) -> bool:
    """Return whether a suite has this test; without `function`, the file's unlisted tests."""
    if suite == "interpreter":
        return _is_listed(INTERPRETER, file)
    if suite == "slow-rest":
        return suite_of(file, function) == "slow" and part_of(file, function) != "pages"
    return suite in ("both", suite_of(file, function), part_of(file, function))


def suite_of(file: Path, function: str | None = None) -> str:
    """Return `quick` or `slow`."""
    if _is_listed(QUICK, file, function):
        return "quick"
    return "slow" if _is_listed(SLOW + COSTLY, file, function) else "quick"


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
