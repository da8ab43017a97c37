"""The grammar of a stream's name."""

from __future__ import annotations

import pytest

from cute_logger.common import partitions


@pytest.mark.parametrize(
    ("number", "public", "stored"), [(0, "orders@0", "orders"), (10, "orders@10", "orders@10")]
)
def test_partition_has_one_public_and_one_stored_name(number, public, stored) -> None:
    assert partitions.partition_name("orders", number) == public
    assert partitions.stored_partition("orders", number) == stored
    for name in public, stored:
        assert partitions.public_name(name) == public
        assert partitions.stored_name(name) == stored
        assert partitions.split_partition(name) == ("orders", number)
        assert partitions.number_at_end(name) == number


def test_position_in_the_global_order_is_no_partition() -> None:
    name = partitions.order_name("stock,orders@0")
    assert partitions.is_global_order(name)
    assert not partitions.is_partition(name)
    assert not partitions.is_bare(name)
    assert partitions.stored_name(name) == partitions.public_name(name) == name
    assert partitions.order_patterns(name) == "stock,orders@0"


@pytest.mark.parametrize("text", ["ann@example.org", "orders@", "orders@1x", "orders@" + "1" * 10])
def test_text_without_a_number_means_the_first_partition(text: str) -> None:
    assert partitions.number_at_end(text) == 0
