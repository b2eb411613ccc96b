"""Explains why a job has not started, or why it ran when it did.

It checks the same gates as the dispatcher, and reports what would open each closed gate.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Literal

from cluster.actors.dispatch.queues.claims import Need
from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.reducers.durable.step_tokens import step_rates
from cluster.machine.reducers.gates import wait_reasons
from cluster.machine.reducers.journals.calls_before_clean_up import calls_before_clean_up
from cluster.machine.reducers.limits.assignment_checks import LimitCheck
from cluster.machine.reducers.limits.budgets import BudgetCheck, holding_budgets
from cluster.machine.reducers.locks.lingering import Activity, activity_of
from cluster.machine.reducers.workers import views as workers_views
from cluster.machine.reducers.workers.requirement_checker import NO_RELEASE, amount_text
from cluster.machine.reducers.workers.views import WorkerView
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants, release_of
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.limits.tables.circuit_breakers import breaker_of
from cluster.machine.stored.limits.tables.limits import is_scoped, rate_text
from cluster.machine.stored.locks.rows import Lock
from cluster.machine.stored.queues.rows import ALL_QUEUES
from cluster.machine.stored.tenants.task_names import tenant_task_name
from cluster.machine.stored.workers.rows import WorkerRow
from cluster.machine.views import JobView
from cluster.policy.dispatch import blocking_gates
from cluster.policy.load_shedding import HELD_PRIORITY_MIN
from cluster.policy.queue_windows import closed_until_ms
from cluster.projections.gate_facts_from_job_view import gate_inputs_of
from cluster.services.access.decryption import decrypted_text
from cluster.services.access.payload_redaction import visible_error
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import task_name_for_caller, without_tenant
from cluster.services.base.times import time_field, time_text
from cluster.services.durable.step_tokens import needs_tokens
from cluster.services.jobs.lookup_and_listing import find_job
from cluster.services.jobs.rendering import format_worker_id
from cluster.services.jobs.step_journal_queries import (
    NO_ROOM_MESSAGE,
    describe_cancellation,
    describe_waits,
    is_suspended_for_capacity,
)
from cluster.services.jobs.stopped_jobs import other_remedies, stop_obstacle, stop_of_call
from cluster.services.jobs.submission_warnings import closest_name
from cluster.services.limits.budgets import resets_ms
from cluster.services.limits.declared_limits import application_of, binding_release
from cluster.services.manifests.job_versions import version_of_attempt, why_no_version
from cluster.services.why.concurrency_limit_text import concurrency_text
from cluster.services.why.pending_undos import with_pending_undos
from cluster.services.why.why_run_waits import explain_run, visible_run
from cluster.services.why.withheld_workers import (
    avoidance_obstacles,
    avoided_by,
    job_label,
    reservation_obstacles,
    rest_obstacles,
)
from quorate.wire.jobs import Obstacle, StartEstimate, Why
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.parsing.size_limits import ATTEMPTS_SKIPPED_MIN
lazy from cluster.policy.timing import format_zoned_time

LATE_START_S = 1
UNPREDICTABLE_GATES = (
    "breaker_open",
    "budget_spent",
    "memory_full",
    "outside_window",
    "overload",
)  # The end of these obstacles cannot be predicted.
WORKERS_SCANNED_MAX = 2_000
FLAG_HINTS = {  # built-in tasks that a worker runs only when started with a flag
    name: f", which needs a worker started with --{flag}"
    for name, flag in (
        ("command", "command"),
        ("http", "http"),
        ("container", "containers"),
        ("kubernetes", "kubernetes"),
        ("ray", "ray"),
        ("dask", "dask"),
    )
}
# The state machine stores these error texts, so they cannot be reworded without a feature level.
# `why` adds the explanation to a message that contains one of them.
STORED_ERRORS = {
    "nobody started it before expires_at": "no worker started the job before its start deadline",
    "no step needs it any more": "its workflow no longer needs this step's result",
    "what it followed was undone": "`quorate undo` reverted the outcome that started this job",
    "began again without it": "that durable function restarted with BeginAgain",
    "needs it no more": "that durable function stopped waiting for this job",
    "has got another payload": "that durable function's payload was changed, so it starts over",
    "its step runs again": "a rerun of its workflow replaced this job with a new one",
    "its step was marked": "a user marked its workflow step as completed or skipped",
    "total_timeout_seconds passed": "the time limit of the whole job includes its waiting time",
}


async def why_job(node: NodeParts, job_id: int) -> Why:
    explain_job = partial(_explain_job, node)
    if flow := visible_run(node, job_id):
        why = await explain_run(node, flow, explain_job)
    else:
        why = explain_job(await find_job(node, job_id))
    return with_pending_undos(node, why, explain_job)


def _explain_job(node: NodeParts, view: JobView) -> Why:
    status = lifecycle.STATUS[view.state]
    if status != "pending":
        return Why(
            job_id=str(view.id),
            status=status,
            explanation=_explain_start(node, view),
            obstacles=[],
            position=None,
            estimated_start=None,
        )
    obstacles = [*_not_due_obstacles(node, view), *_closed_gates(node, view)]
    if view.state == lifecycle.RETRYING:  # A job waits in this state between two of its probes.
        for check in wait_reasons.limits_of(node.raft.state, view):
            if check.subject.kind == "breaker":
                obstacles.append(_open_breaker(node, check))
    if cancellation := describe_cancellation(node, view):
        obstacles.insert(0, Obstacle("waiting", cancellation, "passes"))
    position, estimate = None, None
    row = wait_reasons.live_row(node.raft.state, view.id)
    is_queued = view.state == lifecycle.READY and not view.is_stopped
    if node.raft.is_leader and is_queued and row is not None:
        position = node.ready.jobs_ahead(row)
        obstacles += _queueing_obstacles(node, view, position)
        now_ms = node.clock.now_ms()
        turn_ms = node.ready.estimate_wait_ms(row, position, now_ms)
        all_temporary = all(
            each.kind == "passes" and each.gate not in UNPREDICTABLE_GATES for each in obstacles
        )
        if turn_ms is not None and all_temporary:
            soonest_ms = wait_reasons.earliest_start_ms(node.raft.state, view, position)
            start_times = [max(now_ms + each, soonest_ms) for each in turn_ms]
            estimate = StartEstimate(*map(time_field, start_times))
    text = (
        "; ".join(each.detail for each in obstacles)
        or "nothing blocks the job: it is about to start"
    )
    if view.is_stopped:
        text += f". {other_remedies(node, view)}"
    return Why(
        job_id=str(view.id),
        status=status,
        explanation=text,
        obstacles=obstacles,
        position=position,
        estimated_start=estimate,
    )


# -- what holds it -------------------------------------------------------------------------------


def _not_due_obstacles(node: NodeParts, view: JobView) -> Iterator[Obstacle]:
    until = time_text(view.run_at_ms)
    if view.needs_lock:
        yield _held_locks(node, view)
    elif view.run_at_ms == lifecycle.BLOCKED_DUE_MS:
        ids = wait_reasons.blocking_job_ids(node.raft.state, view.id)
        ids_text = ", ".join(map(str, ids[:10])) + (" ..." if len(ids) > 10 else "")
        if wait_reasons.is_behind_dead_letter(node.raft.state, view.id):
            text = f"it waits until job {ids_text}, a dead letter, is retried or purged"
            yield Obstacle("dependencies", text, "yours")
            return
        yield Obstacle(
            "dependencies", f"it waits for the end of jobs {ids_text}".rstrip(), "passes"
        )
    elif view.state == lifecycle.SCHEDULED and not view.is_stopped:
        yield Obstacle("scheduled", f"it is due at {until}", "passes", time_field(view.run_at_ms))
    elif view.is_away:
        if stop := stop_of_call(node, view):
            yield stop
        waits = [
            Obstacle("waiting", text, "passes", time_field(due_ms))
            for text, due_ms in describe_waits(node, view)
        ]
        waits += _token_waits(node, view)
        if not waits and needs_tokens(node, view.id):  # Only the leader knows the line.
            text = f"a step waits for a token of a rate limit, and asks again at {until}"
            waits.append(Obstacle("waiting", text, "passes", time_field(view.run_at_ms)))
        if not waits and (calls := calls_before_clean_up(node.raft.state.tables, view.id)):
            text = f"it waits for the end of job {calls[0]}, which it no longer needs"
            waits.append(Obstacle("waiting", text, "passes"))
        if not waits:  # The journal keeps only the first tries that a breaker has excused.
            text = f"it is suspended, and resumes at {until}"
            waits.append(Obstacle("waiting", text, "passes", time_field(view.run_at_ms)))
        yield from waits
    elif view.is_stopped:
        yield stop_obstacle(node, view)
    elif is_suspended_for_capacity(view):
        text = f"its first step has not started: {NO_ROOM_MESSAGE}. It asks again at {until}"
        yield Obstacle("waiting", text, "passes", time_field(view.run_at_ms))
    elif view.state == lifecycle.RETRYING:
        message = visible_error(decrypted_text(node, view.error_message))
        error_text = ": ".join(part for part in (view.error_type, message) if part)[:200]
        text = f"attempt {view.attempt} failed ({error_text}); the next one is due at {until}"
        yield Obstacle("retrying", text, "passes", time_field(view.run_at_ms))


def _token_waits(node: NodeParts, view: JobView) -> Iterator[Obstacle]:
    """Yields an obstacle for each rate limit that a step of the function waits for."""
    state = node.raft.state
    job = wait_reasons.live_row(state, view.id)
    turns = node.ready.token_waits.turns_of(view.id, node.raft.now_ms)
    if not turns or job is None:
        return
    for limit, subject, _, _ in step_rates(state, job):
        if turn_ms := turns.get(subject):
            label = _subject_label(subject, binding_release(state, subject, "rate"))
            text = (
                f"a step waits for a token, because {label} has a rate limit of "
                f"{rate_text(limit.rate)}: its turn is at {time_text(turn_ms)}"
            )
            yield Obstacle(f"{subject.kind}_limit", text, "passes", time_field(turn_ms))


def _held_locks(node: NodeParts, view: JobView) -> Obstacle:
    locks = _locks(node, view)
    text = ", ".join(
        f"lock {each.name} is held by {', '.join(holder.owner for holder in each.holders[:5])}"
        for each in locks
    )
    for lock in locks:
        stalls = [_stall_text(node, view, holder.job_id) for holder in lock.holders]
        if stalls and all(stalls):
            return Obstacle("locks", f"{text}; {stalls[0]}", "operator")
    for lock in locks:
        if work := _work_under_lock(node, lock.name):
            return Obstacle("locks", f"{text}; {work}", "passes")
        if lock.size == 1 and (wait := _wait_of_holder(node, lock.holders[0].job_id)):
            return Obstacle("locks", f"{text}; {wait}", "passes")
    return Obstacle("locks", text or "other jobs are ahead of it in line for its locks", "passes")


def _work_under_lock(node: NodeParts, name: str) -> str:
    """Names a call or an undo that keeps a lock after its holder's end, or returns ""."""
    state = node.raft.state
    if (row := state.tables.shared_locks.lingering(name)) is None:
        return ""
    active = (i for i in row.jobs if activity_of(state, row, i) is not Activity.WAITING)
    job = views.job(state, next(active, 0))
    if job is None or not PRINCIPAL.get().sees(job.spec.queue):
        return ""
    return f"job {job.id} ({job.spec.name}) is {lifecycle.STATUS[job.state]} under that lock"


