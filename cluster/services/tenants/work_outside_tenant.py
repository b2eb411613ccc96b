"""Finds the unfinished work outside a tenant whose payload is encrypted with that tenant's key."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import sharing_tenants
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import ENDED
from cluster.machine.stored.jobs.rows import Callback
from cluster.machine.stored.workflows.rows import StepPlan

PAGE_JOBS = 100

# The name of each piece of work for a message, and one of its payloads.
Payloads = Iterator[tuple[str, bytes]]


async def work_that_needs_key(node: NodeParts, tenant: str) -> str:
    """Names one such piece of work, or returns "". It reads all payloads that may still be used."""
    state = node.raft.state
    row = state.tables.payload_keys.find(tenant)
    if row is None or not row.box:
        return ""
    slicer = TimeSlicer(node.clock)
    for name, payload in chain(
        _of_jobs(state, views.jobs, "job"),
        _of_jobs(state, views.dead_jobs, "dead letter"),
        _of_follow_ups(state),
        _of_messages(state),
        _of_awaited_results(state),
        _of_workflows(state),
        _of_schedules(state),
    ):
        if tenant in sharing_tenants(payload):
            return name
        await slicer.step()
    return ""


def _of_jobs(
    state: State,
    list_page: Callable[[State, views.JobFilter, int, int], Iterable[views.JobView]],
    kind: str,
) -> Payloads:
    before_id = 0
    while page := [*list_page(state, views.JobFilter(), before_id, PAGE_JOBS)]:
        yield from ((f"{kind} {job.id}", bytes(job.payload)) for job in page)
        before_id = page[-1].id


def _of_follow_ups(state: State) -> Payloads:
    for row in [*state.tables.callbacks.rows()]:
        for opening in _openings(row.on_success, row.on_failure):
            yield f"a follow-up of job {row.first}", opening


def _openings(*callbacks: Callback | None) -> Iterator[bytes]:
    for callback in filter(None, callbacks):
        yield bytes(callback.opening)
        yield from _openings(callback.on_success, callback.on_failure)


def _of_messages(state: State) -> Payloads:
    """A replay reads the received messages again."""
    for mailbox in [*state.tables.mailboxes.by_job.values()]:
        messages = [*mailbox.unread.values(), *mailbox.received.values()]
        for message in () if mailbox.expires_ms else messages:
            yield f"a message to job {mailbox.job_id}", bytes(message.payload)
        for job in () if mailbox.expires_ms else mailbox.senders_jobs():
            for text in (job.payload, *_openings(job.options.on_success, job.options.on_failure)):
                yield f"the job of a message to job {mailbox.job_id}", bytes(text)


def _of_awaited_results(state: State) -> Payloads:
    """A replay reads the results of the awaited jobs again."""
    for function in [*state.tables.functions.by_job.values()]:
        name = f"a job whose result job {function.job_id} needs"
        for record in function.records:
            yield name, bytes(record.value) if record.kind == ENDED else b""


def _of_workflows(state: State) -> Payloads:
    for flow in [*state.tables.workflows.by_id.values()]:
        if not flow.ended_ms:
            yield from ((f"workflow {flow.id}", text) for text in _texts(flow.plans))


def _of_schedules(state: State) -> Payloads:
    for schedule in [*state.tables.schedules.values()]:
        workflow = state.tables.schedule_workflows.find(schedule.id)
        for text in (schedule.payload, *_texts(() if workflow is None else workflow.steps)):
            yield f"schedule {schedule.id}", text


def _texts(plans: Iterable[StepPlan]) -> Iterator[bytes]:
    return (text for plan in plans for text in (*plan.texts, plan.items))
