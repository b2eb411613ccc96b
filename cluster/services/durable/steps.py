"""Saves and shows the steps of durable functions (see `docs/use/functions.md`).

A worker reports each operation of a function, such as a finished step or a wait, as a *move*.
"""

import random
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Annotated

from msgspec import UNSET, DecodeError, Meta, Raw, json
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads import encryption_envelopes
from cluster.actors.proposals.quota_reservations import QuotaDemand
from cluster.machine.base.command_results import PerJobCodes, Rejected
from cluster.machine.reducers.durable.outlasting_jobs import must_suspend
from cluster.machine.reducers.durable.step_tokens import step_rates
from cluster.machine.reducers.gates import wait_reasons
from cluster.machine.reducers.jobs.create_cancel_expire import logical_time_of
from cluster.machine.reducers.journals.calls_before_clean_up import calls_before_clean_up
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    is_completed_undo,
    is_key_use,
    is_lasting,
    records_before_compensation,
    records_before_unknown_outcome,
)
from cluster.machine.reducers.locks.cycles import is_called_under_lock
from cluster.machine.reducers.mailboxes.delivery import is_receive
from cluster.machine.stored.durable import rows as records
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    Await,
    Call,
    Close,
    Declare,
    JournalOperation,
    Leave,
    Renew,
    Save,
)
from cluster.machine.stored.durable.rows import SELF_SAVED_KINDS, Function, Record, Repair, Wait
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Attempt, RetrySpec
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.machine.views import JobView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import ReadQuery
from cluster.services.base.times import time_field, to_ms
from cluster.services.durable import questions
from cluster.services.durable.child_job_submission import (
    acting_as_job,
    build_child_call,
    rejected_move_answer,
    retry_call_with_history,
    with_data_quoted,
)
from cluster.services.durable.failed_step_tries import answer_failed_try, with_waiting_steps
from cluster.services.durable.step_outages import StepOutages, step_error, with_free_try
from cluster.services.durable.step_tokens import answer_token_moves, needs_tokens
from cluster.services.durable.undos_at_stake import starts_undos
from cluster.services.durable.worker_mailbox_operations import (
    mailbox_operation,
    require_valid_names,
)
from cluster.services.jobs.job_options import checked_types, require_valid_types
from cluster.services.jobs.lookup_and_listing import find_job, parse_worker_id
from cluster.services.jobs.request_to_job_groups import payload_of
from cluster.services.jobs.shards_of_stored_jobs import check_move
from cluster.services.jobs.step_journal_queries import (
    decode_step_name,
    find_step_journal,
    load_records,
    records_before_step,
)
from cluster.services.jobs.submission import CAPACITY_ERRORS
from quorate.wire import decoders
from quorate.wire import durable as wire
from quorate.wire.durable_values import (
    DECISIONS,
    HAS_UNDO,
    HAS_UNDO_END,
    JOB_NOTES,
    KEY_READ,
    KEY_USED,
    KEYLESS_RESULT,
    NO_KEY_READ,
    PUBLIC_ID_READ,
    RANDOM_RESULT,
    RECORD_FACTS,
    RENAMED,
    SKIPPED,
    TIME_RESULT,
)
from quorate.wire.moves import (
    AgainMove,
    AnyMove,
    BeginMove,
    CallMove,
    CleanUpMove,
    CloseMove,
    CompletedMove,
    FailedMove,
    FailureMove,
    LeaveMove,
    LinkingMove,
    MailboxMove,
    MissedMove,
    MoveId,
    PublishMove,
    ReceiveMove,
    SleepMove,
    SleptMove,
    StepMove,
    TriedMove,
    ValueMove,
    WaitMove,
    from_wire,
)
from quorate.wire.parsing.encoded_attributes import NO_PAYLOAD
from quorate.wire.retry_backoff import retry_delay_ms

