"""Lists what a cell holds under a tenant's name, apart from jobs and their messages.

Every table that a split moves is either in FINDERS or in UNLISTED, which a test enforces.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Any

from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.splits.cross_tenant_references import queues_of
from cluster.machine.state import State
from cluster.machine.stored.access.tables import SecretBindings, Secrets
from cluster.machine.stored.alerts.tables import Checkins
from cluster.machine.stored.broker.tables import BrokerRecords
from cluster.machine.stored.durable.tables.event_backlogs import Backlogs
from cluster.machine.stored.hooks.tables import Hooks, Rules
from cluster.machine.stored.tasks.tables import Declarations
from cluster.machine.stored.templates.tables import Templates
from cluster.machine.tables import Tables

NAMED_MAX = 20  # for each table
ROWS_PER_YIELD = 500

# The owner and the name of each row. A finder copies its table first, because the table may change.
Rows = Iterable[tuple[str, object]]


def _by_name(names: Iterable[str]) -> Rows:
    return ((prefix_owner(name), name) for name in [*names])


def _by_subject(rows: Iterable[Any]) -> Rows:
    return ((row.subject.owner, row.subject.name) for row in [*rows])


def _owner(tables: Tables, job_ids: Iterable[int]) -> str:
    return prefix_owner(next(queues_of(tables, job_ids), ""))


def _by_job(tables: Tables, job_ids: Iterable[int]) -> Rows:
    return ((_owner(tables, (each,)), each) for each in [*job_ids])


def _by_range(tables: Tables, rows: Iterable[Any]) -> Rows:
    return ((_owner(tables, range(r.first, r.first + r.count)), r.first) for r in [*rows])


def _workflows(tables: Tables) -> Rows:
    return ((row.owner, row.id) for row in [*tables.workflows.by_id.values()] if not row.ended_ms)


FINDERS: dict[str, tuple[str, Callable[[Tables], Rows]]] = {
    "workflows": ("workflow", _workflows),
    "schedules": ("schedule", lambda t: _by_name(t.schedules)),
    "dependents": ("dependencies of job", lambda t: _by_range(t, t.dependents.rows())),
    "callbacks": ("follow-ups of job", lambda t: _by_range(t, t.callbacks.rows())),
    "functions": ("steps of job", lambda t: _by_job(t, t.functions.by_job)),
    "checkpoints": ("checkpoint of job", lambda t: _by_job(t, t.checkpoints.states)),
    "locks": ("lock", lambda t: _by_name(t.locks.by_name)),
    "events": ("event", lambda t: _by_name(t.events.by_name)),
    "backlogs": ("unconsumed events", lambda t: _by_name(t[Backlogs].by_name)),
    "alerts": ("alert", lambda t: _by_name(t.alerts.by_name)),
    "channels": ("channel", lambda t: _by_name(t.channels.by_name)),
    "checkins": ("check-in", lambda t: _by_name(t[Checkins].by_name)),
    "hooks": ("webhook", lambda t: _by_name(t[Hooks].by_name)),
    "rules": ("rule", lambda t: _by_name(t[Rules].by_name)),
    "secrets": ("secret", lambda t: _by_name(t[Secrets].by_name)),
    "secret_bindings": ("secret binding", lambda t: _by_name(t[SecretBindings].by_name)),
    "declarations": ("task declaration", lambda t: _by_name(t[Declarations].by_name)),
    "applications": ("application", lambda t: _by_name(t.applications.by_name)),
    "templates": ("template", lambda t: _by_name(t[Templates].by_name)),
    "broker_records": ("Celery record", lambda t: _by_name(t[BrokerRecords].by_name)),
    "controls": (
        "pause or size limit of",
        lambda t: [(r.owner, r.name) for r in t.controls.rows()],
    ),
    "limits": ("limit of", lambda t: _by_subject(t.limits.rows())),
    "breakers": ("circuit breaker of", lambda t: _by_subject(t.breakers.rows())),
}
UNLISTED = (
    # The callers look for the tenant itself, and for its jobs.
    "tenants", "payload_keys", "dead", "stopping", "mailboxes",
    # These belong to a job, or to a row that is listed.
    "uniques", "callers", "item_results", "job_keys", "job_notes", "spending", "turns", "questions",
    "function_declarations", "schedule_links", "schedule_omissions", "schedule_workflows",
    "schedule_runs", "schedule_ledgers", "incidents", "incident_responses", "alert_escalations",
    "outdated_runs", "application_versions", "chosen_graphs", "lowered_limits", "own_calls",
    "failed_steps", "streamed_calls", "lock_holders", "loose_ends", "shared_locks",
    # These describe workers or past activity.
    "worker_versions",
    "workers", "past_pools", "past_events", "handled_events", "starts", "asked_topics",
    "workflow_topics", "dropped_topics", "relays", "undo_log", "budget_spending",
)  # fmt: skip


def resources_of(state: State, tenants: Collection[str]) -> Yielding[list[str]]:
    """Describe the resources of these tenants, as in `the lock red.db`."""
    found = []
    for kind, find in FINDERS.values():
        names = []
        for count, (owner, name) in enumerate(find(state.tables), 1):
            if owner in tenants:
                names.append(name)
            if count % ROWS_PER_YIELD == 0:
                yield
        found += [f"the {kind} {name}" for name in names[:NAMED_MAX]]
        if len(names) > NAMED_MAX:
            found[-1] += f" and {len(names) - NAMED_MAX:,} more"
    return found
