"""Circuit breakers, which hold jobs back instead of failing them while a dependency is down.

A breaker belongs to a task or to one value of a key. It opens after a configured number of
consecutive outage failures. While it is open, one probe job runs at a time, after a pause. A
successful probe closes it. The leader decides which failures indicate an outage. The failed tries
and completed steps of a durable function count like failed and completed jobs. A probe that has
begun a durable wait no longer holds back the next one.

An open breaker is expressed as an ordinary `Limit` (one job at a time, one start per pause), so
admission needs no special case for it.

Undos and saved values such as `ctx.now()` do not reset the count. A function that resumes for its
undos or its clean-up passes an open breaker, and is no probe. Overriding or removing a declared
breaker closes it.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.limits.commands import SetBreaker
from cluster.machine.stored.limits.rows import MS_NS, PROBE_MS, Breaker, Limit, LimitSubject
from cluster.machine.stored.limits.tables.circuit_breakers import breaker_of
from cluster.machine.stored.tenants.task_names import tenant_task_name
from cluster.machine.tables import Job, Tables

DEFER_MS = 1_000  # added to the pause, so that a different job is the next probe


def _breakers_of(tables: Tables, job: Job) -> Iterator[tuple[LimitSubject, Limit | None]]:
    """Yield the breakers that this job may open or close, each with the limit that configures
    it."""
    name, limits = job.spec_row.spec.name, tables.limits
    names = [name]
    if limits.knows_tenants and (tenant_task := tenant_task_name(job.spec_row.lane)):
        names.append(tenant_task)
    in_code = tables.declared_limits.of_lane(job.spec_row.lane).task if limits.in_code else None
    for subject, limit in (
        *((LimitSubject("task", each), limits.tasks.get(each)) for each in names),
        *([] if in_code is None else [(in_code, limits.of_scoped(in_code))]),
        *((each, limits.of_key(each)) for each, _ in tables.declared_limits.asks_of(job)),
    ):
        rule = limit if limit is not None and limit.breaker else None
        if rule is not None or tables.breakers.find(breaker_of(subject)) is not None:
            yield breaker_of(subject), rule


def has_breaker(tables: Tables, job: Job) -> bool:
    return any(_breakers_of(tables, job))


def has_open_breaker(tables: Tables, job: Job) -> bool:
    return any(subject in tables.breakers.open for subject, _ in _breakers_of(tables, job))


def passes_breakers(state: State, job_id: int) -> bool:
    """Return whether the job has a breaker that must not hold it back, because its function only
    runs undos or clean-up. Such a job is no probe."""
    tables = state.tables
    has_breakers = tables.limits.breakers or tables.limits.has_breakers_in_code
    if not (has_breakers or tables.breakers.open) or state.level < LEVEL_18:
        return False
    function = tables.functions.find(job_id)
    job = None if function is None else tables.jobs.row(job_id)
    if function is None or job is None:
        return False
    return has_breaker(tables, job) and function.only_cleans_up()


def waits_to_probe(state: State, job_id: int) -> bool:
    """Return whether an open breaker lets the job start only as a probe."""
    tables = state.tables
    job = tables.jobs.row(job_id) if tables.breakers.open else None
    return job is not None and has_open_breaker(tables, job) and not passes_breakers(state, job_id)


def fail_by_outage(state: State, job: Job) -> bool:
    """Count an outage failure against a running job's breakers. Returns whether one of them is
    open, in which case the job is held back."""
    table, now_ns, is_open = state.tables.breakers, state.now_ms * MS_NS, False
    for subject, rule in [*_breakers_of(state.tables, job)]:
        row = table.find(subject)
        if row is None:
            if not table.make_room(state, subject):
                continue
            row = Breaker(subject.name, subject.value)
        row = replace(row, in_a_row=row.in_a_row + 1)
        if row.opened_ms:
            if row.probe_id == job.id:
                row = replace(row, probe_id=0)
                _delay_next_probe(state, row, now_ns)
        elif rule is not None and row.in_a_row >= rule.breaker:
            row = replace(row, opened_ms=state.now_ms, probe_ms=rule.probe_ms or PROBE_MS)
            _delay_next_probe(state, row, now_ns)
        table.put(row)
        is_open = is_open or row.opened_ms > 0
    return is_open


def _delay_next_probe(state: State, row: Breaker, now_ns: int) -> None:
    """Make the next probe wait for a full pause."""
    state.tables.starts.forget(row.subject)
    state.tables.starts.record(row.subject, row.limit.rate, 1, now_ns)
    state.tables.job_keys.freed.append(row.subject)


def deferred_until_ms(state: State, job: Job) -> int:
    """Return the time at which a job that an open breaker held back is due again."""
    opened = [state.tables.breakers.open.get(each) for each, _ in _breakers_of(state.tables, job)]
    pauses = [row.probe_ms for row in opened if row is not None]
    return state.now_ms + max(pauses, default=0) + DEFER_MS


def record_success(state: State, job: Job) -> None:
    """Reset the breakers of a job that has completed, or has completed a step with an effect. Only
    a probe closes an open breaker."""
    table = state.tables.breakers
    for subject, _ in [*_breakers_of(state.tables, job)]:
        row = table.find(subject)
        if row is not None and (not row.opened_ms or _has_probed(state, row, job)):
            _close(state, row)


def _has_probed(state: State, row: Breaker, job: Job) -> bool:
    """Return whether the open breaker has admitted the job's attempt. Another probe may have
    started since, while this one waited."""
    if row.probe_id == job.id:
        return True
    if state.level < LEVEL_18 or job.started_ms <= row.opened_ms:
        return False
    return not passes_breakers(state, job.id)


def note_wait(state: State, job_id: int) -> None:
    """If the job is a probe, let the next one start when the pause is over. A function may wait
    for days without being suspended."""
    table = state.tables.breakers
    if state.level < LEVEL_18:
        return
    for subject in [*table.probes.get(job_id, ())]:
        table.put(replace(table.open[subject], probe_waits=True))
        state.tables.job_keys.freed.append(subject)


def _close(state: State, row: Breaker) -> None:
    state.tables.breakers.drop(row.subject)
    state.tables.starts.forget(row.subject)
    state.tables.job_keys.freed.append(row.subject)


def end_probe(state: State, job_id: int) -> None:
    """Let another probe start at once, because this one ended without a verdict on the outage."""
    table = state.tables.breakers
    for subject in [*table.probes.get(job_id, ())]:
        row = table.find(subject)
        assert row is not None
        table.put(replace(row, probe_id=0))
        state.tables.starts.forget(subject)
        state.tables.job_keys.freed.append(subject)


@reduces(SetBreaker)
def set_breaker(state: State, command: SetBreaker, effects: Effects) -> Result:
    """Open or close a breaker manually. Opening an open breaker changes nothing. A manually opened
    breaker also closes when a probe succeeds."""
    table, limits = state.tables.breakers, state.tables.limits
    limit_subject = LimitSubject(command.kind, command.name, command.value)
    subject = breaker_of(limit_subject)
    row = table.find(subject) or Breaker(subject.name, subject.value)
    if not command.is_open:
        if row.in_a_row or row.opened_ms:
            _close(state, row)
        for scoped in limits.scoped_subjects(limit_subject):
            if (declared := table.find(breaker_of(scoped))) is not None:
                _close(state, declared)
    elif not row.opened_ms:
        if table.find(subject) is None and not table.make_room(state, subject):
            return Rejected.FULL
        rule = (
            limits.find(limit_subject) if command.kind == "task" else limits.of_key(limit_subject)
        )
        pause_ms = (rule.probe_ms if rule is not None else 0) or PROBE_MS
        row = replace(row, opened_ms=state.now_ms, probe_ms=pause_ms, note=command.note)
        table.put(row)
        _delay_next_probe(state, row, state.now_ms * MS_NS)
    effects.limits_changed.append(limits.find(limit_subject))
    return DONE