PAGE_BYTES_MAX = 4 << 20
TRIES_MAX = 1_000_000
# The workers' protocol lacks these codes, and a worker would take them for permanent.
PASSING_ERRORS = ("disk_full", "not_ready")
FAR_DEADLINE_ROUNDING_MS = 30 * 86_400_000
KINDS: dict[type[StepMove], int] = {
    CompletedMove: records.COMPLETED,
    FailedMove: records.FAILED,
    TriedMove: records.TRIED,
    CleanUpMove: records.CLEAN_UP,
}
KIND_AND_STATUS = {
    records.COMPLETED: ("step", "completed"),
    records.FAILED: ("step", "failed"),
    records.TRIED: ("step", "retrying"),
    records.SLEPT: ("sleep", "completed"),
    records.RECEIVED: ("event", "completed"),
    records.WAIT_TIMED_OUT: ("event", "missed"),
    records.ENDED: ("job", "completed"),
    records.JOB_UNSUCCESSFUL: ("job", "failed"),
    records.ANSWER: ("question", "completed"),
    records.QUESTION_TIMED_OUT: ("question", "missed"),
    records.CLEAN_UP: ("clean_up", "completed"),
    records.CANCELLED: ("cancellation", "completed"),
}
AFTER_LAST_RECORD = wire.RECORDS_MAX + 2  # higher than any record number
# The marks of records, by the reserved last part of their names.
MARKS_OF_RESULTS = {
    RANDOM_RESULT: records.RANDOM_MARK,
    KEYLESS_RESULT: records.KEYLESS_MARK,
    NO_KEY_READ: records.NO_KEY_READ_MARK,
    KEY_READ: records.KEY_READ_MARK,
    PUBLIC_ID_READ: records.PUBLIC_ID_MARK,
    TIME_RESULT: records.TIME_MARK,
}
MARKS = {
    wire.UNDO: records.UNDO_MARK,
    **dict.fromkeys((wire.UNDOING, wire.ERROR_OUTSIDE_STEPS, *DECISIONS), records.ENDING_MARK),
    KEY_USED: records.KEY_MARK,
}
STEP_RECORD_KINDS = (records.COMPLETED, records.FAILED, records.TRIED)
INTERRUPTIONS = ("lost", "released", "timeout")  # outcomes of attempts
_rng = random.SystemRandom()


async def save_steps(node: NodeParts, body: wire.MovesRequest) -> wire.MovesAnswer:
    worker_id = 0 if body.worker_id is None else parse_worker_id(body.worker_id)
    token_moves = {at: move for at, move in enumerate(body.moves) if move.kind == "token"}
    if not token_moves:
        return await _save_moves(node, worker_id, body)
    others = replace(body, moves=[move for move in body.moves if move.kind != "token"])
    saved = iter((await _save_moves(node, worker_id, others)).moves)
    tokens = await answer_token_moves(node, worker_id, token_moves)
    return wire.MovesAnswer([tokens.get(at) or next(saved) for at in range(len(body.moves))])


