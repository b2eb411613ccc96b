"""Finds jobs and other resources that link the tenants who move in a split to the rest of their
cell.

A tenant's key cannot create such a thing, but a key without a tenant can. After the split, one end
would wait forever for the other, so the split is refused.
"""

from collections.abc import Iterable, Iterator
from itertools import chain

import msgspec

from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.questions import Questions
from cluster.machine.stored.hooks.tables import Hooks, Rules
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Callback, Needs
from cluster.machine.stored.queues.rows import ALL_QUEUES
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from cluster.machine.tables import Tables

CROSSINGS_MAX = 10
NAMES_PER_YIELD = 2_000

# The description of a thing, and the names of the queues, locks and events that it connects.
Link = tuple[str, Iterable[str]]


def queue_of(tables: Tables, job_id: int) -> str | None:
    """Return the queue of a live job, a dead letter or a job that is being stopped."""
    if (entry := tables.jobs.find(job_id)) is not None:
        return entry.spec_row.spec.queue
    stopping = tables.stopping.by_job.get(job_id)
    letter = tables.dead.get(job_id) if stopping is None else stopping.letter
    return None if letter is None else letter.job.spec_row.spec.queue


def queues_of(tables: Tables, job_ids: Iterable[int]) -> Iterator[str]:
    return filter(None, (queue_of(tables, job_id) for job_id in job_ids))


def find_split_blockers(state: State, tenants: Iterable[str]) -> Yielding[list[str]]:
    """Describe up to CROSSINGS_MAX workers, jobs and other resources that link these tenants to the
    rest of the cell, and so prevent a split. The state does not change."""
    moved, crossings, checked = frozenset(tenants), list[str](), 0
    tables = state.tables
    finders = (
        _workers,
        _job_links,
        _senders_jobs,
        _unique_keys,
        _functions,
        _workflows,
        _schedules,
        _triggers,
        _notifications,
    )
    for description, names in chain.from_iterable(finder(tables) for finder in finders):
        sides = set[bool]()
        for name in names:
            sides.update((True, False) if name == ALL_QUEUES else (prefix_owner(name) in moved,))
            checked += 1
            if checked % NAMES_PER_YIELD == 0:
                yield
        if len(sides) > 1:
            crossings.append(description)
            if len(crossings) == CROSSINGS_MAX:
                break
    return crossings


def sources_of_jobs(state: State, tenant: str) -> Iterator[str]:
    """Describe the schedules, triggers, workflows and links that name something of a tenant."""
    for finder in (_schedules, _triggers, _workflows, _job_links):
        for description, names in finder(state.tables):
            if tenant in map(prefix_owner, names):
                yield description


def _workers(tables: Tables) -> Iterator[Link]:
    for row in tables.workers.values():
        jobs = queues_of(tables, [*row.running, *tables.stopping.attempts_on_worker(row.id)])
        yield f"the worker w{row.id} ({row.spec.name})", chain(row.spec.queues, jobs)


def _job_links(tables: Tables) -> Iterator[Link]:
    for waiting in tables.dependents.rows():
        ids = chain(range(waiting.first, waiting.first + waiting.count), waiting.open)
        yield f"a dependency of job {waiting.first}", queues_of(tables, ids)
    for row in tables.callbacks.rows():
        jobs = queues_of(tables, range(row.first, row.first + row.count))
        follow_ups = _callback_names(row.on_success, row.on_failure)
        yield f"a follow-up of job {row.first}", chain(jobs, follow_ups)
    for lock_row in tables.lock_queues.rows():
        yield (
            f"a lock of job {lock_row.job_id}",
            chain(queues_of(tables, [lock_row.job_id]), lock_row.locks),
        )


def _senders_jobs(tables: Tables) -> Iterator[Link]:
    for mailbox in tables.mailboxes.by_job.values():
        if (queue := queue_of(tables, mailbox.job_id)) is None:
            continue
        for options in (each.options for each in mailbox.senders_jobs()):
            follow_ups = _callback_names(options.on_success, options.on_failure)
            names = chain([queue, options.spec.queue], options.locks, follow_ups)
            yield f"the job of a message to job {mailbox.job_id}", names


def _unique_keys(tables: Tables) -> Iterator[Link]:
    for job in tables.jobs.all_rows() if tables.uniques else ():
        key = job.extra.unique_key if job.extra is not None else ""
        holder = tables.uniques.get(key) if key else None
        if holder is not None and holder.job_id != job.id:
            yield f"the unique key of job {job.id}", queues_of(tables, (job.id, holder.job_id))


