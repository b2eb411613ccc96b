"""Applies the operations (moves) that workers report for durable functions, such as saving a step,
opening a wait, suspending or restarting (continue-as-new). Also applies the commands that notify
and answer questions."""

from collections.abc import Container

from msgspec import json
from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, PerJobCodes, Rejected, Result
from cluster.machine.base.feature_levels import (
    LEVEL_12,
    LEVEL_13,
    LEVEL_14,
    LEVEL_15,
    LEVEL_18,
    LEVEL_19,
)
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.machine.effects import Effects
from cluster.machine.reducers.attempts.failed_attempts import (
    cancellation_reason,
    restart_attempt,
    suspend_attempt,
)
from cluster.machine.reducers.durable import event_retention as retention
from cluster.machine.reducers.durable.child_calls import (
    call_child,
    cancel_calls,
    close_cancelled_wait,
    submit_detached,
)
from cluster.machine.reducers.durable.cleanup_on_cancel import end_if_cancellation_ignored
from cluster.machine.reducers.durable.deadlocked_calls import break_cycles
from cluster.machine.reducers.durable.key_seeds import set_key_seeds
from cluster.machine.reducers.durable.step_tokens import take_token
from cluster.machine.reducers.durable.views import questions
from cluster.machine.reducers.durable.wakeups import (
    durable_functions,
    end_wait,
    next_event,
    restores_types,
    take_event,
)
from cluster.machine.reducers.jobs.create_cancel_expire import cancel_one, create_group
from cluster.machine.reducers.jobs.ending.cancel_while_running import record_stopped
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    is_lasting,
    is_random,
    seed_journal,
)
from cluster.machine.reducers.limits import adaptive_concurrency, circuit_breakers
from cluster.machine.reducers.locks.cycles import (
    ancestor_lock_of_call,
    awaited_calls,
    offer_locks_to_sender,
)
from cluster.machine.reducers.locks.retention import Retention, awaits_sender, retention_of
from cluster.machine.reducers.mailboxes import delivery
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.workflows.late_waits import end_wait_if_late
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import (
    AcceptChanges,
    AdvanceFunctions,
    AnswerQuestion,
    Await,
    Begin,
    Call,
    Close,
    Declare,
    GiveBack,
    JournalOperation,
    Leave,
    MailboxOperation,
    Renew,
    Save,
    TellQuestion,
)
from cluster.machine.stored.durable.rows import (
    ANSWER,
    CLEAN_UP,
    NOTE_MARKS,
    RECEIVED,
    SELF_SAVED_KINDS,
    SLEPT,
    TRIED,
    UNDO_MARKS,
    Function,
    Question,
    Record,
    Repair,
    Wait,
)
from cluster.machine.stored.durable.tables.functions import Functions
from cluster.machine.stored.durable.tables.questions import ANSWERED
from cluster.machine.stored.durable.tables.streamed_calls import StreamedCalls
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.streamed_jobs import StreamedJobs
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.machine.tables import Job
from quorate.wire.durable import (
    JOB_BYTES_MAX,
    RECORDS_MAX,
    STEPS_MAX,
    UNCLAIMED_EVENT,
    UNDOING_NAME,
)
from quorate.wire.parsing.value_types import EVENT_TYPES_PREFIX

# Prefix of a record number in `Function.event_positions`. The value is the attempt that gave the
# event back. No event name contains this character.
UNCLAIMED = "\t"

MOVES_PER_YIELD = 500


def note_unclaimed(row: Function, attempt: int, number: int) -> Rejected | int:
    """Mark the event in journal record `number` as unconsumed, because the function cancelled the
    wait that received it. A restart (continue-as-new) then carries the event over."""
    record = row.records[number - 1] if number <= len(row.records) else None
    if record is None or record.kind != RECEIVED or record.event.startswith(TOPIC_PREFIX):
        return Rejected.NOT_READY
    row.event_positions = {**(row.event_positions or {}), f"{UNCLAIMED}{number}": attempt}
    return 0


