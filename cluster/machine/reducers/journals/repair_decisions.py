"""The checksums with which a reducer finds out whether the leader's decision about a repair is
outdated. See `cluster.services.repairs`."""

from hashlib import blake2b

from msgspec import msgpack

from cluster.machine.state import State
from cluster.machine.stored.durable.rows import Decision, Function, Repair, WorkflowDecision
from cluster.machine.stored.workflows.rows import Workflow


def related_jobs(state: State, job_id: int) -> list[int]:
    """Return this job, and the calls and undos on which its repair depends, at any depth."""
    found = [job_id]
    seen = {job_id}
    for each in found:
        row = state.tables.functions.find(each)
        if row is None or (each != job_id and each not in state.tables.dead):
            continue
        caller = state.tables.callers.find(each)
        others = {undo.job_id for undo in (row.repair or Repair()).call_undos}
        if caller is not None:
            others.update(caller.calls)
        found += sorted(others - seen)
        seen |= others
    return found


def function_checksum(state: State, job_id: int) -> str:
    """Logs contain this checksum, so a released level must keep the facts that it covers."""
    tables = state.tables
    facts: list[object] = []
    for each in related_jobs(state, job_id):
        facts.append((each, each in tables.dead, each in tables.jobs))
        if each == job_id or each in tables.dead:
            facts.append(_journal_facts(state, tables.functions.find(each)))
    return _checksum(facts)


def restoration_checksum(state: State, row: Function) -> str:
    """Like `function_checksum`, for a cancelled function whose journal is in the undo log."""
    tables = state.tables
    others = [undo.job_id for undo in (row.repair or Repair()).call_undos]
    if (caller := tables.callers.find(row.job_id)) is not None:
        others += sorted(caller.calls)
    places = [(each, each in tables.dead, each in tables.jobs) for each in others]
    return _checksum([places, _journal_facts(state, row)])


def _journal_facts(state: State, row: Function | None) -> list[object]:
    if row is None:
        return []
    job_id = row.job_id
    repair = row.repair or Repair()
    facts: list[object] = [
        (row.restarts, row.attempt, row.move_number, repair.is_accepted, repair.stopped_attempt),
        [(each.kind, each.event_number, each.at_ms) for each in row.records],
        [each.wait.awaited_job for each in repair.half_done],
        sorted(row.call_seeds or ()),
    ]
    if (declaration := state.tables.functions.declarations.by_job.get(job_id)) is not None:
        facts.append(declaration.release)
    if (caller := state.tables.callers.find(job_id)) is not None:
        for called_id, called in sorted(caller.calls.items()):
            facts.append((called_id, called.has_failed, called.is_abandoned, bool(called.outcome)))
    return facts


def workflow_checksum(state: State, flow: Workflow) -> str:
    """Logs contain this checksum too."""
    facts: list[object] = [flow.state, flow.undoes, flow.replaced_graphs]
    for step in flow.steps:
        dead = sum(job_id in state.tables.dead for job_id in (step.job_id, *step.bad))
        facts.append((step.state, step.job_id, step.ended_ms, step.completed, step.undo, dead))
        facts.append((step.started_ms, step.marked, step.has_old_inputs))
    return _checksum(facts)


def _checksum(facts: object) -> str:
    return blake2b(msgpack.encode(facts), digest_size=8).hexdigest()


def is_current_for_function(state: State, decision: Decision, job_id: int) -> bool:
    has_journal = job_id in state.tables.functions.by_job
    return has_journal and decision.read == function_checksum(state, job_id)


def is_current_for_workflows(state: State, decision: WorkflowDecision) -> bool:
    for workflow_id, checksum in decision.read.items():
        flow = state.tables.workflows.by_id.get(workflow_id)
        if flow is None or workflow_checksum(state, flow) != checksum:
            return False
    return all(
        is_current_for_function(state, each, job_id) for job_id, each in decision.functions.items()
    )
