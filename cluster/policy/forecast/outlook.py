"""What a forecast starts from. Everything refers to everything else by its number in a list.

Times are milliseconds from the moment at which the forecast begins; what is past is negative.
"""

from __future__ import annotations

import math

from msgspec import Struct

ENDLESS = math.inf


class Pool(Struct, frozen=True):
    """Workers that take the same jobs. `changes`: how many slots there are from when on."""

    name: str
    slots: int
    workers: int = 0
    changes: tuple[tuple[float, float], ...] = ()


class Limit(Struct, frozen=True):
    """`jobs` may run at a time, and one may start every `interval_ms`, of which so much as
    `tolerance_ms` may be owed. `gate` is its name among the gates of the dispatcher."""

    gate: str
    jobs: float = ENDLESS
    interval_ms: float = 0.0
    tolerance_ms: float = 0.0
    free_ms: float = 0.0  # until then starts are owed


class Share(Struct, frozen=True):
    """Of a tenant or a queue that takes turns with others."""

    weight: int = 1


class Kind(Struct, frozen=True):
    """Jobs that are alike for whoever decides what may start. `runs_ms` are run times, each as
    likely as the others. `gate`: what keeps them from starting until somebody opens it. After
    `again` of the attempts a job has to run once more, `pause_ms` later."""

    queue: str
    task: str
    priority: float
    runs_ms: tuple[float, ...]
    pools: tuple[int, ...] = ()
    limits: tuple[tuple[int, int], ...] = ()  # with what a start costs there
    gate: str = ""
    tenant: int = -1  # among the shares; -1: it takes no turns
    share: int = -1
    again: float = 0.0
    pause_ms: float = 0.0


class Lot(Struct, frozen=True):
    """So many jobs of a kind that are due at one time."""

    kind: int
    jobs: int
    due_ms: float
    part: int = -1


class Running(Struct, frozen=True):
    """Jobs that run now, for so long already and so much longer. `pool` -1: their worker is no
    longer there."""

    kind: int
    pool: int
    left_ms: float
    jobs: int = 1
    part: int = -1
    ran_ms: float = 0.0


class Part(Struct):
    """Jobs whose common end matters: the run of a schedule, or a step of a workflow. Its own `lots`
    are due when all of `after` have ended, and not before `due_ms`. `jobs` counts those that are
    waiting or running by now. What follows one that `is_prompt` begins in the same step of the
    model, else a few short ones in a row would take minutes."""

    after: tuple[int, ...] = ()
    lots: tuple[tuple[int, int], ...] = ()  # kind and number
    due_ms: float = 0.0
    lasts_ms: float = 0.0  # of a part that waits for nothing but time
    jobs: int = 0
    is_prompt: bool = False


class Outlook(Struct):
    """`horizon_ms` is how far the forecast goes."""

    horizon_ms: float
    kinds: list[Kind]
    pools: list[Pool]
    limits: list[Limit]
    lots: list[Lot]
    running: list[Running]
    parts: list[Part]
    shares: list[Share]