def _take_unclaimed(row: Function, attempt: int) -> tuple[Record, ...]:
    """Return the unconsumed events of this attempt as the first journal records after a restart
    (continue-as-new).

    Such an event reached only a cancelled wait, and the function's next wait for it gets it. Those
    of earlier attempts are ignored, because a replay may have taken another path.
    """
    positions = row.event_positions or {}
    attempt_by_record = {
        int(key[1:]): noting_attempt
        for key, noting_attempt in positions.items()
        if key.startswith(UNCLAIMED)
    }
    if not attempt_by_record:
        return ()
    row.event_positions = {
        key: value for key, value in positions.items() if not key.startswith(UNCLAIMED)
    }
    records = (each for n, each in enumerate(row.records, 1) if attempt_by_record.get(n) == attempt)
    return tuple(
        replace(record, name=json.encode((UNCLAIMED_EVENT, number)), began=0)
        for number, record in enumerate(records, 1)
    )


def continue_as_new(state: State, job: Job, row: Function, move: Renew, effects: Effects) -> None:
    """Restart the function with a new payload and an empty journal (continue-as-new), which bounds
    its size. Open calls are cancelled, and completed calls will never be undone, even if the
    function fails later."""
    table = durable_functions(state)
    run_to_end(cancel_calls(state, job.id, "began again without it", effects))
    state.tables.callers.forget_calls(job.id)
    table.by_job[job.id] = row
    table.close_all(job.id)
    table.put_records(row, _take_unclaimed(row, job.attempt))
    table.declarations.restart(row)
    delivery.reset_for_restart(state, job)
    row.restarts += 1
    row.away = 0
    if state.level >= LEVEL_14:
        row.repair = Repair(row.restarts)
        row.awaited = None
        row.call_seeds = None
    if state.level >= LEVEL_18:
        state.tables.job_keys.charges.begin_run(job.id, state.tables.job_keys.of(job.id))
    job.payload = move.payload
    job.failures = 0
    if state.level >= LEVEL_19 and move.payload_types != job.spec_row.spec.payload_types:
        state.tables.replace_spec(job, replace(job.spec_row.spec, payload_types=move.payload_types))
    suspend_attempt(state, job, state.now_ms, effects, retention=Retention.NOTHING)


def store_question(state: State, job: Job, wait: Wait, question: Question) -> Wait:
    """Store a new question, and return the wait with the id of that question set."""
    number = state.next_job_id  # Questions take their ids from the sequence of job ids.
    state.next_job_id += 1
    questions(state).put(
        replace(
            question,
            id=number,
            job_id=job.id,
            wait=wait.number,
            queue=job.spec_row.spec.queue,
            asked_ms=state.now_ms,
            due_ms=wait.due_ms,
            notifications=0,
            message=0,
            notify_ms=max(state.now_ms, 1) if question.to else 0,
        )
    )
    return replace(wait, question=number)


@reduces(AnswerQuestion)
def apply_answer(state: State, command: AnswerQuestion, effects: Effects) -> Result:
    table = questions(state)
    row = table.find(command.question_id)
    if row is None:
        return Rejected.UNKNOWN
    if row.end or (row.due_ms and row.due_ms <= state.now_ms):
        return Rejected.ENDED
    function = durable_functions(state).by_job[row.job_id]
    wait = durable_functions(state).wait(function, row.wait)
    assert wait is not None, "an open question has no wait"
    table.end(row.id, ANSWERED, command.by, state.now_ms)
    end_wait(state, function, wait, ANSWER, command.value, effects, command.by)
    return DONE


@reduces(TellQuestion)
def notify_question(state: State, command: TellQuestion, effects: Effects) -> Result:
    table = questions(state)
    row = table.find(command.question_id)
    if row is None or row.end or row.notifications != command.notifications:
        return Rejected.STALE_VERSION
    notified, message = row.notifications, row.message
    if command.messages is not None:
        message = create_group(state, command.messages, effects)[-1]
        notified += 1
    table.put(replace(row, notifications=notified, message=message, notify_ms=command.next_ms))
    return DONE


@reduces(AcceptChanges)
def accept_changes(state: State, command: AcceptChanges, effects: Effects) -> Result:
    table = durable_functions(state)
    if command.job_id not in table.declarations.diverged:
        return Rejected.NOT_READY
    row = table.by_job[command.job_id]
    row.note_repair(
        unchecked=(0, len(row.records)),
        is_accepted=True,
        payload_release=None,
        may_have_compensated=False,
    )
    if state.level >= LEVEL_15:
        row.note_repair(accepted_release=table.declarations.by_job[command.job_id].release)
    return DONE


