"""Tests that the Raft simulation fails when a safety guard is switched off.

cluster/consensus/pysyncobj_safety_guards.py lists all guards. This file covers each kind of check
with guards whose absence shows within a seed or two.
"""

import pytest

from chaos.sim.mutations import SHAPES, hunt
from cluster.consensus.pysyncobj_safety_guards import GUARDS

SEEDS_MAX = 15
SOON = (
    "a2_keep_matching",  # found by comparing logs
    "a4_ack_term",  # the acks that a leader counts
    "a5_keep_suffix",
    "a5_snapshot_age",
    "a6_members_only",
    "a6_vote_once",
    "a7_catch_up",
    "a7_own_term",
    "a9_own_disk",
    "a11_callbacks_outside",
    "b1_fsync",
    "b6_hard_state",
    "persist_then_speak",
    "outbox_epoch",
    "ready_after_noop",
    "c2_prevote",
    "c2_rearm",
    "c2_stickiness",
    "c3_higher_term",
    "c7_whole_term",
    "c8_bounds",
    "a5_verify_first",  # which snapshots are installed
    "aba_durable",  # the content of the durable log
    "b1_settle",
    "b3_align",
    "b7_checksums",  # damage at rest
    "b8_full_disk",
    "c1_total_apply",
    "c5_keep_transfer",
    "apply_slice",  # the duration of a turn of the event loop
    "flow_window",
)
BEGIN = {"a10_read_index": 13}  # The first seed for a guard whose absence rarely shows.


@pytest.mark.in_ci
@pytest.mark.parametrize("guard", [*SOON, *BEGIN])
def test_a_disabled_guard_is_detected(guard: str) -> None:
    first = BEGIN.get(guard, 1)
    assert hunt(guard, first, SEEDS_MAX).seeds, f"{SEEDS_MAX} seeds do without {guard}"


def test_every_shape_belongs_to_a_guard() -> None:
    assert set(SHAPES) <= set(GUARDS)