async def _save_moves(node: NodeParts, worker_id: int, body: wire.MovesRequest) -> wire.MovesAnswer:
    moves = [from_wire(request) for request in body.moves]
    answers = [wire.MoveAnswer()] * len(moves)
    proposed = list[tuple[int, JournalOperation]]()
    rejected_jobs = set[int]()  # Jobs with a rejected move. Their later moves are rejected too.
    codes, now_ms = list[int](), node.raft.now_ms
    outages: StepOutages | None = None  # Only a request with a failed try has it.

    async def propose_so_far() -> None:
        operations = [operation for _, operation in proposed[len(codes) :]]
        outcome = await _propose_moves(node, worker_id, operations)
        rejected_jobs.update(
            operation.job_id for operation, code in zip(operations, outcome, strict=True) if code
        )
        codes.extend(outcome)
        await reservations.aclose()

    async with AsyncExitStack() as reservations:
        for position, (request, move) in enumerate(zip(body.moves, moves, strict=True)):
            job_id = parse_job_id(request.job_id)
            move_id = MoveId(job_id, request.attempt, request.number)
            # A call is checked even after a rejection. Otherwise, if a thousand calls found the
            # queue full, all but the first would be resent at once, a thousand times over.
            if job_id in rejected_jobs and not isinstance(move, CallMove):
                answers[position] = rejected_move_answer(Rejected.AFTER_REFUSED)
                continue
            try:
                command, pause_ms, quotas = await _prepare_move(
                    node, now_ms, request, move_id, move
                )
                answer = wire.MoveAnswer(seconds=pause_ms / 1000)
                if isinstance(move, FailureMove) and isinstance(command, Save):
                    outages = outages or StepOutages(node)
                    command, answer = await outages.count(move, command, pause_ms)
                warning = check_move(node, job_id, move) if isinstance(move, LinkingMove) else ""
                if quotas:
                    if not node.quota_reservations.has_room(quotas):
                        await propose_so_far()  # Otherwise it may wait for quota that it holds.
                    await reservations.enter_async_context(node.quota_reservations.reserved(quotas))
            except ProblemError as problem:
                if problem.code not in CAPACITY_ERRORS or not _is_already_saved(node, move_id):
                    refusal = "overloaded" if problem.code in PASSING_ERRORS else problem.code
                    answers[position] = wire.MoveAnswer(refusal, problem.detail)
                    rejected_jobs.add(job_id)
                continue
            if job_id in rejected_jobs:
                answers[position] = rejected_move_answer(Rejected.AFTER_REFUSED)
                continue
            answers[position] = replace(answer, warning=warning) if warning else answer
            proposed.append((position, command))
        await propose_so_far()
    saved = dict[int, list[int]]()  # the positions of the saved records, by job
    for (position, operation), code in zip(proposed, codes, strict=True):
        if code:
            answers[position] = await _answer_rejection(
                node, worker_id, operation, moves[position], code
            )
        elif isinstance(operation, Save):
            saved.setdefault(operation.job_id, []).append(position)
    _add_record_numbers(node, saved, answers)
    if outages is not None or node.registry.rests.has_failures:
        _note_outcomes(node, moves, proposed, answers)
    return wire.MovesAnswer(answers)


async def _answer_rejection(
    node: NodeParts, worker_id: int, operation: JournalOperation, move: AnyMove, code: int
) -> wire.MoveAnswer:
    if code == Rejected.JOB_OVER and isinstance(move, CallMove):
        return await retry_call_with_history(node, worker_id, _id_of(operation), move)
    return rejected_move_answer(code)


def _id_of(operation: JournalOperation) -> MoveId:
    return MoveId(operation.job_id, operation.attempt, operation.number)


def _note_outcomes(
    node: NodeParts,
    moves: Sequence[AnyMove],
    proposed: Sequence[tuple[int, JournalOperation]],
    answers: list[wire.MoveAnswer],
) -> None:
    """Tells the leader how the saved tries of steps have ended, and completes their answers."""
    rests = node.registry.rests
    for position, operation in proposed:
        move = moves[position]
        answer = answers[position]
        if answer.code or not isinstance(operation, Save):
            continue
        if isinstance(move, FailureMove):
            answers[position] = answer_failed_try(node, _id_of(operation), move, answer)
        elif rests.has_failures:
            rests.note_saved_step(operation)


def _is_already_saved(node: NodeParts, move_id: MoveId) -> bool:
    """Returns whether an earlier request, whose response was lost, already saved this move. The job
    that it called may have filled the queue, and a rejection would make the function call a second
    job later."""
    row = node.raft.state.tables.functions.find(move_id.job_id)
    return row is not None and row.attempt == move_id.attempt and move_id.number <= row.move_number


def _add_record_numbers(
    node: NodeParts, saved: Mapping[int, list[int]], answers: list[wire.MoveAnswer]
) -> None:
    """Adds the record number of each saved step to its result. A function sends one request at a
    time, so these are the last records that it saved itself."""
    functions = node.raft.state.tables.functions.by_job
    for job_id, positions in saved.items():
        number, pause = AFTER_LAST_RECORD, node.step_capacity.pause_seconds(job_id)
        for position in reversed(positions):
            number = last_own_record(node, job_id, number)
            answers[position] = replace(answers[position], number=number, room_pause_seconds=pause)
            kind = functions[job_id].records[number - 1].kind if number else records.COMPLETED
            if kind != records.COMPLETED and needs_tokens(node, job_id):
                answers[position] = replace(answers[position], needs_tokens=True)
            if kind == records.TRIED:
                answers[position] = with_free_try(node, job_id, answers[position])