def _wait_of_holder(node: NodeParts, holder_id: int) -> str:
    """Says what a suspended function waits for while it retains a lock, or returns ""."""
    holder = views.job(node.raft.state, holder_id)
    if holder is None or not holder.is_away or not PRINCIPAL.get().sees(holder.spec.queue):
        return ""
    wait, _ = next(describe_waits(node, holder), ("", 0))
    return wait and f"job {holder_id} keeps it between its steps: {wait}"


def _stall_text(node: NodeParts, view: JobView, holder_id: int) -> str:
    """Says what an operator must do about a function that retains what the job `view` needs.
    Returns "" if the holder continues by itself."""
    state = node.raft.state
    holder = views.job(state, holder_id)
    if holder is None or holder.state == lifecycle.RUNNING:
        return ""
    lane = holder.spec.queue, holder.spec.name
    has_paused_key = any(each.limit.paused_ms for each in wait_reasons.limits_of(state, holder))
    if holder.is_stopped:
        advice = "has stopped, so an operator must deploy a fix"
    elif has_paused_key or any(state.tables.controls.pauses(*lane)):
        advice = "is paused, so an operator must end that pause"
    else:
        return ""
    label = job_label(view, holder.spec.queue, holder_id)
    return f"{label} {advice}, or cancel that job with `--no-clean-up`, which skips its undos"


