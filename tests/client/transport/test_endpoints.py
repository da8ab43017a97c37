from __future__ import annotations

import random

import pytest

from cute_logger.client.transport.endpoints import Endpoints, Probe
from cute_logger.client.transport.routing.selection import candidates, current_node, should_move

A, B, C = "http://a:1", "http://b:1", "http://c:1"


def test_nodes_come_in_the_order_given() -> None:
    assert candidates(Endpoints([A, B + "/", C])) == [A, B, C]


def test_the_node_that_answered_last_is_asked_first() -> None:
    endpoints = Endpoints([A, B, C])
    endpoints.record_response(B, "n1")
    assert candidates(endpoints) == [B, A, C]


def test_current_node_is_the_first_of_the_ranking() -> None:
    rng = random.Random(1)
    endpoints = Endpoints([A, B, C], read_from="leader")
    events = [
        lambda url, now: endpoints.record_response(url, "n1"),
        lambda url, now: endpoints.record_response(url, None),
        lambda url, now: endpoints.record_fitness(url, rng.choice([None, None, "stalled"])),
        lambda url, now: endpoints.record_probe(url, Probe(rng.choice([0, 1, 1])), now),
        lambda url, now: endpoints.record_probe(
            url, Probe(1, behind_ms=rng.choice([0, 9_000])), now
        ),
        endpoints.record_failure,
        endpoints.record_refusal,
        lambda url, now: endpoints.record_probe(url, Probe(0, has_caught_up=True), now),
    ]
    seen = set()
    for minute in range(5_000):
        rng.choice(events)(rng.choice([A, B, C]), 60 * minute)
        assert current_node(endpoints) in (None, candidates(endpoints)[0])
        seen.add(current_node(endpoints))
    assert seen == {None, A, B, C}


def test_node_without_a_leader_is_tried_last() -> None:
    """Such a node may have been removed, and still answers reads."""
    endpoints = Endpoints([A, B])
    endpoints.record_response(A, None)
    assert candidates(endpoints) == [B, A]
    endpoints.record_probe(A, Probe(0.001), now=1.0)
    assert candidates(endpoints) == [A, B]


def test_writes_go_to_the_leader_once_its_address_is_known() -> None:
    endpoints = Endpoints([A, B])
    endpoints.learn([("n1", A), ("n3", C)], leader="n3")
    endpoints.record_probe(C, Probe(0.001), now=0.0)
    assert candidates(endpoints, leader_first=True)[0] == C
    assert candidates(endpoints) == [A, C, B]


def test_leader_is_learned_from_any_response() -> None:
    endpoints = Endpoints([A, B])
    endpoints.learn([("n1", A), ("n2", B)], leader="n1")
    endpoints.record_response(A, leader="n2")
    assert candidates(endpoints, leader_first=True)[0] == B


def test_failing_node_is_skipped_until_it_responds() -> None:
    endpoints = Endpoints([A, B])
    endpoints.urls_to_probe(now=9.0)
    endpoints.record_failure(A, now=10.0)
    assert candidates(endpoints) == [B]
    assert endpoints.urls_to_probe(now=10.5) == []
    endpoints.record_probe(A, Probe(0.001), now=10.6)  # it was asked before it failed
    assert candidates(endpoints) == [B]
    assert endpoints.urls_to_probe(now=11.5) == [A]
    endpoints.record_probe(A, Probe(0.001), now=11.6)
    assert candidates(endpoints) == [A, B]


def test_probes_of_a_failed_node_back_off() -> None:
    endpoints, asked = Endpoints([A, B]), []
    endpoints.record_failure(A, now=0.0)
    for now in range(100):
        if A in endpoints.urls_to_probe(now):
            asked.append(now)
            endpoints.record_probe_failure(A, now)
    assert asked == [1, 3, 7, 15, 31, 61, 91]


