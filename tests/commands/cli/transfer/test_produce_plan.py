"""The plan of `cute produce`, without a node."""

from __future__ import annotations

import click
import pytest

from cute_logger.commands.cli.transfer.produce_plan import (
    AtomicAppend,
    BatchedAppends,
    ProduceOptions,
    plan_produce,
)


def test_a_condition_or_an_idempotency_key_makes_one_append() -> None:
    assert plan_produce(ProduceOptions(if_offset=0)).appends == AtomicAppend(0, None)
    assert plan_produce(ProduceOptions(idempotency_key="k")).appends == AtomicAppend(None, "k")
    assert plan_produce(ProduceOptions(batch=7)).appends == BatchedAppends(7)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (ProduceOptions(batch=7, if_offset=0), "--batch cannot"),
        (ProduceOptions(is_rows=True, is_raw=True), "--rows cannot"),
        (ProduceOptions(time_field="at", key_sep=":"), "--time-field cannot"),
        (ProduceOptions(values=("a",), file="b"), "--value cannot"),
        (ProduceOptions(key_sep=""), "--key-sep: must not be empty"),
        (ProduceOptions(key=""), "--key: must not be empty"),
        (ProduceOptions(key="k", key_sep=":"), "--key cannot"),
        (ProduceOptions(key="k", key_field="id"), "--key cannot"),
        (ProduceOptions(headers=("name",)), "expected K=V"),
        (ProduceOptions(headers=("cute-not-before=soon",)), "--header: "),
        (ProduceOptions(is_tombstone=True), "needs --key"),
        (ProduceOptions(is_tombstone=True, key="k", values=("",)), "--tombstone cannot"),
        (ProduceOptions(is_by_key=True), "needs --key"),
        (ProduceOptions(is_by_key=True, key_sep=":", if_offset=0), "one partition"),
    ],
)
def test_invalid_options_are_refused(options: ProduceOptions, message: str) -> None:
    with pytest.raises(click.UsageError, match=message):
        plan_produce(options)
