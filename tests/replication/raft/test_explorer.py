"""The explorer finds no fault in Raft's code, and finds the bugs that are planted in it.

`make explore` runs it for longer. To keep a schedule that it prints, add a test like
`test_demotion_that_the_leader_loses_leaves_a_leader`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from campaigns.explorer import rollbacks
from campaigns.explorer.bugs import BUGS, planted
from campaigns.explorer.checks.exemptions import Exemption
from campaigns.explorer.checks.members import MemberChecks
from campaigns.explorer.cluster import Cluster, Event
from campaigns.explorer.environment import controlled_environment
from campaigns.explorer.schedule import Outcome, format_schedule, parse_schedule, replay
from campaigns.explorer.search import Search
from campaigns.explorer.shrinking import shrink
from cute_logger.replication.raft.commit_marks import CommitMarks
from cute_logger.replication.raft.elections import ElectionTimeout
from support.seeds import seeds

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[2]
RUNS = 500
BUG_RUNS_MAX = 20_000
"""Far more than any calibration bug needs: a seed's runs change with the code."""


@pytest.fixture(autouse=True)
def environment():
    with controlled_environment():
        yield


def first_failure(search: Search, runs: int) -> Outcome | None:
    outcomes = (search.run_once() for _ in range(runs))
    return next((outcome for outcome in outcomes if outcome.violation), None)


def rule_broken_by(text: str) -> str | None:
    violation = replay(parse_schedule(text)).violation
    return violation and violation.rule


def explore(*arguments: str, hash_seed: str = "0") -> subprocess.CompletedProcess:
    variables = os.environ | {"PYTHONPATH": str(TESTS), "PYTHONHASHSEED": hash_seed}
    command = [sys.executable, "-m", "campaigns.explorer", *arguments]
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("seed", seeds(3))
def test_no_step_breaks_a_rule(seed: int) -> None:
    search = Search(seed)
    if failure := first_failure(search, RUNS):
        schedule = shrink(failure.happened, failure.violation.rule)
        pytest.fail(f"{failure.violation}\n{format_schedule(schedule)}")
    assert search.totals["elections"] > RUNS
    for kind in ("commits", "reads", "crash", "change", "transfer", "install", "settle"):
        assert search.totals[kind], f"no run had: {kind}"


@pytest.mark.parametrize("name", [name for name, bug in BUGS.items() if bug.is_calibration])
def test_calibration_bug_is_found(name: str) -> None:
    with planted(BUGS[name]):
        failure = first_failure(Search(seed=1), BUG_RUNS_MAX)
    assert failure is not None
    assert replay(failure.happened).violation is None, "it fails without the bug too"


def test_rolled_back_disk_is_refused_and_rejoins(monkeypatch: pytest.MonkeyPatch) -> None:
    text = """
        nodes=3 founders=3
        A quiesce
        A timer own
        A quiesce
        B take_snapshot
        A propose
        A quiesce
        A timer own     # the commit index reaches the followers
        A quiesce
        B report
        B quiesce
        B crash
        B roll_back
        A settle
    """
    outcome = replay(parse_schedule(text))
    assert outcome.violation is None
    assert Event("B", "roll_back") in outcome.happened.events
    monkeypatch.setattr(rollbacks, "is_known_to_all", lambda *_: True)
    monkeypatch.setattr(CommitMarks, "refusal_of", lambda self, hello: None)
    assert rule_broken_by(text) == "rolled-back disk is admitted"


def test_node_without_a_cluster_is_no_witness_of_a_rollback() -> None:
    """C hears B's mark before it has any entry. Its snapshot would then void that mark."""
    text = """
        nodes=3 founders=3 entry_bytes=64 has_subscribers=True lost_founders=C
        B timer own
        B quiesce
        B timer all 1200
        B timer all
        C start
        C quiesce
        B checkpoint 0
        B timer followers 0
        A quiesce
        C timer followers 0
        A checkpoint 2
        B take_snapshot
        A timer own
        B quiesce
        B report
        B quiesce
        B crash 0 99
        B roll_back
        A disconnect B
        C timer all
        B start
        A dial B
        C quiesce
    """
    outcome = replay(parse_schedule(text))
    assert outcome.violation is None
    assert Event("B", "roll_back") not in outcome.happened.events