def last_own_record(node: NodeParts, job_id: int, before: int) -> int:
    """Returns the number of the last record below `before` that the function saved itself (as
    opposed to an event or a child's result), or 0."""
    row = node.raft.state.tables.functions.find(job_id)
    saved_records = row.records if row is not None else ()
    number = max(min(before - 1, len(saved_records)), 0)
    while number and saved_records[number - 1].kind not in SELF_SAVED_KINDS:
        number -= 1
    return number


async def _propose_moves(
    node: NodeParts, worker_id: int, moves: list[JournalOperation]
) -> list[int]:
    if not moves:
        return []
    command = AdvanceFunctions(worker_id, [*moves])
    child_groups = [
        move.groups[0] for move in moves if isinstance(move, Call) and move.keys is None
    ]
    if not child_groups:
        outcome: PerJobCodes = await propose(node, command)
        return outcome.codes
    result = await node.submissions.submit_calls(command, child_groups)
    if isinstance(result, Rejected):
        raise problem_from_rejection(result, about=command)
    assert isinstance(result, PerJobCodes)
    return result.codes


async def _prepare_move(
    node: NodeParts, now_ms: int, request: wire.Move, move_id: MoveId, move: AnyMove
) -> tuple[JournalOperation, int, Sequence[QuotaDemand]]:
    """Validates a move, which has arrived as `request`. Returns its log record, the retry delay in
    ms, and the quotas to reserve. Raises ProblemError if the move cannot be saved."""
    job = wait_reasons.live_row(node.raft.state, move_id.job_id)
    if job is None or not PRINCIPAL.get().sees(job.spec_row.spec.queue):
        raise ProblemError("unknown_job", "no running job has this id")
    _require_valid_fields(node, request, with_classes=isinstance(move, CompletedMove))
    spec = job.spec_row.spec
    if isinstance(move, (ReceiveMove, MailboxMove)):
        operation = mailbox_operation(now_ms, move_id, move)
        if isinstance(move, PublishMove):
            require_valid_names(request.events)  # The request may have further names.
        return operation, 0, ()
    if isinstance(move, BeginMove):
        return _declaration(move_id, move), 0, ()
    if isinstance(move, CallMove):
        call, quotas = await build_child_call(node, spec.queue, move_id, with_data_quoted(move))
        return call, 0, quotas
    with acting_as_job(node, spec.queue, move_id.job_id):
        if request.question is not None:
            questions.validate_question(node, request.question)
        pause_ms = _pause_ms(spec.retry, move) if isinstance(move, TriedMove) else 0
        return _operation_of(node, now_ms, move_id, move, pause_ms), pause_ms, ()


def _require_valid_fields(node: NodeParts, request: wire.Move, *, with_classes: bool) -> None:
    """Checks the name, the size of the value and the types, whatever the move's kind is."""
    if len(bytes(request.name)) > wire.NAME_BYTES_MAX:
        message = f"the name of a step has at most {wire.NAME_BYTES_MAX} bytes"
        raise ProblemError("payload_too_large", message)
    try:
        json.decode(request.name)
    except DecodeError as error:
        message = f"the name of this step cannot be read ({error}): use a string as its name"
        raise ProblemError("validation", message) from None
    if message := wire.size_fault(0 if request.value is UNSET else len(bytes(request.value))):
        raise ProblemError("payload_too_large", message)
    if request.types:
        require_valid_types(request.types, "/types", with_classes=with_classes)


def _declaration(move_id: MoveId, move: BeginMove) -> Declare:
    try:
        start = decoders.decode(
            b"{}" if move.value is UNSET else move.value, type=wire.FunctionStart
        )
    except (DecodeError, UnicodeError) as error:
        raise ProblemError("validation", f"the value of `begin` is invalid: {error}") from None
    return Declare(*move_id, start.clean_up, start.release)


