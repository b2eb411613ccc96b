"""Finds the unfinished work outside a tenant whose payload is encrypted with that tenant's key."""

from __future__ import annotations

from cluster.actors.payloads.encryption_envelopes import sharing_tenants
from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views

PAGE_JOBS = 100


async def work_that_needs_key(services: Services, tenant: str) -> str:
    """Names one such job, workflow or schedule, or returns "". It reads all waiting payloads."""
    row = services.raft.state.tables.payload_keys.find(tenant)
    if row is None or not row.box:
        return ""
    slicer = TimeSlicer(services.clock)
    before_id = 0
    while page := views.jobs(services.raft.state, views.JobFilter(), before_id, PAGE_JOBS):
        for job in page:
            if tenant in sharing_tenants(job.payload):
                return f"job {job.id}"
        before_id = page[-1].id
        await slicer.step()
    tables = services.raft.state.tables
    for flow in [*tables.workflows.by_id.values()]:
        plans = () if flow.ended_ms else flow.plans
        texts = (text for plan in plans for text in (*plan.texts, plan.items))
        if any(tenant in sharing_tenants(text) for text in texts):
            return f"workflow {flow.id}"
        await slicer.step()
    for schedule in [*tables.schedules.values()]:
        workflow = tables.schedule_workflows.find(schedule.id)
        plans = () if workflow is None else workflow.steps
        texts = (text for plan in plans for text in (*plan.texts, plan.items))
        if any(tenant in sharing_tenants(text) for text in (schedule.payload, *texts)):
            return f"schedule {schedule.id}"
        await slicer.step()
    return ""
