"""Seeds that found a bug. A later change may turn a seed into another run, as it has the first ones
(`make mutations` says what notices their bugs): its bug has a test of its own as well, named
here.
"""

from __future__ import annotations

import pytest

from cute_logger.replication.sim.runner import simulate
from support.extent import beyond_sample

REPLACED = (
    "A segment that compaction had replaced, and the checkpoint still named, rotted: a follower"
    " fetched it for ever: test_snapshot_source.py."
)
FOUND = {
    ("members", 2000): (
        "A deposed leader had removed a voter without a commit, and turned away the only node that"
        " could win: test_rules.py, a_candidate_is_heard_that_only_an_uncommitted_list_leaves_out."
    ),
    ("rot", 8000163): REPLACED,
    ("rot", 8000387): REPLACED,
    ("rot", 8000589): REPLACED,
    ("rot", 6000144): (
        "A segment fetched from another node was put in the place of segments of which this one's"
        " files did not have the last yet: they lag behind the list."
    ),
    ("folders", 910102): (
        "An empty segment of a snapshot was made at a start, and the next one took its name for"
        " durable: test_stream_files.py, test_a_segment_that_was_missing_is_durable…"
    ),
    ("short", 8000374): (
        "A leader that could not hand over told no time for a moment: the next record seemed a"
        " second older than it was, and was removed too soon."
    ),
    ("evil", 2000): (
        "An answer to what the former snapshot's fetch had asked was taken for one to the next's:"
        " test_snapshot_rules.py, an_answer_for_the_former_snapshot_is_not_taken."
    ),
    ("evil", 3): (
        "After a failed fsync the log's end was read from the page cache and trusted, and gone at"
        " the next power loss: test_disk.py, test_the_log_writes_again_what_a_failed_fsync_lost."
    ),
    ("network", 10024): (
        "A piece that an earlier fetch had staged was installed, unverified, over a segment that"
        " the node had by then: test_install_crashes.py, test_a_piece_of_an_earlier_fetch…"
    ),
    ("members", 709): (
        "A follower with an uncommitted removal turned away the leader that would have truncated"
        " it: test_introductions.py."
    ),
    ("members", 7): (
        "A segment whose name nobody had synced, since the start that had put it in its place was"
        " cut short: test_install_crashes.py, test_what_was_put_in_place_survives…"
    ),
    ("evil", 5019): (
        "A stream's folder was made by a process that ended before its name was durable, and the"
        " next one took it for durable: test_stream_files.py."
    ),
}
SAMPLE = {("rot", 6000144), ("short", 8000374)}
"""Seeds whose bug has no other test."""


@pytest.mark.parametrize(
    ("mode", "seed"), [each if each in SAMPLE else beyond_sample(*each) for each in FOUND]
)
def test_the_bug_stays_away(mode: str, seed: int) -> None:
    assert not simulate(mode, seed).violations, FOUND[mode, seed]