def _locks(node: NodeParts, view: JobView) -> list[Lock]:
    return wait_reasons.blocking_locks(node.raft.state, view.id)[:10]


def _closed_gates(node: NodeParts, view: JobView) -> Iterator[Obstacle]:
    """Yields an obstacle for each closed gate. A gate with several limits yields one for each."""
    state, now_ms = node.raft.state, node.clock.now_ms()
    if view.state != lifecycle.READY:  # The view of a ready job already has these facts.
        views.add_gate_facts(state, [view], also_waiting=True)
    blocking_limits = (
        wait_reasons.blocking_limits(state, view, now_ms) if view.state == lifecycle.READY else []
    )
    is_held = _is_held_for_memory(node, view)
    start_ms = _earliest_ms(node, view)
    for gate in blocking_gates(gate_inputs_of(view, is_held_for_memory=is_held, now_ms=start_ms)):
        if gate == "no_worker" and view.is_stopped and view.unmet:
            continue  # The job only avoids the versions on which it has stopped.
        if gate in _OBSTACLE_OF_GATE:
            yield _OBSTACLE_OF_GATE[gate](node, view)
        if gate == "budget_spent":
            for check in holding_budgets(state, (view.spec.queue, view.spec.name), view.id):
                yield _budget(node, check)
        for demand in blocking_limits:
            if gate == f"{demand.subject.kind}_limit":
                yield _limit(node, gate, demand)
            elif gate == f"{demand.limit.kind}_limit" and demand.subject.kind == "retained":
                yield _retained_place(node, view, gate, demand)
            elif gate == "breaker_open" and demand.subject.kind == "breaker":
                yield _open_breaker(node, demand)