def test_failed_node_is_probed_sooner_when_the_others_cannot_serve() -> None:
    endpoints = Endpoints([A, B])
    for now in range(0, 40, 10):
        endpoints.record_failure(A, now)
    assert A not in endpoints.urls_to_probe(now=33.0)
    endpoints.record_refusal(B, now=33.0)
    assert A in endpoints.urls_to_probe(now=34.0)


def test_all_nodes_are_candidates_when_all_have_failed() -> None:
    endpoints = Endpoints([A, B])
    endpoints.learn([("n3", C)], None)
    endpoints.record_failure(A, now=1.0)
    endpoints.record_failure(B, now=0.0)
    assert candidates(endpoints) == [C, B, A]


def test_simultaneous_failures_count_once() -> None:
    endpoints = Endpoints([A, B])
    for _ in range(64):
        endpoints.record_failure(A, now=10.0)
    assert A in endpoints.urls_to_probe(now=11.0)


def test_term_is_recorded_only_with_a_known_leader() -> None:
    endpoints = Endpoints([A, B])
    endpoints.record_response(A, None, term=4)
    assert endpoints.term == 0
    endpoints.record_response(A, "n1", term=4)
    endpoints.record_response(B, "n2", term=3)
    assert endpoints.term == 4
    endpoints.learn([("n1", A)], leader="n1", term=5)
    assert endpoints.term == 5


def test_a_dead_leader_is_not_asked_first() -> None:
    endpoints = Endpoints([A, B])
    endpoints.learn([("n1", A)], leader="n1")
    endpoints.record_failure(A, now=1.0)
    assert candidates(endpoints, leader_first=True) == [B]


def test_configured_urls_stay_and_discovered_urls_follow_membership() -> None:
    endpoints = Endpoints([A])
    endpoints.learn([("n2", B), ("n3", None)], leader=None)
    assert endpoints.urls == [A, B]
    endpoints.learn([("n3", C)], leader=None)
    assert endpoints.urls == [A, C]


def test_discovered_address_is_not_used_until_probed() -> None:
    endpoints = Endpoints([A])
    endpoints.learn([("n1", A), ("n2", B)], leader="n2")
    assert candidates(endpoints, leader_first=True) == [A]
    assert not endpoints.reachable_leader
    assert B in endpoints.urls_to_probe(now=0.0)
    endpoints.record_probe(B, Probe(0.001), now=0.1)
    assert candidates(endpoints, leader_first=True) == [B, A]
    assert endpoints.reachable_leader


def test_removed_node_does_not_restore_stale_membership() -> None:
    endpoints = Endpoints([A])
    endpoints.learn([("n2", C)], "n2", term=5, index=90)
    endpoints.learn([("n1", A), ("n9", B)], "n9", term=4, index=40)
    assert endpoints.urls == [A, C]
    assert endpoints.may_lead(C)
    endpoints.forget_cluster()  # it was set back
    endpoints.learn([("n9", B)], "n9", term=1, index=40)
    assert endpoints.urls == [A, B]


def test_known_addresses_survive_an_incomplete_member_list() -> None:
    endpoints = Endpoints([A])
    endpoints.learn([("n1", A), ("n2", B)], "n2", index=3)
    endpoints.learn([("n1", A), ("n2", None)], "n2", index=4)
    assert endpoints.urls == [A, B]


def test_membership_is_refreshed_periodically_and_sooner_after_errors() -> None:
    endpoints = Endpoints([A])
    endpoints.learn([("n1", A)], "n1")

    def asks(*moments: float) -> list[float]:
        return [now for now in moments if A in endpoints.urls_to_probe(now)]

    assert asks(100.0, 101.0, 129.0, 130.0, 131.0) == [100.0, 130.0]
    endpoints.record_refusal(A, now=131.0)
    assert asks(132.0, 136.0, 142.0, 166.0) == [136.0, 166.0]
    endpoints.record_response(A, "n2")  # whose address nobody has told
    assert asks(167.0, 171.0, 176.0) == [171.0, 176.0]


