"""Tests the commit arithmetic against a table and against its definition."""

from itertools import product

import pytest

from cluster.consensus.replication.quorum import committable_index


@pytest.mark.parametrize(
    ("stored", "limit", "expected"),
    [
        pytest.param([7], 99, 7, id="a sole voter"),
        pytest.param([7, 3], 99, 3, id="two voters need both"),
        pytest.param([7, 0, 0], 99, 0, id="one of three"),
        pytest.param([7, 0, 5], 99, 5, id="two of three"),
        pytest.param([7, 3, 7, 3], 99, 3, id="half of four"),
        pytest.param([7, 0, 7, 7], 99, 7, id="three of four"),
        pytest.param([9, 1, 7, 3, 5], 99, 5, id="three of five"),
        pytest.param([7, 7, 7, 3, 2, 1], 99, 3, id="half of six"),
        pytest.param([0, 99, 99], 99, 99, id="at the limit"),
        pytest.param([0, 100, 100], 99, 99, id="beyond the limit"),
    ],
)
def test_a_majority_commits(stored: list[int], limit: int, expected: int) -> None:
    assert committable_index([*stored], limit) == expected


@pytest.mark.parametrize("voters", range(1, 8))
def test_a_majority_has_the_index_and_no_majority_has_the_next(voters: int) -> None:
    for stored in product(range(3), repeat=voters):
        index = committable_index([*stored], 99)
        assert sum(each >= index for each in stored) > voters / 2
        assert sum(each > index for each in stored) <= voters / 2
