"""Takes the before-image of jobs from the tables."""

from collections.abc import Sequence

import msgspec

from cluster.machine.base.feature_levels import LEVEL_11, LEVEL_15
from cluster.machine.reducers.journals.steps_kept_on_retry import has_begun, is_keyless
from cluster.machine.reducers.side_tables import has_any, have_side_data
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import Caller, CallSeed, Function
from cluster.machine.stored.durable.tables.child_calls import CALLS
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob, encode_dead_letters
from cluster.machine.stored.jobs.rows import Needs
from cluster.machine.stored.jobs.tables.links import CALLBACKS, Callbacks, Dependents
from cluster.machine.stored.undo.before_image import BeforeImage
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS


def before_image_of(
    state: State, letters: Sequence[DeadJob], waits: Sequence[Dependents] = ()
) -> BeforeImage:
    """Take the before-image of these jobs. `waits` supplies dependency rows that have already left
    the state."""
    tables = state.tables
    image = BeforeImage(
        letters=encode_dead_letters(letters),
        needs={},
        waits=[*waits],
        callbacks=[],
        steps={},
        checkpoints=[],
        functions=[],
        callers=[],
        marks={},
    )
    job_ids = {letter.job.id for letter in letters}
    if have_side_data(tables, job_ids):
        _add_needs(state, letters, image)
    if state.level >= LEVEL_11 and has_any(tables.spending, job_ids):
        # A cancelled job's spending moves to the history, and would count twice if restored.
        ids_with_spending = [job_id for job_id in sorted(job_ids) if job_id in tables.spending]
        image.spent = {
            job_id: tables.spending[job_id] for job_id in ids_with_spending if job_id in tables.dead
        }
    has_progress = has_any(tables.checkpoints.states, job_ids) or has_any(
        tables.functions.by_job, job_ids
    )
    for letter in letters if has_progress else ():
        job_id = letter.job.id
        if job_id in tables.checkpoints.states:
            image.checkpoints.append(tables.checkpoints.row_of(job_id))
        if (function := tables.functions.find(job_id)) is not None:
            seeds = _seeds_after_restore(state, function) if state.level >= LEVEL_15 else None
            image.functions.append(msgspec.structs.replace(function, call_seeds=seeds))
        declaration = tables.functions.declarations.by_job.get(job_id)
        if declaration is not None and state.level >= LEVEL_15:
            image.declarations.append(msgspec.structs.replace(declaration, has_diverged=False))
    image.checkpoints += [letter.checkpoint for letter in letters if letter.checkpoint]
    if tables.watched or tables.dependents:
        _add_links(state, letters, image)
    return image


def _seeds_after_restore(state: State, row: Function) -> dict[bytes, CallSeed] | None:
    """Return the `call_seeds` for a function that is cancelled now and restored later. Its
    interrupted tasks keep their public ids, unless they still complete and are undone."""
    seeds = dict(row.call_seeds or {})
    callers = state.tables.callers
    for job_id in callers.open_calls(row.job_id):
        called = callers.get(row.job_id).calls[job_id]
        job = state.tables.jobs.get(job_id)
        if job is None or not (job.attempt and called.is_own) or has_begun(state, job_id):
            continue
        known = seeds.get(called.wait.stable_name) or CallSeed(called.wait.name)
        may_be_undone = called.undo is not None and job.state == lifecycle.RUNNING
        seeds[called.wait.stable_name] = msgspec.structs.replace(
            known,
            public_job=called.public_job or job_id,
            undoable_job=job_id if may_be_undone else 0,
        )
    return seeds or None


def _add_needs(state: State, letters: Sequence[DeadJob], image: BeforeImage) -> None:
    tables = state.tables
    for letter in letters:
        job_id = letter.job.id
        lock_request, key_row = tables.lock_queues.get(job_id), tables.job_keys.jobs.get(job_id)
        notes = tables.job_notes.of(job_id)
        if lock_request is not None or key_row is not None or notes:
            locks = lock_request.locks if lock_request is not None else ()
            image.needs[job_id] = Needs(locks, key_row.keys if key_row is not None else None, notes)


def _add_links(state: State, letters: Sequence[DeadJob], image: BeforeImage) -> None:
    tables = state.tables
    waits = {row.first: row for row in image.waits}
    callbacks: dict[int, Callbacks] = {}
    for letter in letters:
        job_id = letter.job.id
        if (row := tables.dependents.of(job_id)) is not None:
            waits.setdefault(row.first, row)
        for watcher in tables.watched.of(job_id):
            if watcher.kind == CALLBACKS:
                callbacks[watcher.id] = tables.callbacks.get(watcher.id)
            elif watcher.kind == WORKFLOWS:
                image.steps[job_id] = watcher.id, watcher.place
            elif watcher.kind == CALLS and state.level >= LEVEL_11:
                is_own = tables.callers.get(watcher.id).calls[job_id].is_own
                image.called += [job_id] if is_own and job_id in tables.jobs else []
        if state.level >= LEVEL_15 and job_id in tables.dead:
            image.failed_calls += _failed_calls(state, job_id)
        caller = tables.callers.find(job_id)
        ended_calls = (
            {i: called for i, called in caller.calls.items() if called.outcome} if caller else {}
        )
        if (
            ended_calls
            or _awaits_finishing_call(state, job_id)
            or _awaits_keyed_work(state, job_id)
        ):
            image.callers.append(Caller(job_id, ended_calls))
    image.waits, image.callbacks = [*waits.values()], [*callbacks.values()]


def _awaits_finishing_call(state: State, job_id: int) -> bool:
    """Return whether cancelling this function leaves a call that finishes and is then undone."""
    caller = state.tables.callers.find(job_id)
    if caller is None or job_id not in state.tables.jobs:
        return False
    children = (state.tables.jobs.get(i) for i, each in caller.calls.items() if each.must_finish)
    return any(child is not None and child.attempt for child in children)


def _awaits_keyed_work(state: State, job_id: int) -> bool:
    """Return whether cancelling this function loses keys that its calls have used, at any depth."""
    callers = state.tables.callers
    job_ids = [job_id] if state.level >= LEVEL_15 and job_id in state.tables.jobs else []
    for caller in job_ids:
        own = (i for i in callers.open_calls(caller) if callers.get(caller).calls[i].is_own)
        job_ids.extend([i for i in own if i != job_id])
    rows = map(state.tables.functions.find, job_ids[1:])
    return any(row is not None and not is_keyless(row) for row in rows)


def _failed_calls(state: State, job_id: int) -> list[Caller]:
    """Return the failed calls that this dead letter has made, and those that wait for its retry."""
    callers = state.tables.callers
    own = callers.find(job_id)
    pairs = [(own, each) for each in own.calls] if own is not None else []
    pairs += [(row, job_id) for row in callers.callers_of(job_id)]
    return [
        Caller(row.job_id, {child: row.calls[child]})
        for row, child in pairs
        if row.calls[child].is_resumable and child in state.tables.dead
    ]


def restored_due_ms(state: State, old_due_ms: int) -> int:
    """Return a restored job's due time. From level 11 on it keeps its place in the queue."""
    return old_due_ms if state.level >= LEVEL_11 else max(old_due_ms, state.now_ms)
