"""Read-only queries for the conditions (gates) that keep ready jobs from starting."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.assignment_limit_checks import Demand, demands, key_demands
from cluster.machine.jobs.keys.limit_key_table import asks_of
from cluster.machine.limits.table import MS_NS
from cluster.machine.state import State
from cluster.machine.workers.job_requirements import RequirementChecker, Wants

if TYPE_CHECKING:
    from cluster.machine.views import JobView


class GateFacts(NamedTuple):
    """The gates of one queue and task. `is_offered` means that a registered worker serves them,
    `is_*_full` that a limit is reached, and `is_broken` that a circuit breaker blocks them."""

    is_offered: bool
    is_queue_paused: bool
    is_name_paused: bool
    is_queue_full: bool
    is_name_full: bool
    is_broken: bool
    is_tenant_full: bool


def gate_facts(state: State, queue: str, name: str) -> GateFacts:
    tables = state.tables
    held = _held(state, demands(tables, (queue, name)))
    return GateFacts(
        tables.workers.force.offers(queue, name), *tables.controls.pauses(queue, name),
        "queue" in held, "task" in held, "breaker" in held, "tenant" in held,
    )  # fmt: skip


def _held(state: State, asked: list[Demand]) -> set[str]:
    """Return the kinds of the limits that allow no start now."""
    now_ns = state.now_ms * MS_NS
    return {each.subject.kind for each in asked if not each.headroom(state.tables, now_ns)}


def add_gate_facts(state: State, found: list[JobView], *, also_waiting: bool = False) -> None:
    """Add side-table data to job views, and to ready jobs the gates that block them. With
    `also_waiting`, jobs in other states get their gates too."""
    kinds: dict[tuple[str, str], GateFacts] = {}
    places: dict[tuple[str, str], RequirementChecker] = {}
    found_for: dict[tuple[str, str, Wants], tuple[str, bool]] = {}
    keyed, noted = state.tables.job_keys, state.tables.job_notes.by_job
    spending = state.tables.spending
    for view in found:
        if view.id in keyed.jobs:  # a finished job has its keys from the history
            view.keys, view.wants = keyed.of(view.id), keyed.wants(view.id)
        if notes := noted.get(view.id):
            view.notes = notes
        if (row := spending.get(view.id)) is not None:
            view.spent, view.uses = row.spent, row.uses
        if view.run_at_ms == lifecycle.FOR_JOBS_MS:
            turn = state.tables.lock_queues.get(view.id)
            view.needs_lock = turn is not None and turn.place > 0
        elif view.state == lifecycle.RETRYING:
            view.is_away = state.tables.functions.is_away(view.id, view.attempt)
        if view.state == lifecycle.READY or also_waiting:
            kind = (view.spec.queue, view.spec.name)
            if kind not in kinds:
                kinds[kind] = gate_facts(state, *kind)
            (
                view.is_offered, view.is_queue_paused, view.is_name_paused,
                view.is_queue_full, view.is_name_full, view.is_broken,
                view.is_tenant_full,
            ) = kinds[kind]  # fmt: skip
            held = _held(state, key_demands(state.tables, asks_of(view.keys)))
            view.is_key_full = "key" in held
            view.is_broken = view.is_broken or "breaker" in held
            if view.wants is not None and view.is_offered:
                place = (*kind, view.wants)
                if place not in found_for:
                    if kind not in places:
                        places[kind] = RequirementChecker(state, *kind)
                    found_for[place] = places[kind].find(view.wants)
                view.unmet, view.is_room = found_for[place]
                view.is_offered = not view.unmet
