"""Tests that rendezvous hashing spreads keys evenly and moves few keys when workers change."""

import random
from collections import Counter

import pytest

from cluster.policy.dispatch.rendezvous_hashing import Rendezvous

KEYS = [f"c{n}" for n in range(2_000)]


def homes(workers: list[int]) -> dict[str, int]:
    hashes, everybody = Rendezvous(), (1 << len(workers)) - 1
    for position, worker_id in enumerate(workers):
        hashes.put(position, worker_id)
    return {key: workers[hashes.choose(key, everybody).bit_length() - 1] for key in KEYS}


@pytest.mark.parametrize("seed", range(10))
def test_only_the_keys_of_a_joining_or_leaving_worker_move(seed: int) -> None:
    rng = random.Random(seed)
    workers = rng.sample(range(1, 1_000_000), rng.randint(3, 40))
    before = homes(workers)
    new, gone = rng.randint(1_000_001, 2_000_000), rng.choice(workers)
    moved = {key: home for key, home in homes([new, *workers]).items() if home != before[key]}
    assert set(moved.values()) <= {new}
    assert len(moved) < 3 * len(KEYS) / len(workers)
    workers.remove(gone)
    moved = {key: home for key, home in homes(workers).items() if home != before[key]}
    assert {before[key] for key in moved} == {gone}


@pytest.mark.parametrize("seed", range(10))
def test_keys_are_spread_evenly(seed: int) -> None:
    rng = random.Random(seed)
    workers = rng.sample(range(1, 1_000_000), rng.randint(2, 20))
    counts = Counter(homes(workers).values())
    fair = len(KEYS) / len(workers)
    assert fair / 4 < min(counts[worker_id] for worker_id in workers)
    assert max(counts.values()) < 2 * fair


def test_the_join_order_does_not_matter_and_an_empty_set_has_no_worker() -> None:
    assert homes([3, 1, 2]) == homes([1, 2, 3])
    assert Rendezvous().choose("c1", 0) == 0