def _earliest_ms(node: NodeParts, view: JobView) -> int:
    """Returns the job's due time if that is known and ahead, and otherwise the current time."""
    now_ms = node.clock.now_ms()
    return view.run_at_ms if now_ms < view.run_at_ms < lifecycle.BLOCKED_DUE_MS else now_ms


def _outside_window(node: NodeParts, view: JobView) -> Obstacle:
    assert view.windows is not None
    opens_ms = closed_until_ms(view.windows, _earliest_ms(node, view)) or node.clock.now_ms()
    text = (
        f"queue {without_tenant(view.spec.queue)} starts new jobs only within its time windows, "
        f"and the next one opens at {format_zoned_time(opens_ms, view.windows.timezone)}"
    )
    return Obstacle("outside_window", text, "passes", time_field(opens_ms))


def _is_held_for_memory(node: NodeParts, view: JobView) -> bool:
    if view.state != lifecycle.READY:
        return False
    row = wait_reasons.live_row(node.raft.state, view.id)
    return row is not None and node.ready.is_held(row)


def _memory_full(node: NodeParts, view: JobView) -> Obstacle:
    text = "the leader is short of memory, so retries start first, and this job has never started"
    if node.ready.is_stopped(view.spec.queue):
        text = (
            f"the leader's memory is full, so queue {without_tenant(view.spec.queue)} starts "
            "almost no new jobs until fewer of its jobs wait for a retry; fix what makes those "
            "jobs fail, cancel them, or add memory"
        )
    return Obstacle("memory_full", text, "passes")