def _operation_of(
    node: NodeParts, now_ms: int, move_id: MoveId, move: AnyMove, pause_ms: int
) -> JournalOperation:
    """Converts a move to its log record. `pause_ms` is the delay before a step's next try."""
    match move:
        case StepMove():
            return Save(*move_id, _step_record(now_ms + pause_ms, move))
        case SleepMove() | SleptMove():
            return Save(*move_id, _sleep_record(now_ms, move))
        case WaitMove():
            return Await(*move_id, _wait_of(now_ms, move), questions.question_of(move.question))
        case MissedMove():
            record = _timeout_record(node, now_ms, move_id.job_id, move)
            return Save(*move_id, record, move.wait_number)
        case CloseMove():
            return Close(*move_id, move.wait_number)
        case LeaveMove():
            return _leave_of(node, now_ms, move_id, move)
        case AgainMove():
            payload = payload_of(with_data_quoted(move).value, node.settings)
            return Renew(*move_id, payload, checked_types(move.types, "/types"))
    raise AssertionError(f"A {type(move).__name__} is handled earlier.")


def _step_record(at_ms: int, move: StepMove) -> Record:
    mark = mark_of(move.name, move.result_mark if isinstance(move, CompletedMove) else 0)
    if isinstance(move, TriedMove) and not mark:
        mark = records.POSTPONED_MARK if step_error(move).is_postponed else 0
    fact = fact_of(move.facts)
    if mark == records.ENDING_MARK and announces_undo(move.name):
        fact = HAS_UNDO
    return Record(
        name=move.name,
        kind=KINDS[type(move)],
        value=_stored_value(move),
        began=move.began,
        at_ms=at_ms,
        took_ms=to_ms(move.seconds),
        event=fact,
        event_number=mark,
        types=move.types,
    )


def _sleep_record(now_ms: int, move: SleepMove | SleptMove) -> Record:
    took_ms = to_ms(move.seconds)
    return Record(
        name=move.name,
        kind=records.SLEPT,
        value=_stored_value(move),
        began=move.began,
        at_ms=now_ms + took_ms,
        took_ms=took_ms,
    )


def _stored_value(move: ValueMove) -> bytes:
    return NO_PAYLOAD if move.value is UNSET else bytes(move.value)


def _wait_of(now_ms: int, move: WaitMove) -> Wait:
    events = tuple(map(with_tenant, move.events))
    if any(name.startswith(TOPIC_PREFIX) for name in events):
        raise ProblemError("validation", "The name of an event must be printable.")
    timeout_ms = to_ms(move.timeout_seconds)
    return Wait(
        number=move.wait_number,
        name=move.name,
        due_ms=now_ms + timeout_ms if timeout_ms else 0,
        events=events,
        began=move.began,
    )


def _timeout_record(node: NodeParts, now_ms: int, job_id: int, move: MissedMove) -> Record:
    functions = node.raft.state.tables.functions
    row = functions.find(job_id)
    wait = None if row is None else functions.wait(row, move.wait_number)
    is_question = wait is not None and wait.question
    return Record(
        name=move.name,
        kind=records.QUESTION_TIMED_OUT if is_question else records.WAIT_TIMED_OUT,
        value=b"",
        began=move.began,
        at_ms=now_ms,
        took_ms=to_ms(move.seconds) if wait is None else max(now_ms - wait.opened_ms, 0),
    )


def _leave_of(node: NodeParts, now_ms: int, move_id: MoveId, move: LeaveMove) -> Leave:
    if move.idle_seconds >= wire.WAIT_SECONDS_MAX:  # The function has no deadline of its own.
        now_ms -= now_ms % FAR_DEADLINE_ROUNDING_MS  # Thousands of jobs can then share one timer.
    leave = Leave(*move_id, move.ended_waits, now_ms + to_ms(move.idle_seconds))
    if move.value is UNSET:
        return leave
    return with_waiting_steps(leave, move)


def fact_of(facts: Sequence[str]) -> str:
    return next((each for each in facts if each in RECORD_FACTS), "")


def announces_undo(name: bytes) -> bool:
    """Returns whether the record gets `HAS_UNDO` as its `event`, which reducers can read even if
    the name is encrypted."""
    return name.endswith(HAS_UNDO_END)


def mark_of(name: bytes, result_mark: int) -> int:
    """`result_mark` is what the worker reports about a result, such as `RANDOM_RESULT`."""
    is_reserved = b')"' in name  # Every reserved name is in parentheses.
    mark = _mark_of_name(name) if is_reserved else 0
    if mark == records.UNDO_MARK and result_mark == KEYLESS_RESULT:
        return records.KEYLESS_UNDO_MARK
    return mark or MARKS_OF_RESULTS.get(result_mark, 0)