@reduces(AdvanceFunctions)
def advance_functions(
    state: State, command: AdvanceFunctions, effects: Effects
) -> Yielding[Result]:
    """Apply the moves in order. After one move of a job is rejected, its later moves are rejected
    too. Otherwise a command that is repeated after a lost response could not tell which moves were
    applied."""
    codes, refused = list[int](), set[int]()
    if state.unblocked_jobs and state.level >= LEVEL_19:
        state.unblocked_jobs = []  # The assignments that follow are meant for this command's calls.
    for start in range(0, len(command.moves), MOVES_PER_YIELD):
        if start:
            yield
        for move in command.moves[start : start + MOVES_PER_YIELD]:
            if isinstance(move, Begin):
                seed_journal(state, move)
            elif code := _apply_move(state, command.worker_id, move, refused, effects):
                refused.add(move.job_id)
                codes.append(int(code))
                continue
            codes.append(0)
    for job_id, attempt in command.tokens:
        codes.append(int(take_token(state, job_id, attempt)))
    return PerJobCodes(codes)


def _apply_move(  # noqa: PLR0912  # Every step passes through here, so it makes few calls.
    state: State,
    worker_id: int,
    move: JournalOperation,
    refused: Container[int],
    effects: Effects,
) -> Rejected | int:
    """Apply one move. Return 0 if it is applied now or was applied before, else the rejection."""
    tables = state.tables
    job = tables.jobs.row(move.job_id)
    if job is None:
        return _why_no_row(state, move.job_id)
    if (
        job.state != lifecycle.RUNNING
        or job.attempt != move.attempt
        or (worker_id != job.worker_id and worker_id)
    ):
        return Rejected.STALE_ATTEMPT
    table = tables.functions
    if (row := table.by_job.get(job.id)) is None:
        row = table.new(job)
        if job.spec_row.spec.payload_types:
            _drop_unseen_event_types(state, job)
    if isinstance(move, Declare):
        return _declare(state, job, row, move)
    if row.attempt == move.attempt and move.number <= row.move_number:
        return 0
    if job.id < state.first_id_after_restore and _may_be_ahead(state, job, row, move):
        restart_attempt(state, job, effects)
        return Rejected.STALE_ATTEMPT
    declaration = table.declarations.by_job.get(job.id)
    is_undeclared = declaration is None or declaration.attempt != move.attempt
    if is_undeclared and _goes_on(state, move) and end_if_cancellation_ignored(state, job, effects):
        return Rejected.FINISHED
    if job.id in refused:
        return Rejected.AFTER_REFUSED
    if isinstance(move, Save):  # the most common move
        code = _save(state, table, job, row, move)
        if not code and move.record.name == UNDOING_NAME and state.level >= LEVEL_19:
            run_to_end(cancel_calls(state, job.id, "has failed", effects, has_failed=True))
    elif isinstance(move, GiveBack) and move.record and state.level >= LEVEL_12:
        code = note_unclaimed(row, job.attempt, move.record)
    elif isinstance(move, MailboxOperation):
        code = delivery.apply_move(state, job, move, effects)
        if not code:
            table.by_job[job.id] = row  # The row remembers the number of this move.
    else:
        code = _apply_control_move(state, job, row, move, effects)
    if not code:
        row.attempt, row.move_number = move.attempt, move.number
        if job.id in tables.breakers.probes and _begins_wait(move):
            circuit_breakers.note_wait(state, job.id)
        if tables.workflows.by_id and _begins_wait(move):
            end_wait_if_late(state, job, effects)
        if tables.loose_ends.outlasting and _begins_wait(move):
            state.jobs_waiting.append(job.id)
    return code


def _drop_unseen_event_types(state: State, job: Job) -> None:
    """A function that begins with its event as plain JSON must get that JSON in every replay."""
    spec = job.spec_row.spec
    if spec.payload_types.startswith(EVENT_TYPES_PREFIX) and not restores_types(state, job):
        state.tables.replace_spec(job, replace(spec, payload_types=""))


def _begins_wait(move: JournalOperation) -> bool:
    if isinstance(move, Save):
        return move.record.kind in (SLEPT, TRIED)
    return isinstance(move, Await) or (isinstance(move, Call) and not move.is_detached)