def _paused(node: NodeParts, kind: Literal["queue", "task"], queue: str, name: str) -> Obstacle:
    setting = views.control(node.raft.state, kind, name)
    if not setting.paused_ms and kind == "task":
        setting = views.control(node.raft.state, kind, tenant_task_name((queue, name)))
    if not setting.paused_ms:
        setting = views.control(node.raft.state, kind, ALL_QUEUES)
        note = f": {setting.note}" if setting.note else ""
        text = f"everything is paused since {time_text(setting.paused_ms)}{note}"
        return Obstacle(f"{kind}_paused", text, "operator")
    note = f": {setting.note}" if setting.note else ""
    text = (
        f"{kind} {task_name_for_caller(setting.name)} is paused since "
        f"{time_text(setting.paused_ms)}{note}"
    )
    return Obstacle(f"{kind}_paused", text, "operator")


def _limit(node: NodeParts, gate: str, demand: LimitCheck) -> Obstacle:
    limit, subject, running, cost = demand
    if limit.paused_ms:
        note = f": {limit.note}" if limit.note else ""
        text = f"{_subject_label(subject)} is paused since {time_text(limit.paused_ms)}{note}"
        return Obstacle(gate, text, "operator")
    opens_ms = wait_reasons.next_start_ms(node.raft.state, demand)
    release = binding_release(node.raft.state, subject, "rate" if opens_ms else "concurrency")
    subject_label = _subject_label(subject, release)
    if not opens_ms:
        text = (
            f"{subject_label} has {concurrency_text(node.raft.state, demand)}, and is running "
            f"{running} job{'s' * (running != 1)}"
        )
        return Obstacle(gate, text, "passes")
    costs = f", and this job counts as {cost}" if cost != 1 else ""
    text = (
        f"{subject_label} has a rate limit of {rate_text(limit.rate)}{costs}: the next start is at "
        f"{time_text(opens_ms)}"
    )
    return Obstacle(gate, text, "passes", time_field(opens_ms))


def _retained_place(node: NodeParts, view: JobView, gate: str, demand: LimitCheck) -> Obstacle:
    state = node.raft.state
    holder_id = wait_reasons.retaining_jobs(state, demand)[0]
    holder = wait_reasons.live_row(state, holder_id)
    assert holder is not None
    text = (
        f"{_subject_label(demand.limit.subject)} has a concurrency limit of 1, and "
        f"{job_label(view, holder.spec_row.spec.queue, holder_id)} keeps the place between two of "
        "its steps"
    )
    if stall := _stall_text(node, view, holder_id):
        return Obstacle(gate, f"{text}; {stall}", "operator")
    return Obstacle(gate, text, "passes")


def _budget(node: NodeParts, check: BudgetCheck) -> Obstacle:
    subject = f"{_subject_label(check.subject)} has a budget of {check.budget.text}"
    until_ms = resets_ms(node, check)
    if not check.resets_ms:
        return Obstacle("budget_spent", f"{subject}, whose next period is about to begin")
    reason = f"and has spent {check.spent}"
    if check.left:
        reason = "but the cluster counts as many budgets as it can"
    text = f"{subject}, {reason}: the next period begins at {time_text(until_ms)}"
    return Obstacle("budget_spent", text, "passes", time_field(until_ms))


def _open_breaker(node: NodeParts, demand: LimitCheck) -> Obstacle:
    """Describes an open circuit breaker, with its running probe job or the time of the next."""
    breaker = views.breaker(node.raft.state, demand.subject)
    assert breaker is not None
    subject_label = " ".join(filter(None, (task_name_for_caller(breaker.name), breaker.value)))
    guarded = LimitSubject("key" if breaker.value else "task", breaker.name, breaker.value)
    if release := binding_release(node.raft.state, guarded, "breaker"):
        subject_label += f" (in the code of release {release})"
    note = f" ({breaker.note})" if breaker.note else ""
    text = (
        f"the circuit breaker of {subject_label} has been open since "
        f"{time_text(breaker.opened_ms)}{note}; "
    )
    if breaker.is_probed:
        return Obstacle(
            "breaker_open", f"{text}job {breaker.probe_id} is running as a probe", "passes"
        )
    opens_ms = wait_reasons.next_start_ms(node.raft.state, demand)
    text += f"the next probe job starts at {time_text(opens_ms)}"
    return Obstacle("breaker_open", text, "passes", time_field(opens_ms))


