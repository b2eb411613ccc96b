"""Read-only queries for the conditions (gates) that keep ready jobs from starting."""

from typing import NamedTuple

from cluster.machine.reducers.jobs.view_types import JobView
from cluster.machine.reducers.limits.assignment_checks import (
    NO_EXEMPTIONS,
    Exemptions,
    LimitCheck,
    exemptions_of,
    key_limit_checks,
    limit_checks,
)
from cluster.machine.reducers.limits.budgets import holding_budgets
from cluster.machine.reducers.workers.requirement_checker import RequirementChecker
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.tables.limit_keys import subject_costs
from cluster.machine.stored.limits.rows import MS_NS
from cluster.machine.stored.queues.rows import Control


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
    windows: Control | None  # the queue's row, if its time windows apply
    seen_ms: int


def gate_facts(
    state: State, queue: str, name: str, exemptions: Exemptions = NO_EXEMPTIONS
) -> GateFacts:
    tables = state.tables
    checks = limit_checks(tables, (queue, name))
    blocking = _blocking_kinds(state, exemptions.apply(checks)) if checks else ()
    is_queue_paused, is_name_paused = tables.controls.pauses(queue, name)
    has_windows = tables.controls.windowed and not exemptions.from_windows
    return GateFacts(
        is_offered=tables.workers.active.offers(queue, name),
        is_queue_paused=is_queue_paused,
        is_name_paused=is_name_paused,
        is_queue_full="queue" in blocking,
        is_name_full="task" in blocking,
        is_broken="breaker" in blocking,
        is_tenant_full="tenant" in blocking,
        windows=tables.controls.windows_of((queue, name)) if has_windows else None,
        seen_ms=state.now_ms,
    )


def _set_gates(view: JobView, facts: GateFacts) -> None:
    view.is_offered = facts.is_offered
    view.is_queue_paused = facts.is_queue_paused
    view.is_name_paused = facts.is_name_paused
    view.is_queue_full = facts.is_queue_full
    view.is_name_full = facts.is_name_full
    view.is_broken = facts.is_broken
    view.is_tenant_full = facts.is_tenant_full
    view.windows = facts.windows
    view.seen_ms = facts.seen_ms


def _has_restrictions(state: State) -> bool:
    workers = state.tables.workers.active
    workers.follow_deploys(state)
    return bool(workers.restrictions)


def _blocking_kinds(state: State, checks: list[LimitCheck]) -> set[str]:
    """Return the kinds of the limits that allow no start now."""
    now_ns = state.now_ms * MS_NS
    return {each.limit.kind for each in checks if not each.headroom(state.tables, now_ns)}


def add_gate_facts(state: State, views: list[JobView], *, also_waiting: bool = False) -> None:
    """Add side-table data to job views, and to ready jobs the gates that block them. With
    `also_waiting`, jobs in other states get their gates too."""
    facts_by_lane: dict[tuple[tuple[str, str], Exemptions], GateFacts] = {}
    checkers: dict[tuple[str, str], RequirementChecker] = {}
    requirement_results: dict[tuple[str, str, Wants], tuple[str, bool]] = {}
    job_keys, job_notes = state.tables.job_keys, state.tables.job_notes
    spending = state.tables.spending
    declarations = state.tables.functions.declarations
    for view in views:
        if view.id in job_keys.jobs:  # a finished job has its keys from the history
            view.keys, view.wants = job_keys.of(view.id), job_keys.wants(view.id)
        if view.id in job_notes.by_job:
            view.notes = job_notes.of(view.id)
        if (row := spending.get(view.id)) is not None:
            view.spent, view.uses = row.spent, row.uses
        view.is_stopped = (
            view.id in declarations.diverged
            and lifecycle.STATUS[view.state] == "pending"
            and declarations.is_declared(view.id, view.attempt)
        )
        if view.run_at_ms == lifecycle.BLOCKED_DUE_MS:
            lock_row = state.tables.lock_queues.get(view.id)
            view.needs_lock = lock_row is not None and lock_row.place > 0
        elif view.state == lifecycle.RETRYING:
            view.is_away = state.tables.functions.is_suspended(view.id, view.attempt)
        if view.state == lifecycle.READY or also_waiting:
            lane = (view.spec.queue, view.spec.name)
            exemptions = exemptions_of(state, view.id)
            if (lane, exemptions) not in facts_by_lane:
                facts_by_lane[lane, exemptions] = gate_facts(state, *lane, exemptions)
            _set_gates(view, facts_by_lane[lane, exemptions])
            if view.keys:
                asks = state.tables.declared_limits.with_scoped(lane, subject_costs(view.keys))
                checks = exemptions.apply(key_limit_checks(state.tables, asks))
                blocking = _blocking_kinds(state, checks)
                view.is_key_full = "key" in blocking
                view.waits_for_budget = bool(holding_budgets(state, lane, view.id))
                view.is_broken = view.is_broken or "breaker" in blocking
            if view.is_offered and (view.wants is not None or _has_restrictions(state)):
                wants = view.wants or Wants()
                cache_key = (*lane, wants)
                if cache_key not in requirement_results:
                    if lane not in checkers:
                        checkers[lane] = RequirementChecker(state, *lane)
                    requirement_results[cache_key] = checkers[lane].find(wants)
                view.unmet, view.is_room = requirement_results[cache_key]
                view.is_offered = not view.unmet