def _mark_of_name(name: bytes) -> int:
    parts = decode_step_name(name)
    last = parts[-1] if isinstance(parts, list) and parts else parts
    if last in (RENAMED, SKIPPED) or parts in JOB_NOTES:
        return records.LASTING_MARK
    return MARKS.get(last, 0) if isinstance(last, str) else 0


def _pause_ms(retry: RetrySpec, move: TriedMove) -> int:
    """Returns the delay before a step's next try. The job's retry policy decides, unless the step
    asks for its own delay."""
    if move.pause is not None and not step_error(move).keeps_backoff:
        return to_ms(move.pause)
    tries = min(max(move.failures, 1), TRIES_MAX)
    backoff_ms = retry_delay_ms(
        retry.strategy, tries, retry.base_ms, retry.max_ms, retry.jitter, _rng
    )
    return max(backoff_ms, to_ms(move.pause or 0))


class StepsQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    after: Annotated[int, Meta(ge=0)] = 0
    limit: Annotated[
        int,
        Meta(
            ge=0,
            description="The most steps to return. 0 means as many as fit in a page.",
        ),
    ] = 0
    from_step: str = ""  # show only what a retry from this step would run again
    news: bool = False  # omit the return values of steps, and the open waits


async def get_steps(
    node: NodeParts,
    job_id: int,
    query: StepsQuery,
    until_memory_for: Callable[[int], Awaitable[None]],
) -> wire.StepsAnswer:
    """Returns one page of a function's steps, and its open waits. `until_memory_for` waits until
    the node may load that many bytes."""
    view = await find_job(node, job_id)
    row = await find_step_journal(node, view) or Function(view.id)
    if query.from_step:
        after = max(query.after, records_before_step(node, row, query.from_step))
        query = replace(query, after=after)
    row = replace(row)  # The row may change meanwhile.
    wanted = _page_of_steps(row, query)
    await until_memory_for(sum([record.size for record in wanted]))
    page = await load_records(node, view, wanted)
    with acting_as_job(node, view.spec.queue, view.id):  # shows event names without the tenant
        return _steps_view(node, view, row, query, page)


def latest_news(
    node: NodeParts, job_id: int, attempt: int, wakeups: int, bytes_max: int
) -> wire.StepsAnswer | None:
    """Returns the records for an attempt that was just woken so many times. They begin after the
    record of its previous wake-up, which its worker has. Returns None if they are too large."""
    state = node.raft.state
    job = wait_reasons.live_row(state, job_id)
    row = state.tables.functions.find(job_id)
    if job is None or row is None or job.attempt != attempt:
        return None
    if not PRINCIPAL.get().sees(job.spec_row.spec.queue):
        return None
    page = list[Record]()
    for stored in reversed(row.records):
        wakeups -= stored.kind not in SELF_SAVED_KINDS
        if wakeups < 0:
            break
        page.append(_as_news(stored))
        bytes_max -= page[-1].size
        if bytes_max < 0:
            return None
    if not page:
        return None
    now_ms = node.raft.now_ms
    numbered = enumerate(reversed(page), len(row.records) - len(page) + 1)
    with acting_as_job(node, job.spec_row.spec.queue, job.id):
        items = [_record_view(each, number, now_ms, is_over=False) for number, each in numbered]
    return wire.StepsAnswer(
        items,
        room_pause_seconds=node.step_capacity.pause_seconds(job.id),
        needs_tokens=bool(step_rates(state, job)),
        has_stopping_calls=bool(calls_before_clean_up(state.tables, job.id)),
        must_suspend=must_suspend(state, job.id),
    )


def _as_news(record: Record) -> Record:
    return replace(record, value=b"", types="") if record.kind in STEP_RECORD_KINDS else record


def _page_of_steps(row: Function, query: StepsQuery) -> list[Record]:
    """Returns the records for one page, limited by count and by size."""
    page, size = list[Record](), 0
    for stored in row.records[query.after :]:
        record = _as_news(stored) if query.news else stored
        size += record.size
        if page and (size > PAGE_BYTES_MAX or len(page) == query.limit):
            break
        page.append(record)
    return page


