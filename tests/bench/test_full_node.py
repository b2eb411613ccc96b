"""Fills a node in a real memory cgroup with each kind of state."""

from pathlib import Path

import pytest

from bench.storage.full_node import EXEMPT, FILLERS, fill_in_turn
from chaos.live.testbed import NotPossibleError
from cluster.actors.storage.state_sizes import parts_of
from cluster.machine.state import State

NAMES = [*FILLERS]
# One node for each nightly shard. Together they would exceed the time limit of a shard.
SECOND, THIRD = NAMES.index("large_journals"), NAMES.index("keys")
GROUPS = [NAMES[:SECOND], NAMES[SECOND:THIRD], NAMES[THIRD:]]


def test_every_kind_of_the_resource_types_has_a_filler() -> None:
    filled = {kind for filler in FILLERS.values() for kind in filler.kinds}
    assert filled ^ EXEMPT.keys() == {kind for kind, _ in parts_of(State())}


@pytest.mark.nightly
@pytest.mark.real
@pytest.mark.counts_work
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("names", GROUPS, ids=lambda names: f"from {names[0]}")
async def test_the_kernel_kills_nothing_that_a_node_has_accepted(
    names: list[str], tmp_path: Path
) -> None:
    try:
        assert await fill_in_turn(names, tmp_path) == []
    except NotPossibleError as error:
        pytest.skip(str(error))
