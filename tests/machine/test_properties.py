"""Property tests of the state machine. For a longer search, set `MACHINE_EXAMPLES=20000`."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from machine_replicas import (
    Script,
    book,
    dump,
    garbled,
    goes_on_from_snapshots,
    live,
    replay,
)
from machine_scripts import hunt, scripts

from cluster.history.job_rows_to_records import to_history_record
from cluster.machine import invariants
from cluster.machine.commands import Batch, decode_batch, encode_batch
from cluster.machine.state import State


@pytest.mark.oracle
@hunt
@given(script=scripts)
def test_invariants_hold_and_replay_is_exact(script: Script) -> None:
    state, log = live(script)
    again = replay(log)
    assert again.digest == state.digest
    assert dump(again) == dump(state)


@hunt
@given(script=scripts)
def test_rows_of_ended_jobs_never_change_again(script: Script) -> None:
    """The history reads them later, in another thread."""
    _, log = live(script)
    state, ended = State(), []
    for index, encoded in enumerate(log):
        _, effects = book(state, encoded)
        ended += [(each, index, to_history_record(each, index)) for each in effects.jobs_finished]
    for finished, index, record in ended:
        assert to_history_record(finished, index) == record


@hunt
@given(script=scripts, restart_at=st.sets(st.integers(0, 30), min_size=1, max_size=5))
def test_a_replica_restored_from_a_snapshot_goes_on_as_the_others(
    script: Script, restart_at: set[int]
) -> None:
    state, log = live(script)
    twin = goes_on_from_snapshots(log, restart_at)
    assert dump(twin) == dump(state)
    # The replicas must also agree after all timers have fired.
    far = encode_batch(Batch(9, state.now_ms + 10**9, [], state.setbacks))
    for replica in (state, twin):
        book(replica, far)
        invariants.check_invariants(replica)
    assert dump(twin) == dump(state)
    assert twin.digest == state.digest


@hunt
@given(
    script=scripts,
    damage=st.lists(st.tuples(st.integers(0, 5_000), st.integers(0, 255)), max_size=3),
)
def test_damaged_entries_are_refused_and_never_raise(
    script: Script, damage: list[tuple[int, int]]
) -> None:
    """The decoder either raises DecodeError or returns a batch that the machine can apply."""
    _, log = live(script)
    state = State()
    for encoded in log:
        entry = encoded
        for at, value in damage:
            entry = garbled(entry, at, value)
        try:
            decode_batch(entry)
        except msgspec.DecodeError:
            continue
        results, _ = book(state, entry)
        assert len(results) == len(decode_batch(entry).commands)
        invariants.check_invariants(state)
    dump(state)


@hunt
@given(data=st.binary(max_size=200))
def test_noise_is_not_a_batch(data: bytes) -> None:
    try:
        batch = decode_batch(data)
    except msgspec.DecodeError:
        return
    book(State(), data)
    assert batch.epoch >= 0
