"""The choice of a node, and the states of a node that affect it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cute_logger.client.transport.calls.call import Affinity, Call
from cute_logger.client.transport.endpoints import Endpoints, Probe
from cute_logger.client.transport.links.framed_pool import FramedAppend
from cute_logger.client.transport.routing.selection import (
    candidates,
    fitter_than,
    has_other_fit_node,
    next_node,
    nodes_for,
    read_targets,
    should_move,
)
from support.routing import (
    BALANCER,
    CATCHING_UP,
    CAUGHT_UP,
    DRAINED,
    FAR,
    HEALTHY,
    LEADERLESS,
    MEMBERS,
    N1,
    N2,
    N3,
    READ,
    WRITE,
    topology,
)


def test_read_stays_at_the_last_node_and_write_goes_to_the_leader() -> None:
    nodes = topology()
    nodes.record_response(N3, "n1")
    assert next_node(nodes, READ) == N3
    assert next_node(nodes, WRITE) == N1
    assert next_node(nodes, Call("GET", "/", leader_first=True)) == N1
    assert nodes_for(nodes, WRITE) == [N1, N3, N2]
    nodes.record_failure(N1, 0.0)
    assert next_node(nodes, WRITE) == N3


@pytest.mark.parametrize("state", [FAR, CATCHING_UP, LEADERLESS])
def test_read_leaves_the_last_node_for_a_better_one(state: Probe) -> None:
    nodes = topology(n3=state)
    nodes.record_response(N3, "n1")
    nodes.record_probe(N3, state, 0.0)
    assert next_node(nodes, READ) == N1


def test_far_node_precedes_a_lagging_one_and_that_a_leaderless_one() -> None:
    assert candidates(topology(n1=LEADERLESS, n2=CATCHING_UP, n3=FAR)) == [N3, N2, N1]


@pytest.mark.parametrize(("latency_s", "is_far"), [(0.049, False), (0.051, True)])
def test_far_means_twice_the_nearest_usable_latency_plus_10_ms(
    latency_s: float, is_far: bool
) -> None:
    assert topology(n1=Probe(0.02), n2=LEADERLESS, n3=Probe(latency_s)).far == (
        {N3} if is_far else set()
    )


def test_node_that_refuses_or_is_switched_from_loses_the_next_read() -> None:
    nodes = topology()
    nodes.record_response(N3, "n1")
    nodes.record_refusal(N3, 0.0)
    assert next_node(nodes, READ) == N1
    nodes.record_response(N1, "n1")
    nodes.avoid_last_node(0.0)
    assert next_node(nodes, READ) == N2


def test_response_ends_unavailability_and_its_backoff() -> None:
    nodes = topology()
    nodes.record_failure(N2, 0.0)
    nodes.record_response(N2, "n1")
    nodes.record_probe_failure(N2, 0.0)
    assert next_node(nodes, READ) == N2
    nodes.record_failure(N2, 0.0)
    assert nodes.urls_to_probe(1.0) == [N2]


def test_only_a_framed_append_waits_for_an_unconfirmed_leader() -> None:
    nodes = Endpoints([BALANCER])
    nodes.learn(MEMBERS.items(), "n2")
    append = replace(WRITE, framed=FramedAppend("s"))
    assert nodes_for(nodes, append) == [BALANCER]
    nodes.record_failure(BALANCER, 0.0)
    assert nodes_for(nodes, READ) == nodes_for(nodes, WRITE) == [BALANCER]
    assert nodes_for(nodes, append) == [BALANCER, N2]


def test_series_returns_to_its_node() -> None:
    nodes = topology(given=[BALANCER])
    nodes.record_response(N2, "n1")
    call = Call("GET", "/", affinity=Affinity(BALANCER, "n3"))
    assert next_node(nodes, call) == N3
    assert next_node(nodes, call, [N3]) == BALANCER


def test_forced_affinity_asks_an_unconfirmed_or_failed_member() -> None:
    call = Call("GET", "/", affinity=Affinity(node_id="n3", is_forced=True))
    unconfirmed = Endpoints([BALANCER])
    unconfirmed.learn(MEMBERS.items(), "n1")
    assert nodes_for(unconfirmed, call) == [N3, BALANCER]
    assert nodes_for(unconfirmed, replace(call, affinity=Affinity(node_id="n3"))) == [BALANCER]
    failed = topology()
    failed.record_failure(N3, 0.0)
    assert next_node(failed, call) == N3


def test_forced_affinity_does_not_leave_tls() -> None:
    nodes = Endpoints(["https://balancer:443"])
    nodes.learn(MEMBERS.items(), "n1")
    call = Call("GET", "/", affinity=Affinity(node_id="n3", is_forced=True))
    assert nodes_for(nodes, call) == [*nodes.configured_urls]


def test_followers_serve_in_rotation_without_the_leader() -> None:
    nodes = topology("followers")
    nodes.record_response(N1, "n1")
    assert [next_node(nodes, READ, (), rotation) for rotation in range(4)] == [N2, N3, N2, N3]


@pytest.mark.parametrize("state", [DRAINED, FAR, CATCHING_UP, LEADERLESS])
def test_unsuitable_follower_gets_no_reads(state: Probe) -> None:
    assert read_targets(topology("followers", n3=state)) == [N2]


@pytest.mark.parametrize("reason", ["no_leader", "stalled", "not_a_member"])
def test_unfit_follower_gets_no_reads(reason: str) -> None:
    nodes = topology("followers")
    nodes.record_fitness(N3, reason)
    assert read_targets(nodes) == [N2]


def test_leader_serves_only_while_no_follower_suits() -> None:
    assert read_targets(topology("followers", n2=FAR, n3=FAR)) == [N2, N3]
    assert read_targets(topology("followers", n2=DRAINED, n3=CATCHING_UP)) == [N1]


def test_reads_from_the_leader_follow_a_failover() -> None:
    nodes = topology("leader")
    assert read_targets(nodes) == [N1]
    nodes.record_failure(N1, 0.0)
    assert read_targets(nodes) == []
    nodes.record_response(N2, "n3", 2)
    assert next_node(nodes, READ, (), 0) == N3
    nodes.record_fitness(N3, "stalled")
    assert next_node(nodes, READ, (), 0) == N2


@pytest.mark.parametrize("given", [[BALANCER], [N2, BALANCER]])
def test_own_address_of_a_node_replaces_a_balancer(given: list[str]) -> None:
    nodes = topology("followers", given)
    assert read_targets(nodes) == [N2, N3]
    nodes.record_probe(BALANCER, Probe(0.001, "n2"), 0.0)
    assert read_targets(nodes) == [N2, N3]


def test_subscription_moves_only_to_a_selected_node() -> None:
    nodes = topology("followers")
    assert [should_move(nodes, url, 1) for url in (N1, N2, N3)] == [True, True, False]
    assert not should_move(topology("leader", n1=LEADERLESS), N2, 0)


def test_subscription_leaves_a_lagging_node_if_none_is_selected() -> None:
    nodes = topology("leader", n1=LEADERLESS, n2=CATCHING_UP)
    assert [should_move(nodes, url, 0) for url in (N2, N3)] == [True, False]
    nodes = topology("leader", n1=LEADERLESS)
    nodes.exclude_from_reads(N2, 0.0)
    assert [should_move(nodes, url, 0) for url in (N2, N3)] == [True, False]


def test_subscription_prefers_the_near_one_of_nodes_that_all_lag() -> None:
    far = Probe(FAR.latency_s, behind_ms=CATCHING_UP.behind_ms)
    nodes = topology(n1=far, n2=CATCHING_UP, n3=CATCHING_UP)
    assert [should_move(nodes, url) for url in (N1, N2, N3)] == [True, False, False]


def test_only_less_stale_available_nodes_are_fitter() -> None:
    nodes = topology(n2=LEADERLESS)
    assert fitter_than(nodes, N2) == []
    nodes.record_fitness(N3, "no_leader")
    assert fitter_than(nodes, N3) == [N1]
    nodes.record_fitness(N3, "stalled")
    assert fitter_than(nodes, N3) == [N1, N2]
    assert has_other_fit_node(nodes, N2)
    assert not has_other_fit_node(nodes, N1)
    for url in N1, N2, N3:
        nodes.record_failure(url, 0.0)
    assert fitter_than(nodes, N3) == []


def test_failed_follower_is_excluded_until_it_has_caught_up() -> None:
    nodes = topology("followers")
    nodes.record_failure(N2, 0.0)
    nodes.record_probe(N2, HEALTHY, 2.0)
    assert read_targets(nodes) == [N3]
    assert candidates(nodes) == [N1, N3, N2]
    nodes.record_probe(N2, CAUGHT_UP, 2.0)
    assert read_targets(nodes) == [N2, N3]


def test_exclusion_doubles_while_it_recurs() -> None:
    nodes = topology("followers")
    now = 0
    for healthy_s, excluded_s in (0, 1), (0, 2), (29, 4), (0, 8), (0, 16), (0, 30), (30, 1):
        now += healthy_s
        nodes.exclude_from_reads(N2, now)
        nodes.exclude_from_reads(N2, now)  # a concurrent read
        now += excluded_s
        nodes.record_probe(N2, CAUGHT_UP, now - 0.1)
        assert nodes.is_excluded_from_reads(N2)
        nodes.record_probe(N2, CAUGHT_UP, now)
        assert not nodes.is_excluded_from_reads(N2)


def test_no_node_is_excluded_without_read_from() -> None:
    nodes = topology()
    nodes.exclude_from_reads(N2, 0.0)
    assert not nodes.is_excluded_from_reads(N2)


@pytest.mark.parametrize(("token", "leader_index"), [(9, 0), (0, 9)])
def test_follower_that_pushes_pages_late_is_excluded(token: int, leader_index: int) -> None:
    nodes = topology("followers", n1=Probe(0.001, applied_index=leader_index))
    for url in N2, N3:
        nodes.record_page(url, 5, token, 10.0)
        nodes.record_page(url, 8, token, 10.4)
    nodes.record_page(N2, 8, token, 10.5)
    nodes.record_page(N3, 9, token, 10.5)
    assert read_targets(nodes) == [N3]


def test_followers_are_probed_every_five_seconds_and_unfit_ones_every_second() -> None:
    nodes = topology("followers", n3=LEADERLESS)
    due = [nodes.urls_to_probe(now) for now in (0.9, 1.0, 4.9, 5.0)]
    assert due == [[], [N3], [N3], [N2]]
    assert topology("leader").urls_to_probe(5.0) == topology().urls_to_probe(5.0) == []


def test_failed_follower_is_probed_within_five_seconds() -> None:
    nodes = topology("followers")
    for now in range(0, 101, 20):
        nodes.record_failure(N2, now)
    assert N2 not in nodes.urls_to_probe(104.9)
    assert N2 in nodes.urls_to_probe(105.0)


def test_each_node_in_turn_is_asked_for_the_members() -> None:
    nodes = topology()
    assert [nodes.urls_to_probe(now) for now in (30, 60, 90)] == [[N2], [N3], [N1]]


def test_password_is_not_part_of_a_known_url() -> None:
    nodes = Endpoints("http://user:secret@n1:1")
    assert nodes.urls == [N1]
    assert nodes.with_password(N1) == "http://user:secret@n1:1"
