"""Turns the integers of a random move into ids, specs and times that fit the state.

An id is picked among the existing ids. Some picks are invalid on purpose.
"""

from collections.abc import Sequence
from typing import NamedTuple

from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec

NONSENSE = (0, -1, 7_777, 1 << 63)
NAMES = ("mail", "report")
QUEUES = ("default", "slow")
TIMEOUTS_MS = (0, 500, 3_600_000)


class Move(NamedTuple):
    """`kind` indexes KINDS; the rest is interpreted by it."""

    kind: int
    a: int
    b: int
    c: int
    d: int


NUMBER_MAX = 11  # every field of a move is 0..11


def pick(ids: Sequence[int], choice: int) -> int:
    """Returns one of `ids`, or occasionally an invalid id."""
    if choice == NUMBER_MAX or not ids:
        return NONSENSE[choice % len(NONSENSE)]
    return ids[choice % len(ids)]


def spec_of(choice: int) -> JobSpec:
    return JobSpec(
        NAMES[choice % 2],
        QUEUES[choice // 2 % 2],
        1 + choice % 3,
        choice % 3,
        timeout_ms=TIMEOUTS_MS[choice % 3],
        tags=("x",) if choice % 5 == 0 else (),
    )


def later(state: State, choice: int) -> int:
    """0, the past, now, or up to a few seconds ahead."""
    return (
        (0, max(state.now_ms - 7, 0), state.now_ms)[choice]
        if choice < 3
        else (state.now_ms + (choice - 2) ** 4)
    )


PRICES: tuple[dict[str, str], ...] = (
    {},
    {"price": "0.12/h"},
    {"price": "0.04/h", "price.regular": "0.12/h", "preemptible": "true"},
)


def worker_spec(choice: int) -> WorkerSpec:
    return WorkerSpec(
        f"host-{choice}",
        choice,
        QUEUES,
        NAMES,
        {"zone": str(choice), "resource.gpu": str(choice % 4), **PRICES[choice % 3]},
    )