def _no_worker(node: NodeParts, view: JobView) -> Obstacle:
    """Explains that no worker can take the job, and names the worker that comes closest."""
    if (unmet := _requirement_obstacle(node, view)) is not None:
        return unmet
    queue, name, principal = view.spec.queue, view.spec.name, PRINCIPAL.get()
    draining = worker_with_task = worker_with_queue = None
    names = set[str]()
    for worker in workers_views.first_workers(node.raft.state, WORKERS_SCANNED_MAX):
        spec = worker.spec
        if principal.queues and not all(map(principal.sees, spec.queues)):
            continue  # The caller may not see this worker.
        takes_queue = queue in spec.queues or "*" in spec.queues
        names.update(spec.tasks)
        if takes_queue and name in spec.tasks:
            draining = worker
        elif name in spec.tasks:
            worker_with_task = worker
        elif takes_queue:
            worker_with_queue = worker
    text = (
        f"no worker serves queue {without_tenant(queue)} and runs {name}{FLAG_HINTS.get(name, '')}"
    )
    if draining is not None:
        text += f"; {_worker_label(draining)} could run it, but is draining"
    elif worker_with_task is not None:
        served = ", ".join(map(without_tenant, worker_with_task.spec.queues[:5]))
        text += f"; {_worker_label(worker_with_task)} runs {name}, but serves only {served}"
    else:
        is_newer = (
            worker_with_queue is not None and view.created_ms < worker_with_queue.registered_ms
        )
        if is_newer and name not in FLAG_HINTS:
            text += (
                f"; if its task was renamed, declare it with @app.task(name={name!r}) to run "
                "these jobs"
            )
        if closest := closest_name(name, names):
            return Obstacle("no_worker", f"{text}; did you mean {closest}?", "yours")
        if worker_with_queue is not None:
            text += (
                f"; {_worker_label(worker_with_queue)} serves queue {without_tenant(queue)}, but "
                f"has no task {name}"
            )
    return Obstacle("no_worker", text, "operator")


def _requirement_obstacle(node: NodeParts, view: JobView) -> Obstacle | None:
    """Describes the job's requirement that no worker meets. Returns None if there is none."""
    if text := why_no_version(node, view):
        return Obstacle("no_worker", text, "operator")
    release, text = release_of(view.wants), view.unmet
    if release and not text:
        workers = workers_views.first_workers(node.raft.state, WORKERS_SCANNED_MAX)
        if all(worker.spec.labels.get(RELEASE_LABEL) != release for worker in workers):
            text = f"{NO_RELEASE}{release} yet"
    if not text.startswith(NO_RELEASE):
        return Obstacle("no_worker", text, "operator") if text else None
    wait_min = node.settings.release_wait_seconds / 60
    text += (
        f": `quorate jobs change {view.id} --release any` lets other workers take the job, "
        "and after "
    )
    return Obstacle("no_worker", f"{text}{wait_min:g} min without such a worker it fails", "yours")


def _worker_label(worker: WorkerRow | WorkerView) -> str:
    return f"w{worker.id} ({worker.spec.name})"


def _resources_busy_text(view: JobView) -> str:
    assert view.wants is not None
    needs = ", ".join(f"{amount / AMOUNT_SCALE:g} {name}" for name, amount in view.wants.resources)
    return (
        f"it needs {needs}, and running jobs are using those resources on every worker that "
        "could take it"
    )


_OBSTACLE_OF_GATE: dict[str, Callable[[NodeParts, JobView], Obstacle]] = {
    "queue_paused": lambda node, view: _paused(node, "queue", "", view.spec.queue),
    "task_paused": lambda node, view: _paused(node, "task", view.spec.queue, view.spec.name),
    "outside_window": _outside_window,
    "no_worker": _no_worker,
    "memory_full": _memory_full,
    "resources": lambda node, view: Obstacle("resources", _resources_busy_text(view), "passes"),
}


