"""Applies commands to a state machine as a node would, but without a log."""

from typing import Any, NamedTuple

from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, decode_batch, encode_batch
from cluster.machine.effects import Effects
from cluster.machine.invariants import check_invariants
from cluster.machine.state import State


class Applied(NamedTuple):
    results: list[Any]
    effects: Effects


def apply_batch(
    state: State, *commands: Any, after_ms: int = 1, now_ms: int | None = None, check: bool = True
) -> Applied:
    """Encodes, decodes and applies one batch, at `now_ms` or else `after_ms` after the last one.

    It then checks the invariants. That reads the whole state, so large tests pass `check=False`.
    """
    at_ms = state.now_ms + after_ms if now_ms is None else now_ms
    entry = encode_batch(Batch(state.epoch or 1, at_ms, [*commands], state.setbacks))
    applied = Applied(*apply(state, decode_batch(entry)))
    if check:
        check_invariants(state)
    return applied


def tell(state: State, *commands: Any, after_ms: int = 1, now_ms: int | None = None) -> list[Any]:
    """Applies one batch, checks the invariants, and returns the result of each command."""
    return apply_batch(state, *commands, after_ms=after_ms, now_ms=now_ms).results


def reloaded(state: State) -> State:
    """Returns a replica that has loaded a snapshot of the state."""
    return snapshot.load([b"".join(snapshot.dump(state))])
