"""The campaign at the limits reports every bound that a step exceeds."""

from campaigns.limits.results import Result, Step


def test_step_at_its_bounds_passes() -> None:
    assert not Step("fill", node_mib={"n1": 1024}, iteration_ms={"n1": 200}).failures()


def test_all_failures_are_reported() -> None:
    fill = Step("fill", node_mib={"n1": 1025}, iteration_ms={"n2": 201}, elections=1)
    verify = Step("verify", command_mib={"backup verify": 2000}, errors=["timed out"])
    assert Result("keys", {"fill": fill, "verify": verify}).failures() == [
        "keys, fill: unplanned elections: 1",
        "keys, fill: an iteration of n2 took 201 ms",
        "keys, fill: n1 took 1,025 MiB",
        "keys, verify: timed out",
        "keys, verify: backup verify took 2,000 MiB",
    ]