def _queueing_obstacles(node: NodeParts, view: JobView, position: int) -> Iterator[Obstacle]:
    if position:
        are, have = ("are", "have") if position > 1 else ("is", "has")
        text = (
            f"{position} other job{'s' * (position > 1)} of the same queue and task {are} "
            f"more urgent or {have} been due for longer"
        )
        yield Obstacle("position", text, "passes")
    if node.proposer.overload.stage and view.spec.priority >= HELD_PRIORITY_MIN:
        text = f"the cluster is overloaded, so jobs of priority {HELD_PRIORITY_MIN} to 10 wait"
        is_forced = node.proposer.overload.forced is not None
        yield Obstacle("overload", text, "operator" if is_forced else "passes")
    if node.registry.returning.held:
        text = "many workers are reconnecting, and get new jobs when most of them are back"
        yield Obstacle("workers_returning", text, "passes")
    kept = _kept_places(node, view)
    yield from (_kept_place(view, *each) for each in kept)
    yield from reservation_obstacles(node, view)
    yield from rest_obstacles(node, view)
    avoided = avoided_by(node, view)
    yield from avoidance_obstacles(node, view, avoided)
    slot_keepers = [job_id for need, _, job_id in kept if not isinstance(need, LimitSubject)]
    worker_count, free_slots = node.registry.capacity.worker_counts(
        view.spec.queue, view.spec.name, view.wants, avoided
    )
    if worker_count and not free_slots and view.id not in slot_keepers:
        who = (
            f"the {worker_count} workers that can run it have"
            if worker_count > 1
            else "the only worker that can run it has"
        )
        other = "other " if slot_keepers else ""
        yield Obstacle("no_slot", f"{who} no {other}free slot", "passes")


def _kept_places(node: NodeParts, view: JobView) -> list[tuple[Need, str, int]]:
    """Returns the kept places that the job needs, with the queues and ids of their keepers."""
    state = node.raft.state
    pools = node.registry.capacity
    subjects = [each.subject for each in wait_reasons.limits_of(state, view)]
    serving = pools.serving((view.spec.queue, view.spec.name), view.wants)
    return [*node.ready.claims.kept_among(subjects, pools.suitable(view.wants, serving))]


def _kept_place(view: JobView, need: Need, queue: str, job_id: int) -> Obstacle:
    place = "a free slot"
    if isinstance(need, LimitSubject):
        place = f"the last free place of {_subject_label(need)}"
    keeper = job_label(view, queue, job_id)
    text = f"{place} is reserved for {keeper}, so that later jobs do not keep overtaking it"
    return Obstacle("kept_place", text, "passes")


# -- what became of it ---------------------------------------------------------------------------


def _explain_start(node: NodeParts, view: JobView) -> str:
    """Explains where and when the job started, as far as this node knows."""
    if not view.started_ms:
        error = visible_error(view.error_message)
        notes = "".join(f" ({note})" for stored, note in STORED_ERRORS.items() if stored in error)
        return f"it never started: {error or lifecycle.STATUS[view.state]}{notes}"
    worker = workers_views.worker(node.raft.state, view.worker_id)
    name = f" ({worker.spec.name})" if worker is not None else ""
    queue_name = without_tenant(view.spec.queue)
    where = f"{format_worker_id(view.worker_id)}{name}, which takes queue {queue_name}"
    if version := version_of_attempt(node, view.worker_id):
        where += f" and runs {version}"
    if view.wants is not None:
        where += _requirements_text(view.wants)
    waited_s = max(view.started_ms - view.run_at_ms, 0) / 1000
    text = f"attempt {view.attempt} started at {time_text(view.started_ms)} on {where}"
    text += f", {waited_s:g} s after it was due"
    delayed_s = (view.run_at_ms - view.created_ms) / 1000
    if waited_s >= LATE_START_S:
        text += f"; {_explain_late_start(node, view, worker)}"
    if awaited := node.live.awaited.get(view.id):
        things = [
            f"job {e}" if isinstance(e, int) else f"lock {without_tenant(e)}" for e in awaited
        ]
        text += f"; it waits for {', '.join(things[:10])}"
    if view.state == lifecycle.RUNNING:
        text += "".join(f"; {waits}" for waits, _ in describe_waits(node, view))
        text += "".join(f"; {each.detail}" for each in _token_waits(node, view))
        if stop := stop_of_call(node, view):
            text += f"; {stop.detail}"
    first = node.raft.state.first_attempt(view.id)
    if first > 1 and view.attempt >= ATTEMPTS_SKIPPED_MIN:
        text += "; the job was restored from a backup, and a restore skips attempt numbers"
    elif view.attempt > 1:
        text += f"; {view.attempt - 1} attempt{'s' * (view.attempt > 2)} came before"
    elif delayed_s >= 1:
        text += f"; it was submitted {delayed_s:g} s before it was due"
    return text