def _steps_view(
    node: NodeParts, view: JobView, row: Function, query: StepsQuery, page: list[Record]
) -> wire.StepsAnswer:
    state = node.raft.state
    tables = state.tables
    now_ms = node.raft.now_ms
    is_finished = lifecycle.is_finished(view.state)
    steps = [
        _record_view(each, number, now_ms, is_over=is_finished)
        for number, each in enumerate(page, query.after + 1)
        if not (
            query.from_step and (is_completed_undo(each) or is_key_use(each) or is_lasting(each))
        )
    ]
    last, repair = query.after + len(page), row.repair or Repair()
    interruption = last_interruption(view, row)
    is_last = last >= len(row.records)
    waits = row.waits if is_last and not query.news else ()
    job = tables.jobs.get(view.id)
    logical = None if job is None else logical_time_of(job)
    declaration = tables.functions.declarations.by_job.get(view.id)
    if declaration is not None:
        repair = repair.for_release(declaration.release)
    # A worker that may ignore the cancellation then suspends at once, which ends the job.
    should_leave = (
        view.state == lifecycle.RUNNING
        and tables.functions.may_ignore_cancellation(row, view.attempt)
        and row.cancellation() is not None
    )
    return wire.StepsAnswer(
        items=[*steps, *_wait_views(waits, now_ms)],
        next_cursor=None if is_last else str(last),
        created_at=time_field(view.created_ms),
        restarts=row.restarts,
        holds=should_leave or holds_lock_or_limit(node, view),
        logged=[each.number for each in view.attempts or () if each.log],
        is_stopping=view.id in tables.stopping.by_job,
        room_pause_seconds=node.step_capacity.pause_seconds(view.id),
        needs_tokens=job is not None and bool(step_rates(state, job)),
        has_stopping_calls=bool(calls_before_clean_up(tables, view.id)),
        must_suspend=must_suspend(state, view.id),
        starts_undos=None if query.news else starts_undos(node, view.id),
        release=None if declaration is None else declaration.release,
        release_since=None if declaration is None else declaration.release_since,
        was_interrupted=interruption is not None,
        logical_time=None if logical is None else logical.request(),
        interrupted_at=None if interruption is None else time_field(interruption.ended_ms),
        key_round=repair.key_round,
        key_seed=row.key_seed or None,
        unchecked=repair.unchecked,
        is_accepted=repair.is_accepted,
        repeated=[
            wire.RepeatedStep(Raw(each.name), each.after, each.until, each.kept)
            for each in repair.repeated
        ],
        unread={} if query.news else _oldest_unread(node, view.id),
        awaited={
            str(number): [*map(_event_name, events)]
            for number, events in (row.awaited or {}).items()
            if is_last and not query.news
        },
        has_new_payload=repair.keeps_steps is not None,
        payload_release=repair.payload_release,
        checked_after=(
            min(
                records_before_compensation(row, keeps_steps=bool(repair.keeps_steps)),
                records_before_unknown_outcome(row),
            )
            if repair.may_have_compensated
            else None
        ),
        cancelled_waits=[
            replace(each, status="cancelled", ended_at=each.due_at, due_at=None, due_seconds=None)
            for each in _wait_views(
                row.cancelled_waits if is_last and not query.news else (), now_ms
            )
        ],
        answer_schemas={
            str(wait.number): Raw(question.schema)
            for wait in waits
            if (question := tables.functions.questions.find(wait.question)) is not None
        },
    )


def _oldest_unread(node: NodeParts, job_id: int) -> dict[str, str]:
    mailbox = node.raft.state.tables.mailboxes.by_job.get(job_id)
    messages = () if mailbox is None else reversed(mailbox.unread.values())
    return {each.topic: str(each.id) for each in messages}