def test_entry_is_not_marked_before_the_term_of_its_commit_is_durable() -> None:
    text = """
        nodes=3 founders=3
        A quiesce
        A timer own
        A quiesce
        A timer own
        A quiesce
        A propose
        A fsync
        B deliver A
        B fsync
        C deliver A
        C fsync
        A crash         # all have the entry, but it is not committed
        A start
        A quiesce
        C timer own 2000
        A deliver C     # PreVoteRequest
        C deliver A
        C fsync
        A deliver C     # VoteRequest
        A fsync
        C deliver A
        C fsync
        A deliver C     # the no-op
        A fsync
        C deliver A     # Alive
        C deliver A
        C timer own
    """
    text += "B deliver C\n" * 5 + "B report"
    assert rule_broken_by(text) is None
    with planted(BUGS["mark-before-durable-term"]):
        assert rule_broken_by(text) == "mark of a term that is not durable"


def test_every_bug_still_fits_the_code() -> None:
    for bug in BUGS.values():
        for path, source in bug.sources().items():
            compile(source, path, "exec")


def test_seed_repeats_exactly_in_another_process() -> None:
    first, second = (explore("--runs", "60", hash_seed=hash_seed) for hash_seed in "12")
    assert first.returncode == 0, first.stdout + first.stderr
    assert first.stdout.partition("CPU time")[2] == second.stdout.partition("CPU time")[2] != ""


def test_failure_prints_a_short_schedule_that_replays(tmp_path: Path) -> None:
    found = explore("--bug", "leader-counts-before-fsync")
    assert found.returncode == 1, found.stderr
    text = found.stdout[found.stdout.index("nodes=") :]
    assert len(parse_schedule(text).events) < 40
    file = tmp_path / "schedule.txt"
    file.write_text(text)
    with_bug = explore("--replay", str(file), "--bug", "leader-counts-before-fsync")
    assert with_bug.returncode == 1
    assert "commit before the leader's fsync" in with_bug.stdout
    assert rule_broken_by(text) is None


@pytest.mark.parametrize(
    "text", ["", "size=3", "nodes=2\nC tick", "nodes=2\nA sleep", "nodes=2\nA crash 1 2 3"]
)
def test_invalid_schedule_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        parse_schedule(text)