def _requirements_text(wants: Wants) -> str:
    """Describes the resources and labels that the job required of its worker."""
    needs = [f"{amount_text(amount)} {name}" for name, amount in wants.resources]
    needs += [f"{name}={value}" for name, value in wants.requires]
    return f" and has {', '.join(needs)}" if needs else ""


def _explain_late_start(node: NodeParts, view: JobView, worker: WorkerView | None) -> str:
    """Explains a late start: pauses and open breakers during the wait, latest first, or a worker
    that joined late. If there were none, the job waited behind other jobs."""
    state, queue, task = node.raft.state, view.spec.queue, view.spec.name
    keys = [
        LimitSubject("key", *each)
        for key in view.keys
        for each in ((key.name, key.value), (key.name,))
    ]
    subjects = [
        LimitSubject("queue", queue),
        LimitSubject("queue", ALL_QUEUES),
        LimitSubject("task", task),
    ]
    subjects += [LimitSubject("task", tenant_task_name((queue, task))), *keys]
    subjects += [
        each.subject for each in wait_reasons.limits_of(state, view) if is_scoped(each.subject.name)
    ]
    subjects += [breaker_of(subject) for subject in subjects[2:]]
    causes = []
    for subject, _, until_ms, note in node.pause_intervals.between(
        subjects, view.run_at_ms, view.started_ms
    ):
        what = "everything" if subject == subjects[1] else _subject_label(subject)
        blocked_how = "blocked by its circuit breaker" if subject.kind == "breaker" else "paused"
        causes.append(
            f"{what} was {blocked_how} until {time_text(until_ms)}{f': {note}' if note else ''}"
        )
    opened_ms = closed_until_ms(state.tables.controls.windows_of((queue, task)), view.run_at_ms)
    if 0 < opened_ms <= view.started_ms:
        causes.append(f"its queue's time window opened only at {time_text(opened_ms)}")
    if worker is not None and worker.registered_ms > view.run_at_ms:
        causes.append(f"{_worker_label(worker)} joined only at {time_text(worker.registered_ms)}")
    if causes:
        return ", ".join(causes)
    if view.run_at_ms < (known_from_ms := node.pause_intervals.known_from_ms):
        return (
            "the cause of the wait is unknown, because this node has no record of the pauses "
            f"before {time_text(known_from_ms)}"
        )
    limits = [*filter(None, map(_limit_text, wait_reasons.limits_of(state, view)))]
    limits_text = f", or for room under a limit: {', '.join(limits)}" if limits else ""
    what = "resources" if view.wants is not None and view.wants.resources else "a free slot"
    return f"it waited for {what} behind other jobs{limits_text}"


def _subject_label(subject: LimitSubject, release: str = "") -> str:
    kind = subject.kind if subject.kind not in ("key", "breaker") else ""
    label = " ".join(filter(None, (kind, task_name_for_caller(subject.name), subject.value)))
    if is_scoped(subject.name):
        code = application_of(subject.name) or "its application"
        return f"{label} (in the code of {code}{f', release {release}' if release else ''})"
    return label


def _limit_text(demand: LimitCheck) -> str:
    limit = demand.limit
    if demand.is_temporary:
        return ""
    setting = [f"{limit.concurrency} at a time"] if limit.concurrency else []
    setting += filter(None, [rate_text(limit.rate)])
    setting += [f"with a budget of {each.text}" for each in limit.budgets]
    return f"{_subject_label(demand.subject)} {' and '.join(setting)}" if setting else ""
