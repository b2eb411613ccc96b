"""Tests that the hash ring spreads keys evenly, and moves few keys when workers change."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from cluster.policy.dispatch.hash_ring import HashRing

KEYS = [f"c{n}" for n in range(2_000)]


def ring_of(workers: list[int]) -> HashRing:
    ring = HashRing()
    for worker_id in workers:
        ring.add(worker_id)
    return ring


def homes(ring: HashRing) -> dict[str, int]:
    return {key: ring.nearest(key)[0][1] for key in KEYS}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_only_the_keys_of_a_joining_or_leaving_worker_move(seed: int) -> None:
    rng = random.Random(seed)
    workers = rng.sample(range(1, 1_000_000), rng.randint(3, 40))
    ring = ring_of(workers)
    before = homes(ring)
    new, gone = rng.randint(1_000_001, 2_000_000), rng.choice(workers)
    ring.add(new)
    moved = {key: home for key, home in homes(ring).items() if home != before[key]}
    assert set(moved.values()) <= {new}
    assert len(moved) < 3 * len(KEYS) / len(workers)
    ring.remove(new)
    assert homes(ring) == before
    ring.remove(gone)
    moved = {key: home for key, home in homes(ring).items() if home != before[key]}
    assert {before[key] for key in moved} == {gone}


@pytest.mark.matrix(1)
@pytest.mark.parametrize("seed", range(10))
def test_keys_are_spread_evenly(seed: int) -> None:
    rng = random.Random(seed)
    workers = rng.sample(range(1, 1_000_000), rng.randint(2, 20))
    counts = Counter(homes(ring_of(workers)).values())
    fair = len(KEYS) / len(workers)
    assert fair / 4 < min(counts[worker_id] for worker_id in workers)
    assert max(counts.values()) < 2 * fair


def test_the_join_order_does_not_matter_and_an_empty_ring_has_no_workers() -> None:
    assert homes(ring_of([3, 1, 2])) == homes(ring_of([1, 2, 3]))
    assert HashRing().nearest("c1") == []