def _functions(tables: Tables) -> Iterator[Link]:
    for caller in tables.callers.rows():
        jobs = queues_of(tables, (caller.job_id, *caller.calls))
        undos = _callback_names(*(each.undo for each in caller.calls.values()))
        yield f"a call of job {caller.job_id}", chain(jobs, undos)
    for row in tables.functions.by_job.values():
        # The names of messages and answers begin with a control character, and have no tenant.
        events = [name for wait in row.waits for name in wait.events if name >= " "]
        if row.waits:
            jobs = queues_of(tables, (row.job_id, *(wait.awaited_job for wait in row.waits)))
            yield f"a wait of job {row.job_id}", chain(jobs, events)


def _workflows(tables: Tables) -> Iterator[Link]:
    """Yield each live workflow with the names that it refers to. A finished workflow counts while
    it has dead letters, because a retry would resume it."""
    for row in tables.workflows.by_id.values():
        jobs = [*queues_of(tables, watched_job_ids(row))]
        if jobs or row.state == lifecycle.RUNNING:
            schedule = filter(None, [row.schedule_id])
            yield f"the workflow {row.id}", chain(jobs, _step_names(row.plans), schedule)


def watched_job_ids(row: Workflow) -> Iterator[int]:
    """Yield the ids of the jobs that a workflow watches."""
    for step in row.steps:
        yield from filter(None, (step.job_id, step.undo_id, *step.bad, *step.undo_bad))
        for first, (count, _) in chain(step.runs.items(), step.undo_runs.items()):
            yield from range(first, first + count)


def _schedules(tables: Tables) -> Iterator[Link]:
    for row in tables.schedules.values():
        links, workflow = tables.schedule_links.find(row.id), tables.schedule_workflows.find(row.id)
        manual = row.waiting.manual if row.waiting is not None else ()
        names = chain(
            (row.id, row.spec.queue, *_locks(links.needs)),
            filter(None, (run.changes.queue for run in manual)),
            _callback_names(links.on_success, links.on_failure),
            _step_names(workflow.steps if workflow is not None else ()),
        )
        yield f"the schedule {row.id}", names
    for schedule_id, runs in tables.runs.items():
        yield f"a run of the schedule {schedule_id}", chain([schedule_id], queues_of(tables, runs))


class _Target(msgspec.Struct):
    queue: str = ""


def _triggers(tables: Tables) -> Iterator[Link]:
    for rule in tables[Rules].rows():
        yield f"the rule {rule.name}", (rule.name, rule.event, *_target(rule.tenant, rule.job))
    for hook in tables[Hooks].rows():
        yield f"the webhook {hook.name}", (hook.name, *_target(hook.tenant, hook.job))
    for alert in tables.alerts.rows():
        if alert.scope in ("queue", "schedule", "checkin") and "*" not in alert.subject:
            yield f"the alert {alert.name}", (alert.name, alert.subject)


def _target(tenant: str, job: bytes) -> list[str]:
    """Return the queue in which an event rule or webhook without a tenant starts its job. The list
    is empty for a tenant's rule or webhook, and if the job is encrypted."""
    try:
        queue = "" if tenant else msgspec.json.decode(job, type=_Target).queue
    except msgspec.DecodeError, RecursionError:
        return []
    return [queue] if queue else []


def _notifications(tables: Tables) -> Iterator[Link]:
    """Yield each undelivered notification with the names that it refers to. The jobs that deliver
    notifications belong to no tenant, but need the tenant's channel."""
    for incident in tables.incidents.rows():
        live = [job_id for job_id in incident.job_ids if job_id in tables.jobs]
        names = chain([incident.alert], queues_of(tables, live))
        yield f"an undelivered notification of the alert {incident.alert}", names
    for question in tables[Questions].open.values():
        if question.message in tables.jobs:
            names = chain([question.queue], queues_of(tables, [question.message]))
            yield f"an undelivered question of job {question.job_id}", names


def _step_names(plans: Iterable[StepPlan]) -> Iterator[str]:
    for plan in plans:
        yield from (plan.spec.queue, *_locks(plan.needs))
        yield from _callback_names(plan.undo, plan.on_success, plan.on_failure)
        if plan.wait is not None and plan.wait.event:
            yield plan.wait.event


def _callback_names(*callbacks: Callback | None) -> Iterator[str]:
    for each in filter(None, callbacks):
        yield from (each.spec.queue, *_locks(each.needs))
        yield from _callback_names(each.on_success, each.on_failure)


def _locks(needs: Needs | None) -> tuple[str, ...]:
    return () if needs is None else needs.locks
