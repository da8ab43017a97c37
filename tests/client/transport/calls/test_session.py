"""A client's session with its cluster."""

from __future__ import annotations

from cute_logger.client.transport.calls.session import Session


def test_session_switches_to_a_replacement_cluster_once() -> None:
    session = Session()
    assert session.record_response("old", 1.0)
    assert not session.record_response("new", 3.0)
    assert session.maybe_switch_cluster(since=2.0)
    assert session.cluster == "new"
    # Its nodes end before they are asked again: that is a reason to wait, not to begin anew.
    assert not session.maybe_switch_cluster(since=2.0)