def test_https_only_client_never_uses_plain_http() -> None:
    """Nodes behind a proxy that terminates TLS may advertise http URLs."""
    secret = "https://a:1"
    endpoints = Endpoints([secret])
    endpoints.learn([("n1", A), ("n2", B), ("n3", "https://c:1")], "n2")
    endpoints.set_leader("n2", B)
    assert endpoints.urls == [secret, "https://c:1"]
    assert not endpoints.may_lead(secret), "it is to pass appends on"
    mixed = Endpoints([secret, A])
    mixed.learn([("n2", B)], "n2")
    assert mixed.urls == [secret, A, B]


@pytest.mark.parametrize(
    "url",
    ["", "localhost", "ftp://a", "http://", "a:x", "http://a:x", "http://a?b=c", "a:0", "a..b:1"],
)
def test_invalid_base_url_is_a_value_error(url: str) -> None:
    with pytest.raises(ValueError, match="base URL"):
        Endpoints([url])


@pytest.mark.parametrize(
    "urls",
    ["a:1,http://b:1/", ["a:1", "http://b:1"], ["http://a:1, b:1,"], (" a:1 ", "http://b:1")],
)
def test_client_accepts_the_command_line_address_syntax(urls: list[str] | str) -> None:
    assert Endpoints(urls).urls == [A, B]


@pytest.mark.parametrize("address", ["localhost:8101", "127.0.0.1:8101", "[::1]:8101"])
def test_an_address_without_a_scheme_means_http(address: str) -> None:
    assert Endpoints([address]).urls == [f"http://{address}"]


def test_address_without_a_node_is_refused() -> None:
    with pytest.raises(TypeError):
        Endpoints([None])  # type: ignore[list-item]
    with pytest.raises(TypeError):
        Endpoints(None)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="at least one"):
        Endpoints([])


def test_reads_go_to_a_near_node_and_writes_to_the_leader() -> None:
    far, near = "http://far:1", "http://near:1"
    endpoints = Endpoints([far, near])
    endpoints.learn([("n1", far), ("n4", near)], "n1")
    endpoints.record_response(far, "n1")
    assert set(endpoints.urls_to_probe(0.0)) == {far, near}
    endpoints.record_probe(near, Probe(0.002), now=0.0)
    for _ in range(2):
        endpoints.record_probe(far, Probe(0.2), now=0.0)
        assert candidates(endpoints) == [far, near], "it may have been busy"
        assert endpoints.urls_to_probe(1.0) == [far]
    endpoints.record_probe(far, Probe(0.2), now=0.0)
    assert endpoints.urls_to_probe(1.0) == []
    assert candidates(endpoints) == [near, far]
    assert candidates(endpoints, leader_first=True) == [far, near]
    assert (should_move(endpoints, far), should_move(endpoints, near)) == (True, False)
    endpoints.record_refusal(near, 2.0)
    assert candidates(endpoints) == [far, near], "it is too far behind"


def test_nearby_node_gets_no_reads_until_it_has_caught_up() -> None:
    far, near = "http://far:1", "http://near:1"
    endpoints = Endpoints([near, far])
    endpoints.urls_to_probe(0.0)
    for _ in range(3):
        endpoints.record_probe(near, Probe(0.002, behind_ms=300_000), now=0.0)
        endpoints.record_probe(far, Probe(0.2), now=0.0)
    endpoints.record_response(near, "n1")
    assert candidates(endpoints) == [far, near]
    assert not should_move(endpoints, far)
    assert all(near in endpoints.urls_to_probe(now) for now in (30.0, 60.0))
    endpoints.record_probe(near, Probe(0.002, behind_ms=200), now=0.0)
    assert candidates(endpoints) == [near, far]


def test_one_fast_response_marks_a_node_as_near() -> None:
    busy, other = "http://busy:1", "http://other:1"
    endpoints = Endpoints([busy, other])
    endpoints.record_probe(other, Probe(0.002), now=0.0)
    for taken_s in (0.3, 0.003, 0.3):
        endpoints.record_probe(busy, Probe(taken_s), now=0.0)
    assert candidates(endpoints) == [busy, other]