@pytest.mark.parametrize(
    ("voters", "demoted", "absent"), [(2, "B", ""), (3, "C", "A"), (4, "D", "A")]
)
def test_demotion_that_the_leader_loses_leaves_a_leader(
    voters: int, demoted: str, absent: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader of two voters returns, and that of three or four stays down."""
    text = f"""
        nodes={voters} founders={voters}
        A quiesce
        A timer own
        A quiesce
        A timer own     # the commit index reaches the followers
        A quiesce
        A change learner {demoted}
        {demoted} deliver A
        {demoted} fsync
        A crash
        B settle {absent}
    """
    assert rule_broken_by(text) is None
    with planted(BUGS["demotion-is-sent-at-once"]):
        assert rule_broken_by(text) == "learner gets an uncommitted list"
        monkeypatch.setattr(MemberChecks, "on_entries_sent", lambda *_: None)
        assert rule_broken_by(text) == "no leader"


def test_promotion_that_only_the_old_leader_has_leaves_a_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Two of three voters run, and the learner, which alone has heard the second leader."""
    text = """
        nodes=4 founders=3
        A quiesce
        A timer own
        A quiesce
        A change learner D
        A quiesce
        A timer all
        A quiesce
        A change voter D
        B deliver A
        B fsync
        C deliver A
        C fsync
        A fsync
        A deliver B
        A timer own     # the commit index reaches B
        B deliver A
        D deliver A
        D fsync
        A deliver D     # A appends the promotion
        A fsync
        A crash
        B disconnect A
        C disconnect A
        B timer own
        C deliver B
        B deliver C
        B fsync
        C deliver B
        C fsync
        B deliver C     # B leads
        D deliver B
        D fsync
        B crash
        C settle B
    """
    assert rule_broken_by(text) is None
    with planted(BUGS["learner-gets-the-noop-at-once"]):
        assert rule_broken_by(text) == "learner is ahead of the voters"
        monkeypatch.setattr(MemberChecks, "on_entries_sent", lambda *_: None)
        assert rule_broken_by(text) == "no leader"


FIRST_LIST_AT_A_NEW_DISK = """
    nodes=3 founders=3
    A quiesce
    B timer own
    A deliver B
    C deliver B
    B deliver A
    B deliver C
    B fsync
    A deliver B
    C deliver B
    A fsync
    C fsync
    B deliver A
    B deliver C     # B leads
    B fsync
    C crash
    A deliver B
    A deliver B
    A fsync
    A fsync
    A crash         # its reply is lost
    A replace_disk
    A start
    B quiesce
    B timer own
    B quiesce       # the list names A's first disk
    B crash
    B replace_disk
    A settle
"""
FIRST_LIST_AT_A_LOST_FOUNDER = """
    nodes=3 founders=3 lost_founders=C
    A quiesce
    B timer own
    A deliver B
    B deliver A
    B fsync
    A deliver B
    A fsync
    B deliver A     # B leads, and its list is not durable
    A crash
    C start
    B dial C
    C dial B
    B deliver C
    C deliver B
    B timer own
    C deliver B
    C fsync
    B deliver C
    B deliver C
    C deliver B
    C fsync
    B crash
    C settle
"""


@pytest.mark.parametrize(
    "text", [FIRST_LIST_AT_A_NEW_DISK, FIRST_LIST_AT_A_LOST_FOUNDER], ids=["new disk", "lost"]
)
def test_first_list_that_the_founders_lose_does_not_block_a_new_bootstrap(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A disk that has the list refuses a bootstrap, and does not campaign unless it is in it."""
    assert rule_broken_by(text) is None
    with planted(BUGS["other-disk-gets-entries-at-once"]):
        assert rule_broken_by(text) == "learner gets an uncommitted list"
        monkeypatch.setattr(MemberChecks, "on_entries_sent", lambda *_: None)
        assert rule_broken_by(text) == "no leader"


def test_disk_that_the_leader_takes_for_the_listed_one_may_block_a_bootstrap() -> None:
    text = """
        nodes=3 founders=3
        A quiesce
        B timer own
        A deliver B
        C deliver B
        B deliver A
        B deliver C
        B fsync
        A deliver B
        C deliver B
        A fsync
        C fsync
        B deliver A
        B deliver C     # B leads
        B disconnect A 0
        B fsync
        C crash
        B dial A
        B timer own
        A deliver B
        A deliver B     # A rejects the heartbeat
        A stray B AppendEntries 1
        A fsync
        A crash 0 99
        A replace_disk
        A start
        B disconnect A
        B dial A
        B deliver_late A    # the first disk's rejection, before the second disk's Hello
        A deliver B
        A deliver B
        A fsync
        A fsync
        B crash
        B replace_disk
        A settle
    """
    schedule = parse_schedule(text)
    cluster = Cluster(schedule.shape)
    for event in schedule.events:
        cluster.run(event)
    assert cluster.counts[Exemption.MISTAKEN_DISK] == 1
    assert not cluster.leaders()


def test_lost_founder_gets_no_uncommitted_entry_before_its_hello() -> None:
    text = """
        nodes=3 founders=3 lost_founders=C
        A quiesce
        A timer own
        A quiesce
        C start
        B dial C
        A transfer B
        B deliver A     # TimeoutNow
        B fsync
        A deliver B
        A fsync
        B deliver A     # B leads
    """
    assert rule_broken_by(text) is None
    with planted(BUGS["unknown-disk-is-counted"]):
        assert rule_broken_by(text) == "learner is ahead of the voters"


def test_fenced_leader_gives_no_read_index_before_its_next_tick() -> None:
    text = """
        nodes=3 founders=3 entry_bytes=64
        C timer own
        C quiesce
        A read
        B timer all
        A deliver B
        A quiesce
        C crash 99 1
        C force_recovery fence
        C start
        A disconnect C
        A dial C
        A read
        C deliver A
        A read_refusal C
        B disconnect A
        B dial A
        A deliver B
        B read_refusal A
        B deliver A
    """
    assert rule_broken_by(text) is None
    with planted(BUGS["fenced-leader-confirms-a-request"]):
        assert rule_broken_by(text) == "fence does not hold"


def test_target_of_a_transfer_that_may_not_campaign_keeps_following() -> None:
    text = """
        nodes=3 founders=3 entry_bytes=64
        B timer own
        B quiesce
        A timer followers
        B deliver A
        C deliver A
        A deliver C
        A fsync
        B deliver A
        A deliver C
        A timer followers
        B timer all 1200
        B deliver C
        C deliver B
        A crash 99 99
        A replace_disk
        A start
        A quiesce
        C transfer A
        A settle
    """
    assert rule_broken_by(text) is None
    with planted(BUGS["transfer-outlives-a-demotion"]):
        assert rule_broken_by(text) == "election timer is not restarted"


def test_leader_may_step_down_a_heartbeat_after_it_demotes_the_voter_that_it_hears() -> None:
    text = """
        nodes=3 founders=3 entry_bytes=64
        C quiesce
        B timer all
        B quiesce
        C timer all 0
        A deliver C
        C deliver A
        B crash 99 0
        B replace_disk
        C disconnect B
        C fsync
        A deliver C
        A fsync
        C deliver A
        A deliver C
        C deliver A
        B start
        B dial C
        C dial B
        C deliver B
        C propose
        B deliver C
        A fsync
        C deliver A
        B timer all
        B deliver C
        C deliver B
        B timer all
        C quiesce
    """
    assert rule_broken_by(text) is None


def test_member_gets_time_for_a_paced_catch_up() -> None:
    election = """
        nodes=3 founders=3 entry_bytes=3145728
        A timer own
        A quiesce
        B timer followers 0
        A quiesce
        B propose
        C deliver B
        A timer followers 0
        C deliver A
        A deliver C
        A deliver C
        C fsync
        C deliver A
        C fsync
        A deliver C
        C quiesce
    """
    backlog = "C propose\n" * 21 + "C disconnect A 0\nC propose\n"
    assert rule_broken_by(election + backlog + "A settle") is None


def test_target_of_a_failed_transfer_follows_the_next_leader() -> None:
    text = """
        nodes=3 founders=3
        A quiesce
        A timer own
        A quiesce
        A transfer B
        A transfer C
        C deliver A
        C fsync
        B deliver A no-tick     # TimeoutNow
        B deliver C no-tick     # VoteRequest
        B settle
    """
    assert rule_broken_by(text) is None
    with planted(BUGS["transfer-outlives-its-term"]):
        assert rule_broken_by(text) == "live leader is disrupted"


@pytest.mark.parametrize("shares_slot", [False, True], ids=["adjacent slots", "one slot"])
def test_voters_with_close_timeouts_do_not_split_the_vote_forever(
    shares_slot: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only D and E have the last entry, and each needs the votes of both B and C."""
    if shares_slot:  # as voters with different member lists can
        monkeypatch.setattr(ElectionTimeout, "_rank", lambda self, leader: 0)
    text = """
        nodes=5 founders=5 entry_bytes=3145728
        E dial C
        E timer own
        C quiesce
        E propose
        E propose
        E propose       # no follower may have more in flight
        D deliver E
        D fsync
        E deliver D
        E propose
        E timer all 1200
        C quiesce
        A settle A
    """
    assert rule_broken_by(text) is None


def test_last_of_seven_voters_do_not_split_the_vote_forever() -> None:
    """Only F and G have the last entry, and each needs the votes of all other running voters."""
    blackout = "".join(f"{node} crash\n" for node in "ABCDEFG")
    text = f"""
        nodes=7 founders=7
        G timer own
        G quiesce
        G timer all
        G quiesce
        G propose
        F deliver G
        F fsync
        G fsync
        {blackout}
        B replace_disk
        C replace_disk
        G start
        G settle A
    """
    assert rule_broken_by(text) is None


LEADER_THAT_WAS_ONCE_REMOVED = """
    nodes=2 founders=2 entry_bytes=1048576
    B timer own
    B quiesce
    B change remove A
    B quiesce
    B change voter A
    B dial A
    A quiesce
    A timer followers
    B resign
    B quiesce       # A leads
    B crash 99 0
    B replace_disk
"""


def test_new_disk_follows_a_leader_that_an_earlier_list_has_removed() -> None:
    schedule = parse_schedule(LEADER_THAT_WAS_ONCE_REMOVED + "A settle")
    cluster = Cluster(schedule.shape)
    for event in schedule.events:
        cluster.run(event)
    assert cluster.nodes["B"].process.core.leader_id() == "A"
    assert not cluster.counts[Exemption.ONLY_FORMER_MEMBERS]


@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_node_that_restarts_with_the_leaders_removal_refuses_it_if_that_is_checkpointed(
    is_checkpointed: bool,
) -> None:
    schedule = parse_schedule(LEADER_THAT_WAS_ONCE_REMOVED + "B start")
    cluster = Cluster(schedule.shape)
    for event in schedule.events:
        cluster.run(event)
    leader, node = cluster.nodes.values()
    cluster.do(leader, "timer", "own")
    while node.process.applied_index < 3:  # the removal
        cluster.run(Event(*cluster.pending()[-1]))
    if is_checkpointed:
        cluster.do(node, "checkpoint", 0)
    cluster.do(node, "crash")
    cluster.do(leader, "settle")
    assert cluster.counts[Exemption.ONLY_FORMER_MEMBERS] == is_checkpointed
    assert (node in cluster.running()) != is_checkpointed
