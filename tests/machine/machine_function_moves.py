"""Generates random commands for durable functions, their questions and their mailboxes."""

from machine_values import Move, later, pick, spec_of
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14, LEVEL_18, LEVEL_19
from cluster.machine.reducers.durable.views import questions
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import (
    AcceptChanges,
    AdvanceFunctions,
    AnswerQuestion,
    Await,
    Begin,
    Close,
    CloseMailbox,
    Declare,
    GiveBack,
    JournalOperation,
    Leave,
    Publish,
    Renew,
    Reply,
    Save,
    TellQuestion,
)
from cluster.machine.stored.durable.rows import (
    CLEAN_UP,
    SELF_SAVED_KINDS,
    Function,
    Question,
    Record,
    Wait,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import LinkedGroup
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.rows import SendersJob
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX


def function(state: State, m: Move) -> c.Command:
    """Generates the next operations of some running functions, mostly in a valid order."""
    moves: list[JournalOperation | Begin] = []
    if m.b == 3 and m.d == 3 and state.level >= LEVEL_14:
        return AcceptChanges(min(state.tables.functions.declarations.diverged, default=m.a))
    if m.b == 6:
        moves.append(Begin(0, 0, 0, (Record(b'"s"', m.c % 4, b"1", m.d % 2),)))
    running = [job for job in state.tables.jobs.values() if job.state == lifecycle.RUNNING]
    for job in running[: 1 + m.a % 3]:
        row = state.tables.functions.find(job.id) or Function(job.id)
        said = row.move_number if row.attempt == job.attempt else 0
        who = job.id, job.attempt + (m.b == 7), said + 1 - (m.c == 7)
        if m.a % 2:
            moves.append(Declare(*who, m.d != 4, "ab"[m.b % 2]))
        if m.c % 4 == 0:
            told = sum(record.kind not in SELF_SAVED_KINDS for record in row.records)
            retains_locks = m.b % 2 == 0 and state.level >= LEVEL_18
            only_listens = m.b == 5 and state.level >= LEVEL_19
            known = told + (m.d == 7)
            moves.append(Leave(*who, known, later(state, m.d), None, retains_locks, only_listens))
        elif m.c == 5 and row.waits:
            moves.append(Close(*who, row.waits[0].number))
        elif m.c == 6 and m.d == 6:
            moves.append(Renew(*who, b"%d" % m.a))
        elif m.c % 4 == 1:
            events = ("paid", "other")[: 1 + m.d % 2]
            asked = Question("ok?", b"{}", ("", "ops")[m.b % 2]) if m.d % 3 else None
            events = () if asked is not None else events
            moves.append(Await(*who, Wait(said + 1, b'"w"', later(state, m.d), events), asked))
        else:
            ends = row.waits[0].number if row.waits and m.d % 3 == 0 else 0
            kind = CLEAN_UP if m.b == 5 and state.level >= LEVEL_12 else m.b % 4
            moves.append(Save(*who, Record(b'"s"', kind, b"1" * (m.d % 5)), ends))
    return AdvanceFunctions(0, moves)


def question(state: State, m: Move) -> c.Command:
    """Answers a question, or sends its notification."""
    known = [row.id for row in questions(state).rows()]
    question_id = max(pick(known, m.a), 0) % (1 << 53)
    if m.b % 3:
        return AnswerQuestion(question_id, b"true", "ann")
    row = questions(state).find(question_id)
    told = 0 if row is None else row.notifications
    messages = c.JobGroup(spec_of(m.c), [b"{}"]) if m.c % 4 else None
    return TellQuestion(question_id, told + (m.d == 7), later(state, m.d), messages)


def mailbox(state: State, m: Move) -> c.Command:
    """Somebody sends a message, or a running function uses its mailbox."""
    running = [job for job in state.tables.jobs.values() if job.state == lifecycle.RUNNING]
    topic = ("a", "b")[m.d % 2]
    if m.b % 2 and running:
        job = running[m.a % len(running)]
        row = state.tables.functions.find(job.id) or Function(job.id)
        who = job.id, job.attempt, (row.move_number if row.attempt == job.attempt else 0) + 1
        box = state.tables.mailboxes.by_job.get(job.id)
        message_id = next(iter(box.received), 0) if box else 0
        receive = Await(*who, Wait(who[2], b'"r"', later(state, m.d), (TOPIC_PREFIX + topic,)))
        moves: list[JournalOperation] = [
            Reply(*who, message_id, b"1" * (1 + m.d), m.d == 7), Publish(*who, topic, b"1" * m.a),
            CloseMailbox(*who), GiveBack(*who, message_id, m.d % 3 * (m.a % 2)), *[receive] * 4,
        ]  # fmt: skip
        return AdvanceFunctions(0, [moves[m.c % len(moves)]])
    key = f"message{m.d}" if m.c % 3 == 0 else ""
    if m.b == 0:
        group = LinkedGroup(spec_of(m.c), [b"{}"], unique_keys=[f"box{m.a % 2}"])
        replaces = m.c % 2 * c.ON_CONFLICT_REPLACE
        group = replace(group, on_conflict=replaces, unique_ttl_ms=m.d * 1_000)
        command = SendMessage(0, group.spec.queue, topic, b"1", True, key, m.c, 5_000, [group])
        if state.level < LEVEL_19:
            return command
        senders_job = SendersJob(replace(group, payloads=[b""]), b"{}", total_timeout_ms=m.d * 900)
        return replace(command, senders_job=senders_job)
    job_id = max(pick([job.id for job in running] or [*state.tables.jobs], m.a), 0) % (1 << 53)
    job = state.tables.jobs.get(job_id)
    queue = "" if job is None else job.spec_row.spec.queue
    return SendMessage(job_id, queue, topic, b"1", m.c < 4, key, m.c, 5_000)
