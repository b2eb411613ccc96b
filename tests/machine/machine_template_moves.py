"""Generates random commands for templates, and for moving jobs to another template version."""

from machine_values import QUEUES, Move, pick

from cluster.machine import commands as c
from cluster.machine.reducers.jobs.edit_pending_jobs import job_version
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import HoldJobs, Remade, RemakeJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.templates.commands import (
    ActivateTemplate,
    DeleteTemplate,
    ShareTemplate,
    StoreTemplate,
    TagTemplate,
)


def remake(state: State, m: Move) -> c.Command:
    """Rewrites a live job and a dead letter as a template's rollback does, sometimes with a stale
    version. Or it holds or releases jobs, which a rollback does first."""
    if m.d % 3 == 2:
        held = [pick(list(state.tables.jobs), at) for at in (m.a, m.b)]
        job = state.tables.jobs.get(held[0])
        return HoldJobs(held, state.now_ms + 1_000 * m.c, job.run_at_ms if job and m.c % 2 else 0)
    specs = [JobSpec("b", QUEUES[m.b % 2], 1 + m.d % 10), JobSpec("a", tags=("t@1",))]
    jobs = list[Remade]()
    for table, at in ((state.tables.jobs, m.b), (state.tables.dead, m.c)):
        job_id = pick(list(table), at)
        row = state.tables.jobs.get(job_id)
        if row is None and (dead := state.tables.dead.get(job_id)) is not None:
            row = dead.job
        before = job_version(state, row) if row is not None and m.d % 5 else 1
        keys = KeySet((JobKey("customer", f"c{m.a % 2 + 1}"),)) if m.a % 3 == 1 else None
        payload = b"new" if m.c % 2 else None
        key = ("", "a", "b", "c")[m.a % 4]
        jobs.append(
            Remade(
                job_id, before, at % 2, payload, keys, key, m.c % 3 == 0, b"" if m.a % 2 else None
            )
        )
    return RemakeJobs(jobs, specs)


def template(state: State, m: Move) -> c.Command:
    name, number = "ab"[m.a % 2], m.b % 4
    if m.c % 3 == 0:
        source = "app" * (m.d % 5 == 4)
        told = {"is_draft": m.d % 3 == 2, "expected": m.d % 2, "source": source}
        return StoreTemplate(name, f"{number}", b"{}", **told)  # type: ignore[arg-type]
    if m.c % 3 == 1:
        return TagTemplate(name, "golden", number) if m.d % 2 else ShareTemplate(name, ("red",))
    return ActivateTemplate(name, number) if m.d % 4 else DeleteTemplate(name, number % 2)
