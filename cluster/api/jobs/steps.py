"""What durable functions save, and how it is shown: see `docs/use/functions.md`."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Annotated

from msgspec import UNSET, DecodeError, Meta, Raw, json
from msgspec.structs import replace

from cluster.actors.proposals.under_way import Quota
from cluster.actors.services import Services
from cluster.api.access.principals import WHO
from cluster.api.access.rights import CONTENTS, REPORT
from cluster.api.access.tenants import own, shown
from cluster.api.errors import ProblemError, refusal, require_level
from cluster.api.jobs import questions
from cluster.api.jobs.calls import as_job, call_again, call_of, refused
from cluster.api.jobs.function_data import with_data_quoted
from cluster.api.jobs.intake import ms, payload_of
from cluster.api.jobs.lookup import find_job, parse_job_id, parse_worker_id
from cluster.api.jobs.mailbox_moves import MAILBOX_KINDS, mailbox_move
from cluster.api.jobs.past_steps import first_again, function_of
from cluster.api.jobs.submission import NO_ROOM, propose
from cluster.api.render import time_field
from cluster.api.routing import Call, Query, ReadQuery, Routes
from cluster.machine.base.levels import ISOLATION
from cluster.machine.durable import records
from cluster.machine.durable.records import (
    OWN,
    AdvanceFunctions,
    Await,
    Close,
    Function,
    Leave,
    Record,
    Renew,
    Save,
    Says,
    Wait,
)
from cluster.machine.jobs import lifecycle, wait_reasons
from cluster.machine.levels import RELAYS
from cluster.machine.mailboxes.delivery import is_receive
from cluster.machine.mailboxes.table import MAILBOX
from cluster.machine.model import RetrySpec
from cluster.machine.results import PerJob, Rejected
from cluster.machine.views import JobView
from cluster.policy.retry import retry_delay_ms
from cluster.step_store import with_values
from quorate.wire import durable as wire
from quorate.wire.parsing.payload import ABSENT

routes = Routes("jobs")

ANSWER_BYTES = 4 << 20
TRIED_MAX = 1_000_000
FAR_MS = 30 * 86_400_000
KINDS = {
    "completed": records.COMPLETED,
    "failed": records.FAILED,
    "tried": records.TRIED,
    "clean_up": records.CLEAN_UP,
}
SHOWN = {
    records.COMPLETED: ("step", "completed"),
    records.FAILED: ("step", "failed"),
    records.TRIED: ("step", "retrying"),
    records.SLEPT: ("sleep", "completed"),
    records.HEARD: ("event", "completed"),
    records.MISSED: ("event", "missed"),
    records.ENDED: ("job", "completed"),
    records.BROKEN: ("job", "failed"),
    records.ANSWER: ("question", "completed"),
    records.SILENCE: ("question", "missed"),
    records.CLEAN_UP: ("clean_up", "completed"),
    records.CANCELLED: ("cancellation", "completed"),
}
AFTER_ALL = wire.STEPS_MAX + 1  # numbers of what a function has ended
STEPS = (records.COMPLETED, records.FAILED, records.TRIED)
_rng = random.SystemRandom()


@routes.add(
    "POST",
    "/v1/steps",
    "Save what running functions have done, and what they wait for",
    need=REPORT,
    large=True,
    problems=("feature_level",),
)
async def save_steps(call: Call[wire.MovesRequest, Query]) -> wire.MovesAnswer:
    """Each move is answered by itself, in their order."""
    services, said = call.services, call.body
    require_level(services.raft.feature_level, RELAYS, "steps of functions need")
    worker_id = 0 if said.worker_id is None else parse_worker_id(said.worker_id)
    booked, answers = list[tuple[int, Says]](), [wire.MoveAnswer()] * len(said.moves)
    faulty = set[int]()  # jobs of which a move was refused: see the reducer
    codes, now_ms = list[int](), services.raft.now_ms

    async def propose_so_far() -> None:
        moves = [says for _, says in booked[len(codes) :]]
        told = await _book(services, worker_id, moves)
        faulty.update(says.job_id for says, code in zip(moves, told, strict=True) if code)
        codes.extend(told)
        await rooms.aclose()

    async with AsyncExitStack() as rooms:
        for place, move in enumerate(said.moves):
            # A call is judged also behind a refusal. Else, of a thousand that find no room, all but
            # the first would come again at once, a thousand times.
            if (job_id := parse_job_id(move.job_id)) in faulty and move.kind != "call":
                answers[place] = refused(Rejected.AFTER_REFUSED)
                continue
            try:
                command, pause_ms, quotas = await _prepared(services, job_id, move, now_ms)
                if quotas:
                    if not services.under_way.has_room(quotas):
                        await propose_so_far()  # or it may wait for room that it holds itself
                    await rooms.enter_async_context(services.under_way.booked(quotas))
            except ProblemError as problem:
                if problem.code not in NO_ROOM or not _is_booked(services, job_id, move):
                    answers[place] = wire.MoveAnswer(problem.code, problem.detail)
                    faulty.add(job_id)
                continue
            if job_id in faulty:
                answers[place] = refused(Rejected.AFTER_REFUSED)
                continue
            answers[place] = wire.MoveAnswer(seconds=pause_ms / 1000)
            booked.append((place, command))
        await propose_so_far()
    saved = dict[int, list[int]]()  # by job, the places of what has ended
    for (place, says), code in zip(booked, codes, strict=True):
        if code == Rejected.JOB_OVER:
            answers[place] = await call_again(services, worker_id, said.moves[place])
        elif code:
            answers[place] = refused(code)
        elif isinstance(says, Save):
            saved.setdefault(says.job_id, []).append(place)
    _number(services, saved, answers)
    return wire.MovesAnswer(answers)


def _is_booked(services: Services, job_id: int, move: wire.Move) -> bool:
    """By an earlier request, whose answer was lost. The job that it has called may have taken the
    last room, and a function that is refused calls another one later."""
    row = services.raft.state.tables.functions.find(job_id)
    return row is not None and row.attempt == move.attempt and move.number <= row.said


def _number(
    services: Services, saved: Mapping[int, list[int]], answers: list[wire.MoveAnswer]
) -> None:
    """Adds the numbers of what was saved. A function has one request at a time, so of what it has
    ended by itself these are the last ones."""
    for job_id, places in saved.items():
        number, pause = AFTER_ALL, services.step_room.pause_seconds(job_id)
        for place in reversed(places):
            number = last_own(services, job_id, number)
            answers[place] = replace(answers[place], number=number, room_pause_seconds=pause)


def last_own(services: Services, job_id: int, before: int) -> int:
    """The number of what a function has ended by itself last before that number; 0: nothing."""
    row = services.raft.state.tables.functions.find(job_id)
    ended = row.records if row is not None else ()
    number = max(min(before - 1, len(ended)), 0)
    while number and ended[number - 1].kind not in OWN:
        number -= 1
    return number


async def _book(services: Services, worker_id: int, moves: list[Says]) -> list[int]:
    if not moves:
        return []
    command = AdvanceFunctions(worker_id, [*moves])
    called = [
        move.groups[0] for move in moves if isinstance(move, records.Call) and move.keys is None
    ]
    if not called:
        told: PerJob = await propose(services, command)
        return told.codes
    result = await services.submissions.submit_calls(command, called)
    if isinstance(result, Rejected):
        raise refusal(result, about=command)
    assert isinstance(result, PerJob)
    return result.codes


async def _prepared(
    services: Services, job_id: int, move: wire.Move, now_ms: int
) -> tuple[Says, int, Sequence[Quota]]:
    """As `_command`, and the room that it needs. Raises ProblemError for what cannot be booked."""
    job = wait_reasons.live_row(services.raft.state, job_id)
    if job is None or not WHO.get().sees(job.kind.spec.queue):
        raise ProblemError("unknown_job", "no such job runs")
    if len(bytes(move.name)) > wire.NAME_BYTES_MAX:
        told = f"the name of a step has at most {wire.NAME_BYTES_MAX} bytes"
        raise ProblemError("payload_too_large", told)
    try:
        json.decode(move.name)
    except DecodeError as error:
        told = f"the name of this step cannot be read ({error}): name it with a text"
        raise ProblemError("validation", told) from None
    if told := wire.size_fault(0 if move.value is UNSET else len(bytes(move.value))):
        raise ProblemError("payload_too_large", told)
    if move.kind in MAILBOX_KINDS:
        return mailbox_move(services, now_ms, job_id, move), 0, ()
    spec = job.kind.spec
    if move.kind == "clean_up":
        require_level(services.raft.feature_level, ISOLATION, "clean-up after a cancellation needs")
    if move.kind in ("call", "again"):
        with as_job(services, spec.queue, job_id):
            move = await with_data_quoted(services, spec, job.payload, move)
    if move.kind == "call":
        called, quotas = await call_of(services, spec.queue, move)
        return called, 0, quotas
    with as_job(services, spec.queue, job_id):
        if move.question is not None:
            questions.require_askable(services, move.question)
        return *_command(services, now_ms, job_id, spec.retry, move), ()


def _command(
    services: Services, now_ms: int, job_id: int, retry: RetrySpec, move: wire.Move
) -> tuple[Says, int]:
    """As the log has it, and for how long a step that has failed waits."""
    who = job_id, move.attempt, move.number
    name, took_ms = bytes(move.name), ms(move.seconds)
    if move.kind == "leave":
        if move.seconds >= wire.WAIT_SECONDS_MAX:  # it waits for others alone
            now_ms -= now_ms % FAR_MS  # then thousands of jobs share a timer
        return Leave(*who, move.known, now_ms + took_ms), 0
    if move.kind == "wait":
        events = tuple(map(own, move.events))
        if any(name.startswith(MAILBOX) for name in events):
            raise ProblemError("validation", "The name of an event must be printable.")
        wait = Wait(move.wait, name, now_ms + took_ms if took_ms else 0, events, move.began)
        return Await(*who, wait, questions.question_of(move.question)), 0
    if move.kind == "close":
        return Close(*who, move.wait), 0
    if move.kind == "again":
        return Renew(*who, payload_of(move.value, services.settings)), 0
    value = ABSENT if move.value is UNSET else bytes(move.value)
    if move.kind in ("sleep", "slept"):
        record = Record(name, records.SLEPT, value, move.began, now_ms + took_ms, took_ms)
        return Save(*who, record), 0
    if move.kind == "missed":
        row = services.raft.state.tables.functions.find(job_id)
        ended = None if row is None else row.wait(move.wait)
        kind = records.SILENCE if ended is not None and ended.question else records.MISSED
        record = Record(name, kind, b"", move.began, now_ms, took_ms)
        return Save(*who, record, move.wait), 0
    pause_ms = 0
    if move.kind == "tried":
        pause_ms = _pause_ms(retry, move.known) if move.pause is None else ms(move.pause)
    record = Record(name, KINDS[move.kind], value, move.began, now_ms + pause_ms, took_ms)
    return Save(*who, record), pause_ms


def _pause_ms(retry: RetrySpec, failures: int) -> int:
    """By the retry rule of the job."""
    tries = min(max(failures, 1), TRIED_MAX)
    return retry_delay_ms(retry.strategy, tries, retry.base_ms, retry.max_ms, retry.jitter, _rng)


class StepsQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    after: Annotated[int, Meta(ge=0)] = 0
    limit: Annotated[int, Meta(ge=0, description="0: as many as there is room for.")] = 0
    from_step: str = ""  # only what a retry from this one would run again
    news: bool = False  # without what steps have returned


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/steps",
    "Show what a function has done so far, and what it waits for",
    need=CONTENTS,
)
async def get_steps(call: Call[None, StepsQuery]) -> wire.StepsAnswer:
    """In the order in which things ended; what is waited for comes last."""
    services = call.services
    view = await find_job(services, parse_job_id(call.path("job_id")))
    row = await function_of(services, view) or Function(view.id)
    after = call.query.after
    if call.query.from_step:
        after = max(after, first_again(services, row, call.query.from_step))
    row, query = replace(row), replace(call.query, after=after)  # The row may change meanwhile.
    page = await with_values(_page(row, query))
    with as_job(services, view.spec.queue, view.id):  # events have the names that it knows
        return _answer(services, view, row, after, page)


def _page(row: Function, query: StepsQuery) -> list[Record]:
    """The records of one answer."""
    page, size = list[Record](), 0
    for whole in row.records[query.after :]:
        record = replace(whole, value=b"") if query.news and whole.kind in STEPS else whole
        size += record.size
        if page and (size > ANSWER_BYTES or len(page) == query.limit):
            break
        page.append(record)
    return page


def _answer(
    services: Services, view: JobView, row: Function, after: int, page: list[Record]
) -> wire.StepsAnswer:
    tables, now_ms = services.raft.state.tables, services.raft.now_ms
    is_over = lifecycle.is_finished(view.state)
    ended = [_ended(each, n, now_ms, is_over=is_over) for n, each in enumerate(page, after + 1)]
    last = after + len(ended)
    is_last = last >= len(row.records)
    return wire.StepsAnswer(
        [*ended, *(_waiting(row.waits, now_ms) if is_last else ())],
        None if is_last else str(last),
        time_field(view.created_ms),
        row.restarts,
        has_holds(services, view),
        [each.number for each in view.attempts or () if each.log],
        view.id in tables.stopping.by_job,
        room_pause_seconds=services.step_room.pause_seconds(view.id),
        has_stopping_calls=bool(tables.callers.stopping_of(view.id)),
    )


def has_holds(services: Services, view: JobView) -> bool:
    """Whether others may wait for what the job has while it is at its worker."""
    state = services.raft.state
    is_alone = state.tables.turns.get(view.id) is None and view.id not in state.tables.job_keys.jobs
    return not is_alone or wait_reasons.takes_place(state, view)


def _ended(record: Record, number: int, now_ms: int, *, is_over: bool) -> wire.StepView:
    kind, status = SHOWN[record.kind]
    is_ahead = record.kind in (records.SLEPT, records.TRIED) and record.at_ms > now_ms
    if is_ahead and kind == "sleep":
        status = "cancelled" if is_over else "waiting"
    value = bytes(record.value)
    is_answer, is_message = record.kind == records.ANSWER, record.event.startswith(MAILBOX)
    return wire.StepView(
        Raw(record.name), "message" if is_message else kind, status, number,
        record.began, Raw(value if value not in (b"", ABSENT) else b"null"),
        None if is_answer else _event_name(record.event) or None, record.attempt,
        record.took_ms / 1000,
        None if is_ahead else time_field(record.at_ms),
        time_field(record.at_ms) if is_ahead else None,
        (record.at_ms - now_ms) / 1000 if is_ahead else None,
        by=record.event if is_answer else None,
        message_id=str(record.heard) if is_message else None,
    )  # fmt: skip


def _waiting(waits: Sequence[Wait], now_ms: int) -> Iterator[wire.StepView]:
    for wait in waits:
        yield wire.StepView(
            Raw(wait.name), _kind_of(wait), "waiting", wait.number, wait.began,
            event=", ".join(map(_event_name, wait.events)) or None,
            due_at=time_field(wait.due_ms),
            due_seconds=max(wait.due_ms - now_ms, 0) / 1000 if wait.due_ms else None,
            job_id=str(wait.awaited_job) if wait.awaited_job else None,
        )  # fmt: skip


def _event_name(name: str) -> str:
    """The name of an event, or the topic of a message, as the function knows it."""
    return name.removeprefix(MAILBOX) if name.startswith(MAILBOX) else shown(name)


def _kind_of(wait: Wait) -> str:
    if is_receive(wait):
        return "message"
    return "question" if wait.question else "event" if wait.events else "job"
