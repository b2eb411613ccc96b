"""The input of a forecast. Its objects refer to each other by their index in the `ModelInput`
lists.

Times are in milliseconds from the start of the forecast, and negative for the past.
"""

from __future__ import annotations

import math

from msgspec import Struct

ENDLESS = math.inf


class Pool(Struct, frozen=True):
    """Workers that take the same jobs. `changes` lists future slot counts as (time, slots)."""

    name: str
    slots: int
    workers: int = 0
    changes: tuple[tuple[float, float], ...] = ()


class Limit(Struct, frozen=True):
    """A concurrency or rate limit. `jobs` may run at once, and one may start every `interval_ms`,
    with a burst allowance of `tolerance_ms`. `gate` names the dispatcher's gate for it."""

    gate: str
    jobs: float = ENDLESS
    interval_ms: float = 0.0
    tolerance_ms: float = 0.0
    free_ms: float = 0.0  # Earlier starts have used up the rate until then.


class Share(Struct, frozen=True):
    """The weight of a tenant or queue in fair sharing."""

    weight: int = 1


class Kind(Struct, frozen=True):
    """A class of jobs that the dispatcher treats identically.

    `runs_ms` are equally likely run times. `gate`, if set, blocks the jobs for the whole forecast.
    The fraction `again` of the attempts is retried after `pause_ms`.
    """

    queue: str
    task: str
    priority: float
    runs_ms: tuple[float, ...]
    pools: tuple[int, ...] = ()
    limits: tuple[tuple[int, int], ...] = ()  # (limit, cost of one start)
    gate: str = ""
    tenant: int = -1  # index in `ModelInput.shares`; -1: no fair sharing
    share: int = -1
    again: float = 0.0
    pause_ms: float = 0.0


class JobCohort(Struct, frozen=True):
    """A number of jobs of one kind that become due at the same time."""

    kind: int
    jobs: int
    due_ms: float
    part: int = -1


class Running(Struct, frozen=True):
    """Jobs that have run for `ran_ms` and need another `left_ms`. `pool` is -1 if their worker is
    gone."""

    kind: int
    pool: int
    left_ms: float
    jobs: int = 1
    part: int = -1
    ran_ms: float = 0.0


class Part(Struct):
    """A group of jobs whose overall end is forecast: a run of a schedule, or a step of a workflow.

    Its `lots` become due when all parts in `after` have ended, and not before `due_ms`. `jobs`
    counts its jobs that already wait or run. If `is_prompt` is true, dependent parts start in the
    same simulation step. Otherwise a chain of short parts would seem to take minutes.
    """

    after: tuple[int, ...] = ()
    lots: tuple[tuple[int, int], ...] = ()  # (kind, number of jobs)
    due_ms: float = 0.0
    lasts_ms: float = 0.0  # the duration of a part that only waits
    jobs: int = 0
    is_prompt: bool = False


class ModelInput(Struct):
    """The complete input of a forecast, which covers the next `horizon_ms`."""

    horizon_ms: float
    kinds: list[Kind]
    pools: list[Pool]
    limits: list[Limit]
    lots: list[JobCohort]
    running: list[Running]
    parts: list[Part]
    shares: list[Share]