def _may_be_ahead(state: State, job: Job, row: Function, move: JournalOperation) -> bool:
    """Return whether an attempt that began before a failover or restore may know more than its
    journal: the old cluster may have acknowledged further moves, or ended its waits."""
    if job.attempt > state.attempts_from or state.level < LEVEL_13:
        return False
    last_number = row.move_number if row.attempt == job.attempt else 0
    has_waited = bool(row.waits) or any(
        each.attempt == job.attempt and each.kind not in SELF_SAVED_KINDS for each in row.records
    )
    return has_waited or move.number != last_number + 1


def _why_no_row(state: State, job_id: int) -> Rejected:
    if state.level >= LEVEL_12 and job_id in state.tables.jobs:
        return Rejected.STALE_ATTEMPT  # It is pending in a block.
    return Rejected.FINISHED if 0 < job_id < state.next_job_id else Rejected.UNKNOWN_JOB


def _declare(state: State, job: Job, row: Function, move: Declare) -> Rejected | int:
    if state.level < LEVEL_13:
        return Rejected.NOT_READY
    tables, job_id = state.tables, job.id
    if job_id in tables.watched or job.extra is not None:
        _inherit_key_seed(state, job, row)
    tables.functions.by_job[job_id] = row
    declarations = tables.functions.declarations
    old = declarations.by_job.get(job_id)
    declarations.declare(row, move)
    if old is None or state.level < LEVEL_14:
        return 0
    if old.has_diverged:
        row.note_repair(stopped_attempt=old.attempt)
    if row.repair is not None and row.attempt <= row.repair.stopped_attempt > 0:
        # Another release does not end the stop. Only a replay that goes on does.
        declarations.by_job[row.job_id].release_since = old.release_since
    return 0


def _inherit_key_seed(state: State, job: Job, row: Function) -> None:
    """Derive the keys of a new function from its caller, workflow or schedule, if it has one.
    The function may have saved its arguments or inherited records before its first declaration."""
    table = state.tables.functions
    is_first = bool(row.records) and not row.restarts and job.id not in table.declarations.by_job
    is_first = is_first and all(is_lasting(each) or is_random(each) for each in row.records)
    if state.level >= LEVEL_14 and (is_first or job.id not in table.by_job):
        set_key_seeds(state, job, row, state.tables.watched.of(job.id))


def _goes_on(state: State, move: JournalOperation) -> bool:
    """Return whether this move is work that a cancelled function may do only as clean-up."""
    if state.level < LEVEL_13:
        return False
    if isinstance(move, Save):
        return move.record.kind != CLEAN_UP and not is_lasting(move.record)
    return isinstance(move, Await | Call | Leave)


def _save(state: State, table: Functions, job: Job, row: Function, move: Save) -> Rejected | int:
    record = replace(move.record, attempt=job.attempt)
    size = record.size
    if move.ends:
        wait = table.wait(row, move.ends)
        if wait is None:
            return Rejected.NOT_READY
        table.close(row, wait)
    elif (rejection := _check_limits(table, row, size, state.level)) and not _fits_reserve(
        table, row, record, state.level
    ):
        return rejection
    table.add(row, record, size)
    if state.tables.breakers.usage.total and state.level >= LEVEL_18 and record.has_effect:
        circuit_breakers.record_success(state, job)
    return 0


def _fits_reserve(table: Functions, row: Function, record: Record, level: int) -> bool:
    """Return whether a record may exceed the limits of its job, so that the undos can run."""
    if level < LEVEL_14 or record.event_number not in (*UNDO_MARKS, *NOTE_MARKS):
        return False
    fits = len(row.records) < RECORDS_MAX and row.size + record.size <= 2 * JOB_BYTES_MAX
    return fits and table.has_room(row, record.size, level)


