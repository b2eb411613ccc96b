"""Removes from the state the tenants that belong to the other cell after a split.

The removed work continues in the other cell, so it must not appear to end here. Rows are therefore
deleted directly, without the reducers that cancel jobs or release locks. No follow-up job is
created, no worker is told to stop, nothing enters the history, and no effect is reported.

Every table is either in REMOVAL_STEPS or in KEPT_SECTIONS, which a test enforces.

Both cells keep the calendars, shared templates, audit trail and cumulative job counters. Each
counts the other's unfinished jobs as skipped. A tenant's own undo entries move with it.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain

from msgspec.structs import replace

from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import DeleteSchedule
from cluster.machine.effects import new_effects
from cluster.machine.reducers.alerts.views import escalations, incident_responses
from cluster.machine.reducers.applications.resource_type import forget_application
from cluster.machine.reducers.jobs.storage import create_delay_discard
from cluster.machine.reducers.schedules.definition_reducers import delete_schedule
from cluster.machine.reducers.side_tables import drop_side_data, have_side_data
from cluster.machine.reducers.splits.cross_tenant_references import queue_of, queues_of
from cluster.machine.reducers.undo.deleted_tenant_cleanup import remove_queues
from cluster.machine.state import State
from cluster.machine.stored.access.tables import SecretBindings, Secrets
from cluster.machine.stored.alerts.tables import Checkins
from cluster.machine.stored.applications.tables import ChosenGraphs
from cluster.machine.stored.broker.tables import BrokerRecords
from cluster.machine.stored.durable.tables.event_backlogs import (
    AwaitedTopics,
    Backlogs,
    DroppedTopics,
    WorkflowTopics,
)
from cluster.machine.stored.durable.tables.functions import PastEvents
from cluster.machine.stored.durable.tables.questions import Questions
from cluster.machine.stored.durable.tables.streamed_calls import StreamedCalls
from cluster.machine.stored.hooks.tables import Hooks, Rules
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.keys import UniqueRecord
from cluster.machine.stored.jobs.tables.outbox_deduplication import Relays
from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.queues.rows import Control
from cluster.machine.stored.tasks.tables import Declarations
from cluster.machine.stored.templates.tables import Templates
from cluster.machine.stored.workers.tables.remembered_pools import PastPools

REMOVALS_PER_YIELD = 500


class TenantRemoval:
    """The removal of `tenants`, or with `is_inverse` of everything else.

    Work without a tenant stays in the old cell. Settings without a tenant, such as a limit on a
    task, also apply to tenants, so both cells keep them. Each method yields after a unit of work.
    """

    def __init__(self, state: State, tenants: Iterable[str], *, is_inverse: bool) -> None:
        self._state, self._tables = state, state.tables
        self._tenants, self._is_inverse = frozenset(tenants), is_inverse

    def _removes_tenant(self, tenant: str) -> bool:
        return (tenant in self._tenants) != self._is_inverse

    def _is_removed(self, name: str) -> bool:
        return self._removes_tenant(prefix_owner(name))

    def _removes_setting(self, owner: str) -> bool:
        is_tenant = owner in self._tenants or owner in self._state.tenant_names()
        return is_tenant and self._removes_tenant(owner)

    def _removes_jobs(self, job_ids: Iterable[int]) -> bool:
        """Return whether the first of these jobs that still exists is to be removed."""
        queue = next(queues_of(self._tables, job_ids), None)
        return queue is not None and self._is_removed(queue)

    # -- rows that are found by their jobs, and therefore go first --------------------------------

    def unique_keys(self) -> Iterator[None]:
        return self._tables.uniques.erase(self._removes_key)

    def _removes_key(self, key: str, record: UniqueRecord) -> bool:
        tables = self._tables
        workflow = tables.workflows.by_id.get(record.job_id)
        queue = f"{workflow.owner}." if workflow is not None else queue_of(tables, record.job_id)
        if queue is None:  # An operator's key has no prefix. Once its job has ended, both keep it.
            return self._removes_setting(prefix_owner(key))
        return self._is_removed(queue)

    def links(self) -> Iterator[None]:
        tables = self._tables
        for waiting in [*tables.dependents.rows()]:
            if self._removes_jobs(
                chain(range(waiting.first, waiting.first + waiting.count), waiting.open)
            ):
                tables.dependents.drop(waiting)
            yield
        for row in [*tables.callbacks.rows()]:
            if self._removes_jobs(range(row.first, row.first + row.count)):
                tables.callbacks.put(replace(row, left=0))
            yield
        for caller in [*tables.callers.rows()]:
            if self._removes_jobs((caller.job_id, *caller.calls)):
                tables.callers.drop(caller.job_id)
            yield
        for streaming in [*tables[StreamedCalls].rows()]:
            if self._is_removed(streaming.queue):
                tables[StreamedCalls].drop(streaming.job_id)
            yield
        for loose_end in [*tables.loose_ends.rows()]:
            if self._is_removed(queue_of(tables, loose_end.job_id) or loose_end.queue):
                tables.loose_ends.drop(loose_end.job_id)
            yield
        for mailbox in [*tables.mailboxes.by_job.values()]:
            if self._is_removed(queue_of(tables, mailbox.job_id) or mailbox.queue):
                tables.mailboxes.drop(mailbox)
            yield

    def workflows(self) -> Iterator[None]:
        tables = self._tables
        for row in [
            row for row in tables.workflows.by_id.values() if self._removes_tenant(row.owner)
        ]:
            for step_index, step in enumerate(row.steps):
                tables.workflows.stop_awaiting(row, step_index)
                for first in chain(step.runs, step.undo_runs):
                    tables.watched.drop_run(first)
            tables.drop_run(row.schedule_id, row.id)
            tables.workflows.forget(row)
            yield

    # -- jobs and workers -------------------------------------------------------------------------

    def jobs(self) -> Iterator[None]:
        """Remove the live jobs. The totals count them as skipped, so that no total decreases."""
        state, tables = self._state, self._tables
        queues = {name for name in tables.queues if self._is_removed(name)}
        for entry in [each for each in tables.jobs.entries() if each.spec_row.spec.queue in queues]:
            state.totals.skipped += entry.live
            ids = create_delay_discard.discard(state, entry)
            for job_id in ids if have_side_data(tables, ids) else ():
                drop_side_data(tables, job_id)
                yield
            yield
        for row in [*tables.stopping.by_job.values()]:
            if row.letter.job.spec_row.spec.queue in queues:
                tables.stopping.drop(row)
                create_delay_discard.release(state, row.letter.job, lifecycle.RUNNING)
                drop_side_data(tables, row.letter.job.id)
            yield
        for queue in [name for name in tables.dead.by_queue if self._is_removed(name)]:
            for job_id in tables.dead.ids_in(queue):
                tables.dead.drop(job_id)
                drop_side_data(tables, job_id)
                yield
        idle = tables.idle_queues
        for name in [name for name in idle or () if name in queues]:
            assert idle is not None
            del idle[name], tables.queues[name]
        state.attempts_ended = []

    def workers(self) -> Iterator[None]:
        tables = self._tables
        for row in [*tables.workers.values()]:
            queues = row.spec.queues or ("",)
            is_idle = not (row.running or tables.stopping.attempts_on_worker(row.id))
            if is_idle and all(map(self._is_removed, queues)):
                tables.workers.drop(row)
                tables.workers.rates.pop(row.id, None)
            yield
        tables[PastPools].forget_where(self._is_removed)

    # -- rows that are found by their names -------------------------------------------------------

    def schedules(self) -> Iterator[None]:
        for schedule_id in [name for name in self._tables.schedules if self._is_removed(name)]:
            delete_schedule(self._state, DeleteSchedule(schedule_id), new_effects())
            yield

    def applications(self) -> Iterator[None]:
        tables = self._tables
        for name in [name for name in tables.applications.by_name if self._is_removed(name)]:
            forget_application(self._state, name)
            yield
        chosen = tables[ChosenGraphs].by_id
        for workflow_id in chosen.keys() - tables.workflows.by_id.keys():
            del chosen[workflow_id]

    def named_rows(self) -> Iterator[None]:
        tables = self._tables
        shared_locks = tables.shared_locks
        work_tables = (tables.locks, tables.events, tables.alerts, tables.channels)
        for table in (*work_tables, tables[Checkins], tables[Hooks], tables[Rules]):
            for name in [name for name in table.by_name if self._is_removed(name)]:
                table.drop(name)
                yield
        for rows in (tables[PastEvents], tables[Backlogs], tables[BrokerRecords], shared_locks):
            for name in [name for name in rows.by_name if self._is_removed(name)]:
                rows.drop(name)
                yield
        for settings in (tables[Secrets], tables[SecretBindings], tables[Declarations]):
            for name in [n for n in settings.by_name if self._removes_setting(prefix_owner(n))]:
                settings.drop(name)
                yield
        for template in [*tables[Templates].rows()]:
            is_shared = template.shared and not self._removes_setting(prefix_owner(template.name))
            if self._is_removed(template.name) and not is_shared:
                tables[Templates].drop(template.name)
            yield
        ended = tables[Questions].ended
        for question_id in [row.id for row in ended.values() if self._is_removed(row.queue)]:
            del ended[question_id]

    def incidents(self) -> Iterator[None]:
        state, incidents = self._state, self._tables.incidents
        for row in [row for row in incidents.rows() if self._is_removed(row.alert)]:
            if row.over_ms:
                del incidents.by_id[row.id]
            else:
                incidents.drop(row)
            incident_responses(state).discard(row.id)
            yield
        for name in [row.name for row in escalations(state).rows() if self._is_removed(row.name)]:
            escalations(state).discard(name)

    def limits(self) -> Iterator[None]:
        tables = self._tables
        for control in [row for row in tables.controls.rows() if self._removes_setting(row.owner)]:
            tables.controls.put(Control(control.kind, control.name))
            yield
        for limit in [
            row for row in tables.limits.rows() if self._removes_setting(row.subject.owner)
        ]:
            tables.limits.put(Limit(*limit.subject))
            tables.lowered_limits.follow_change(limit.subject)
            yield
        for row in [
            row for row in tables.breakers.rows() if self._removes_setting(row.subject.owner)
        ]:
            tables.breakers.drop(row.subject)
            yield
        for subject in [
            LimitSubject(each.kind, each.name, each.value) for each in tables.starts.rows()
        ]:
            if self._removes_setting(subject.owner):
                tables.starts.forget(subject)
            yield
        for account in [*tables.budget_spending.by_account]:
            if self._removes_setting(prefix_owner(account.name)):
                tables.budget_spending.drop(account)
            yield
        tables.count_tenants()
        tables.job_keys.freed = []

    def tenants(self) -> Iterator[None]:
        tables = self._tables
        names = {*self._tenants, *self._state.tenant_names()}
        for tenant in sorted(filter(self._removes_setting, names)):
            tables.tenants.drop(tenant)
            tables.payload_keys.forget(tenant)
            tables[AwaitedTopics].drop(tenant)
            tables[WorkflowTopics].drop(tenant)
            tables[DroppedTopics].drop(tenant)
            tables[Relays].drop_tenant(tenant)
            yield

    def undo_log(self) -> Iterator[None]:
        """Remove the undo entries of the removed tenants. An operator's entry stays in the old
        cell, without the jobs that have moved."""
        log = self._tables.undo_log
        for entry in [
            entry for entry in log.entries.values() if self._removes_tenant(entry.tenant)
        ]:
            log.drop(entry.id)
            yield
        if not self._is_inverse:
            yield from remove_queues(log, tuple(f"{tenant}." for tenant in sorted(self._tenants)))


# The steps of a removal in their order, each with the snapshot sections from which it deletes.
REMOVAL_STEPS: dict[Callable[[TenantRemoval], Iterator[None]], tuple[str, ...]] = {
    TenantRemoval.unique_keys: ("uniques",),
    TenantRemoval.links: (
        "dependents",
        "callbacks",
        "callers",
        "streamed_calls",
        "loose_ends",
        "mailboxes",
    ),
    TenantRemoval.workflows: ("workflows", "item_results"),
    TenantRemoval.jobs: (
        *("dead", "stopping", "job_keys", "job_notes", "spending", "checkpoints", "functions"),
        "function_declarations",
        "failed_steps",
        "lock_holders",
        "turns",
    ),
    TenantRemoval.workers: ("workers", "past_pools"),
    TenantRemoval.schedules: (
        "schedule_links",
        "schedule_omissions",
        "schedule_workflows",
        "schedule_runs",
        "schedule_ledgers",
        "outdated_runs",
    ),
    TenantRemoval.applications: (
        *("applications", "application_versions", "worker_versions", "chosen_graphs"),
        "own_calls",
    ),
    TenantRemoval.named_rows: (
        *("locks", "events", "alerts", "channels", "checkins", "hooks", "rules", "past_events"),
        *("backlogs", "secrets", "secret_bindings", "declarations", "templates", "questions"),
        "handled_events",
        "broker_records",
        "shared_locks",
    ),
    TenantRemoval.incidents: ("incidents", "incident_responses", "alert_escalations"),
    TenantRemoval.limits: (
        *("controls", "limits", "lowered_limits", "breakers", "starts"),
        "budget_spending",
    ),
    TenantRemoval.tenants: (
        "tenants",
        "payload_keys",
        "asked_topics",
        "workflow_topics",
        "dropped_topics",
        "relays",
    ),
    TenantRemoval.undo_log: ("undo_log",),
}
# The sections that both cells keep, and why.
KEPT_SECTIONS = {
    "budget_periods": "A calendar belongs to no tenant.",
    **dict.fromkeys(
        (
            "access",
            "keys",
            "sign_ons",
            "cell_identity",
            "cells",
            "shard_map",
            "shard_change",
            "cell_clusters",
            "placements",
            "tenant_records",
            "splits",
        ),
        "Every cell has the directory, and authenticates every key.",
    ),
    **dict.fromkeys(
        ("audit", "audit_shares", "audit_definitions"),
        "Each entry has a hash of the previous one, so none can be taken out.",
    ),
    **dict.fromkeys(("key_uses", "revoked_keys"), "Every cell authenticates every key."),
    "scrub_requests": "It is only a count.",
    "cleaned_stores": "A row has only the address of a store, which both sides use.",
    "erasures": "A row has only ids, and the histories of both sides may still hold those jobs.",
    "streamed_jobs": "A row has only numbers, and outlives the job that names its tenant.",
    "calendars": "They belong to no tenant, and schedules of both sides may use them.",
    "requests": "An idempotency key need not name its tenant, holds no payload, and expires.",
}


def remove_tenants(state: State, tenants: Iterable[str]) -> Yielding[None]:
    """Remove these tenants' data, yielding to the event loop from time to time."""
    return _run(TenantRemoval(state, tenants, is_inverse=False))


def keep_only_tenants(state: State, tenants: Iterable[str]) -> Yielding[None]:
    """Remove all work except that of these tenants."""
    return _run(TenantRemoval(state, tenants, is_inverse=True))


def _run(removal: TenantRemoval) -> Yielding[None]:
    for count, _ in enumerate(chain.from_iterable(step(removal) for step in REMOVAL_STEPS), 1):
        if count % REMOVALS_PER_YIELD == 0:
            yield