def last_interruption(view: JobView, row: Function | None) -> Attempt | None:
    """Returns the last attempt that was cut short, unless a later one has saved or suspended."""
    cut_short = [each for each in view.attempts or () if each.outcome in INTERRUPTIONS]
    if not cut_short or row is None:
        return cut_short[-1] if cut_short else None
    own = (each for each in reversed(row.records) if each.kind in SELF_SAVED_KINDS)
    last_saver = next((each.attempt for each in own if each.kind != records.CLEAN_UP), 0)
    return cut_short[-1] if cut_short[-1].number >= max(last_saver, row.away) else None


def holds_lock_or_limit(node: NodeParts, view: JobView) -> bool:
    """Returns whether the running job holds a lock, key or limit that other jobs may wait for.
    A caller's lock counts, because the job's suspension may release it."""
    state = node.raft.state
    if is_called_under_lock(state.tables, view.id):
        return True
    has_no_locks_or_keys = (
        state.tables.lock_queues.get(view.id) is None and view.id not in state.tables.job_keys.jobs
    )
    return not has_no_locks_or_keys or wait_reasons.has_concurrency_limit(state, view)


def _as_key_use(call: Record) -> Record:
    """Shows a call that a retry repeats as the decision that a failed call leaves. An encrypted
    name cannot be a part of another name."""
    decision = {
        "kind": KEY_USED,
        "of": Raw(call.name),
        "restarts": -1,
        "key": (0, 0),
        "is_call": True,
    }
    name = b'"..."' if encryption_envelopes.MARK in call.name else call.name
    name = wire.decision_name(name, KEY_USED)
    return replace(call, name=name, kind=records.COMPLETED, value=json.encode(decision))


def _record_view(record: Record, number: int, now_ms: int, *, is_over: bool) -> wire.StepView:
    if is_key_use(record) and bytes(record.value) == records.CALL_TO_REPEAT:
        record = _as_key_use(record)
    kind, status = KIND_AND_STATUS[record.kind]
    is_in_future = record.kind in (records.SLEPT, records.TRIED) and record.at_ms > now_ms
    if is_in_future and kind == "sleep":
        status = "cancelled" if is_over else "waiting"
    value = bytes(record.value)
    is_answer, is_message = record.kind == records.ANSWER, record.event.startswith(TOPIC_PREFIX)
    return wire.StepView(
        name=Raw(record.name),
        kind="message" if is_message else kind,
        status=status,
        number=number,
        began=record.began,
        result=Raw(value if value not in (b"", NO_PAYLOAD) else b"null"),
        event=_event_of(record),
        attempt=record.attempt,
        seconds=record.took_ms / 1000,
        ended_at=None if is_in_future else time_field(record.at_ms),
        due_at=time_field(record.at_ms) if is_in_future else None,
        due_seconds=(record.at_ms - now_ms) / 1000 if is_in_future else None,
        by=record.event if is_answer else record.sent_by or None,
        message_id=str(record.event_number) if is_message else None,
        event_number=record.event_number if record.kind == records.RECEIVED else 0,
        result_types=record.types or UNSET,
    )


def _event_of(record: Record) -> str | None:
    if record.kind == records.CANCELLED:
        return record.event or ("deadline" if record.event_number else None)
    return _event_name(record.event) if record.kind == records.RECEIVED else None


def _wait_views(waits: Sequence[Wait], now_ms: int) -> Iterator[wire.StepView]:
    for wait in waits:
        yield wire.StepView(
            name=Raw(wait.name),
            kind=_kind_of(wait),
            status="waiting",
            number=wait.number,
            began=wait.began,
            event=", ".join(map(_event_name, wait.events)) or None,
            seconds=max(wait.due_ms - wait.opened_ms, 0) / 1000,
            due_at=time_field(wait.due_ms),
            due_seconds=max(wait.due_ms - now_ms, 0) / 1000 if wait.due_ms else None,
            job_id=str(wait.awaited_job) if wait.awaited_job else None,
            opened_at=time_field(wait.opened_ms),
        )


def _event_name(name: str) -> str:
    """Returns the name of an event, or the topic of a message, as the function knows it."""
    return (
        name.removeprefix(TOPIC_PREFIX) if name.startswith(TOPIC_PREFIX) else without_tenant(name)
    )


def _kind_of(wait: Wait) -> str:
    if is_receive(wait):
        return "message"
    return "question" if wait.question else "event" if wait.events else "job"