def _apply_control_move(
    state: State,
    job: Job,
    row: Function,
    move: Await | Leave | Close | Call | Renew,
    effects: Effects,
) -> Rejected | int:
    table = durable_functions(state)
    if isinstance(move, Leave):
        if sum(record.kind not in SELF_SAVED_KINDS for record in row.records) != move.known:
            return Rejected.NOT_READY
        has_journal = row.attempt or row.records or state.level < LEVEL_13
        if row.job_id in table.by_job and has_journal:
            row.away, row.left_ms = job.attempt, state.now_ms
            row.times_away += 1
            row.awaited = None
            row.only_listens = move.only_listens
            table.failed_steps.note_suspension(move)
            if row.repair is not None and row.repair.payload_release is None:
                # The worker has recorded what its replay has left out.
                row.note_repair(unchecked=None, is_accepted=False, accepted_release="")
        else:
            table.drop(job.id)  # It waits for room for its first step, and has not begun.
        if state.tables.limits.lowered:
            adaptive_concurrency.record_suspension(state, job, row)
        _suspend(state, job, row, move, effects)
        return 0
    if isinstance(move, Await):
        return _open_wait(state, job, row, move, effects)
    if isinstance(move, Close):
        if (wait := table.wait(row, move.wait)) is not None:
            close_cancelled_wait(state, row, wait, effects)
        return 0
    if isinstance(move, Renew):
        if (reason := cancellation_reason(state, job)) is not None:  # Renewing would lose it.
            cancel_one(state, job, reason, effects)
            record_stopped(state, job.id, job.attempt, 0)
            return 0
        continue_as_new(state, job, row, move, effects)
        return 0
    if rejection := _check_limits(table, row, move.wait.size, state.level):
        return rejection
    return _call(state, job, row, move, effects)


def _suspend(state: State, job: Job, row: Function, move: Leave, effects: Effects) -> None:
    retained = retention_of(state, row, move)
    suspend_attempt(
        state, job, move.run_at_ms, effects, retention=retained, slotless_ms=move.slotless_ms
    )
    if retained is Retention.LOCKS:
        break_cycles(state, job.id, awaited_calls(state.tables, job.id), effects)
    if state.tables.lock_holders.by_job and state.level >= LEVEL_19 and awaits_sender(row):
        offer_locks_to_sender(state, job.id)


def _call(state: State, job: Job, row: Function, move: Call, effects: Effects) -> Rejected | int:
    if move.is_detached:
        return submit_detached(state, job, row, move, effects)
    if move.stops_for_locks and move.end is None and ancestor_lock_of_call(state, job.id, move):
        return Rejected.LOCK_CYCLE
    rejection = call_child(state, job, row, move, effects)
    if rejection or (wait := durable_functions(state).wait(row, move.wait.number)) is None:
        return rejection
    if move.streams_after is not None:
        after = job.attempt, move.streams_after
        streamed_calls = state.tables[StreamedCalls]
        streamed_calls.make_room(state.tables[StreamedJobs], state.tables.is_live_or_dead)
        streamed_calls.add(job.id, job.spec_row.spec.queue, wait, after)
    break_cycles(state, job.id, [wait.awaited_job], effects)
    return rejection


def _open_wait(
    state: State, job: Job, row: Function, move: Await, effects: Effects
) -> Rejected | int:
    table, question = durable_functions(state), move.question
    weight = 0 if question is None else question.size
    wait = replace(move.wait, opened_ms=state.now_ms, weight=weight)
    if rejection := _check_limits(table, row, wait.size, state.level):
        return rejection
    if delivery.is_receive(wait) and state.level >= LEVEL_12:
        table.open(row, wait)
        delivery.receive(state, row, wait, effects)
        return 0
    if wait.events and state.level >= LEVEL_12:
        retention.protect_topics(state, wait)
        if retention.report_loss(state, row, wait):
            return Rejected.EVENTS_LOST
        if restores_types(state, job):
            wait = replace(wait, takes_types=True)
    table.open(row, wait if question is None else store_question(state, job, wait, question))
    deliver_past_event(state, row, row.waits[-1], effects)
    return 0


def _check_limits(table: Functions, row: Function, size: int, level: int) -> Rejected | None:
    """Return the limit that forbids a further record or wait of this size, or None."""
    if len(row.records) + len(row.waits) >= STEPS_MAX:
        return Rejected.TOO_MANY
    if row.size + size > JOB_BYTES_MAX:
        return Rejected.TOO_LARGE
    return None if table.has_room(row, size, level) else Rejected.FULL


def deliver_past_event(state: State, row: Function, wait: Wait, effects: Effects) -> None:
    """End a new wait at once if one of its events has arrived since the job was created."""
    found = [event for name in wait.events if (event := next_event(state, row, name)) is not None]
    if found:
        take_event(state, row, wait, min(found, key=lambda event: event.number), effects)
