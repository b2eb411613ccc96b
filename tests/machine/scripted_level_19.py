"""The part of the scripted run that uses feature level 19. Most of this work stays unfinished, so
that the snapshot has its rows."""

from typing import Any

from machine_failover import copy_of
from msgspec.structs import replace
from scripted_log import (
    CHARGE,
    DAY_MS,
    HOUR_MS,
    MINUTE_MS,
    REPLY_WAIT,
    WORK,
    WORKER_ID,
    Run,
    step,
    unique,
)

from cluster.machine import commands as c
from cluster.machine.base.command_results import PerJobCodes, Rejected, Settled
from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.schedule_timing_types import Window
from cluster.machine.reducers.attempts.failed_attempts import ATTEMPTS_KEPT_MAX
from cluster.machine.reducers.jobs.keys.repeatable_requests import key_of_job
from cluster.machine.reducers.locks.interrupted_blocks import RESERVED_MS_MAX, Block
from cluster.machine.reducers.nodes.ids_after_restore import failover_command
from cluster.machine.reducers.queues.window_exemptions import passes_windows
from cluster.machine.stored.durable import rows as journal
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    Await,
    Call,
    Close,
    Publish,
    Renew,
    Reply,
    Save,
)
from cluster.machine.stored.durable.rows import Record, Wait
from cluster.machine.stored.durable.tables.loose_ends import (
    OUTLASTING,
    UNCOVERED,
    UNDOING,
    UNWINDING,
)
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.machine.stored.hooks.rows import EventOrigin
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import (
    AssignNext,
    DatedGroup,
    JobPostponement,
    MixedGroup,
    RetryFunctions,
    SaveCheckpoints,
    SubmitDated,
    SubmitMixed,
)
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_CANCEL_PREVIOUS,
    ON_CONFLICT_IN_ORDER,
    ON_CONFLICT_REJECT,
    ON_CONFLICT_REPLACE,
    Callback,
    JobChanges,
    JobKey,
    JobSpec,
    KeySet,
    LinkedGroup,
    Needs,
)
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, SizeLock
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.rows import SendersJob
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.machine.stored.schedules.commands import (
    FireDatedSchedule,
    PutPipelineSchedule,
    UpdateRuns,
)
from cluster.machine.stored.schedules.rows import ScheduledWorkflow
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.capability_labels import TYPES_LABEL
from cluster.machine.stored.workers.commands import ResizeWorker
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows import rows as flows
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    RerunSteps,
    RetryWorkflow,
    SubmitWorkflow,
)
from cluster.machine.stored.workflows.rows import FAILURES_REF, MAP_ITEM_REF, Edge, StepPlan
from cluster.recovery.stored_items import import_commands, stored_items
from cluster.recovery.tail import Tail
from quorate.wire.durable import REPLAY_DIVERGED, UNDOING_NAME
from quorate.wire.durable_values import DEADLOCK, HAS_UNDO, SETTLES_KEY
from quorate.wire.parsing.value_types import EVENT_TYPES_PREFIX

DECIMAL = '["Decimal"]'
DATE = '["date"]'
TYPED = replace(WORK, payload_types=DECIMAL)
UNDO = Callback(replace(WORK, name="undo"))
REFUND = Record(b'"refund"', journal.COMPLETED, b"1", event_number=journal.UNDO_MARK)
UNDO_NOTE = Record(b'"undo"', journal.COMPLETED, event=HAS_UNDO, event_number=journal.ENDING_MARK)
HANDLER = StepPlan(
    id="handler",
    spec=WORK,
    texts=(b"", b""),
    inputs=(FAILURES_REF,),
    after=(Edge(0, "ended"),),
    teardown_of=(),
    on_workflow_failure=True,
)
NOTES_WAIT = Wait(1, b'"notes"', 0, (f"{TOPIC_PREFIX}notes",))


def call(run: Run, caller_id: int, *locks: str, **options: Any) -> int:
    """Lets a function call a job that needs these locks. Returns the id of that job."""
    child_id = run.state.next_job_id
    wait = Wait(child_id, b'"call %d"' % child_id)
    run.advance(caller_id, Call, wait, [LinkedGroup(WORK, [b"1"], locks=locks)], **options)
    return child_id


def sleep(run: Run, job_id: int, duration_ms: int) -> int:
    """Saves a sleep of a running function, and returns its end."""
    at_ms = run.state.now_ms + duration_ms
    record = Record(b'"sleep %d"' % at_ms, journal.SLEPT, at_ms=at_ms, took_ms=duration_ms)
    run.advance(job_id, Save, record)
    return at_ms


def await_reply(run: Run, job_id: int, **options: Any) -> None:
    run.advance(job_id, Await, REPLY_WAIT)
    run.suspend(job_id, DAY_MS, **options)


def complete_typed(run: Run, job_id: int, types: str = DECIMAL, output: bytes = b'"1"') -> None:
    attempt = run.state.tables.jobs[job_id].attempt
    run.tell(c.CompleteJobs(run.worker_id, [job_id], [attempt], [output], output_types=[types]))


def newest_job(run: Run) -> int:
    return max(run.state.tables.jobs)


def types_of(run: Run, job_id: int) -> str:
    return run.state.tables.jobs[job_id].spec_row.spec.payload_types


def last_record(run: Run, job_id: int) -> Record:
    return run.state.tables.functions.by_job[job_id].records[-1]


def is_ready(run: Run, job_id: int) -> bool:
    return run.state.tables.jobs[job_id].state == lifecycle.READY


def is_cancelled(run: Run, job_id: int) -> bool:
    """Returns whether a job has ended, or its function was told to clean up."""
    if job_id not in run.state.tables.jobs:
        return True
    function = run.state.tables.functions.find(job_id)
    return function is not None and function.cancellation() is not None


# -- the upgrade -----------------------------------------------------------------------------------


def raise_to_level_19(run: Run) -> None:
    """The new rules also apply to the work and the settings from level 18."""
    tables = run.state.tables
    queue, task = NOTIFICATION_LANE
    run.tell(SetControl("queue", queue, paused=True), c.SetLimit("queue", queue, concurrency=1))
    notification = run.submit(JobSpec(task, queue))
    run.refuse(c.AssignJobs(run.worker_id, [notification]), Settled([notification]))
    caller = run.start_new()
    waiting = run.start_function(call(run, caller, undo=UNDO, must_finish=True))
    await_reply(run, waiting)
    run.fail(caller)
    flow = run.start_workflow(SubmitWorkflow("upgraded", (step("book", undo=UNDO),)))
    working = run.start(flow.steps[0].job_id)
    run.tell(CancelWorkflow(flow.id))
    assert not is_cancelled(run, waiting)
    run.tell(c.RaiseLevel(LEVEL_19))
    assert is_cancelled(run, waiting)
    assert tables.loose_ends.by_job[working].kind == OUTLASTING
    run.start(notification)
    run.start_new(JobSpec(task, queue))
    run.tell(SetControl("queue", queue, paused=False))
    run.start_new(replace(WORK, queue=queue))


# -- locks -----------------------------------------------------------------------------------------


def start_holder(run: Run, *locks: str) -> int:
    """Starts a function that has completed a step under these locks."""
    job_id = run.start_function(run.submit(locks=locks))
    run.advance(job_id, Save, CHARGE)
    return job_id


def owners_of(run: Run, lock: str) -> list[str]:
    row = run.state.tables.locks.by_name.get(lock)
    return [] if row is None else [each.owner for each in row.holders]


def retain_lock_through_call(run: Run) -> None:
    """The holder gives up its semaphore, and it and its call get the priority of a waiter."""
    run.tell(SizeLock("pool", 2))
    holder = start_holder(run, "stock", "pool")
    child = call(run, holder, "pool")
    run.suspend(holder, DAY_MS)
    assert owners_of(run, "pool") == []
    urgent = run.submit(replace(WORK, priority=1), locks=("stock",))
    assert run.state.tables.jobs[child].spec_row.spec.priority == 1
    run.pass_time(1_000)
    run.complete(run.start(child))
    assert not is_ready(run, urgent)
    run.complete(run.start_function(holder))
    assert is_ready(run, urgent)


def retain_lock_beside_listener(run: Run) -> None:
    holder = start_holder(run, "listener")
    sleep(run, holder, DAY_MS)
    await_reply(run, holder, only_listens=True)
    assert owners_of(run, "listener") == [f"job {holder}"]


def release_lock_for_event_or_postponed_step(run: Run) -> None:
    await_reply(run, start_holder(run, "released"))
    assert owners_of(run, "released") == []
    holder = start_holder(run, "released")
    tried = Record(b'"poll"', journal.TRIED, at_ms=DAY_MS, event_number=journal.POSTPONED_MARK)
    run.advance(holder, Save, tried)
    run.suspend(holder, DAY_MS)
    assert owners_of(run, "released") == []


def release_lock_for_sender(run: Run) -> None:
    """While a call waits for an event, the caller keeps its lock only until somebody asks."""
    holder = start_holder(run, "inbox")
    child = run.start_function(call(run, holder))
    run.suspend(holder, DAY_MS)
    inner = run.start_function(call(run, child))
    run.suspend(child, DAY_MS)
    await_reply(run, inner)
    assert owners_of(run, "inbox") == [f"job {holder}"]
    run.tell(AcquireLock("inbox", "sender", HOUR_MS, DAY_MS))
    assert owners_of(run, "inbox") == ["sender"]


def refuse_call_that_needs_own_lock(run: Run) -> None:
    holder = start_holder(run, "own")
    groups = [LinkedGroup(WORK, [b"1"], locks=("own",))]
    move = Call(holder, 1, 9, Wait(1, b'"inner"'), groups, stops_for_locks=True)
    run.refuse(AdvanceFunctions(run.worker_id, [move]), PerJobCodes([Rejected.LOCK_CYCLE]))


def give_unused_lock_to_call(run: Run) -> None:
    holder = run.start_function(run.submit(locks=("unused",)))
    child = call(run, holder, "unused", stops_for_locks=True)
    run.suspend(holder, DAY_MS)
    assert is_ready(run, child)


def fail_call_that_closes_cycle(run: Run) -> None:
    first = start_holder(run, "left")
    second = start_holder(run, "right")
    call(run, first, "right", stops_for_locks=True)
    run.suspend(first, DAY_MS)
    loser = call(run, second, "left", stops_for_locks=True)
    assert loser not in run.state.tables.jobs
    assert DEADLOCK.encode() in bytes(last_record(run, second).value)


def spare_clean_up_in_cycle(run: Run) -> None:
    """A call that is clean-up cannot fail, so the other call of the cycle does."""
    first = start_holder(run, "north")
    second = start_holder(run, "south")
    loser = call(run, first, "south")
    run.suspend(first, DAY_MS)
    run.advance(second, Save, REFUND)
    clean_up = call(run, second, "north")
    assert loser not in run.state.tables.jobs
    assert clean_up in run.state.tables.jobs


def release_lock_before_first_step(run: Run) -> None:
    holder = run.start_function(run.submit(locks=("early",)))
    run.suspend(holder, sleep(run, holder, DAY_MS))
    assert owners_of(run, "early") == []


def keep_lock_for_undos(run: Run) -> None:
    """The lock outlasts its holder, but not the backoff of an undo."""
    holder = start_holder(run, "undone")
    for _ in range(2):
        run.complete(run.start(call(run, holder, undo=UNDO)))
    run.fail(holder)
    last_undo = newest_job(run)
    waiter = run.submit(locks=("undone",))
    run.complete(run.start(last_undo - 1))
    assert not is_ready(run, waiter)
    run.fail(run.start(last_undo), retry_at_ms=DAY_MS)
    assert is_ready(run, waiter)
    assert run.state.tables.loose_ends.by_job[last_undo].kind == UNDOING


def keep_lock_until_call_has_stopped(run: Run) -> None:
    holder = start_holder(run, "stopping")
    child = run.start(call(run, holder))
    run.fail(holder)
    assert owners_of(run, "stopping")
    run.report_stop(child)
    assert owners_of(run, "stopping") == []


def keep_lock_for_backoff_of_call(run: Run) -> None:
    """The backoff of a call is work, but the lock does not wait for a step of its clean-up."""
    holder = start_holder(run, "backoff")
    child = run.start_function(call(run, holder, undo=UNDO, must_finish=True))
    run.fail(holder)
    run.fail(child, retry_at_ms=run.state.now_ms + 3_000)
    run.pass_time(3_000)
    assert owners_of(run, "backoff")
    run.start_function(child)
    run.advance(child, Save, replace(REFUND, kind=journal.TRIED, at_ms=DAY_MS))
    run.suspend(child, DAY_MS)
    run.pass_time(2_000)
    assert owners_of(run, "backoff") == []


def keep_lock_for_calls(run: Run) -> None:
    """An operator can release a lock that outlasts its holder."""
    for lock in ("forced", "lingering"):
        holder = start_holder(run, lock)
        child = run.start_function(call(run, holder, undo=UNDO, must_finish=True))
        run.start(call(run, child))
        run.suspend(child, DAY_MS)
        run.fail(holder)
    run.tell(ReleaseLock("forced", *owners_of(run, "forced")))
    assert owners_of(run, "forced") == []
    assert run.state.tables.shared_locks.lingering("lingering") is not None


def release_lock_that_undo_needs(run: Run) -> None:
    holder = start_holder(run, "needed")
    undo = replace(UNDO, needs=Needs(locks=("needed",)))
    run.complete(run.start(call(run, holder, undo=undo)))
    run.fail(holder)
    undo_id = run.start(newest_job(run))
    assert owners_of(run, "needed") == [f"job {undo_id}"]


def reserve_lock_of_interrupted_block(run: Run) -> None:
    """The replay of an earlier block borrows the lock. A reservation does not last for ever."""
    job_id = run.start_function(run.submit(replace(WORK, max_retries=1)))
    reservation = Block(job_id, 2).reservation
    run.advance(job_id, Save, CHARGE)
    for lock in ("block", "abandoned"):
        run.tell(AcquireLock(lock, f"job {job_id} at old (block 2)", 3_000))
    run.fail(job_id, outcome="lost", retry_at_ms=1)
    run.tell(AcquireLock("block", "other", HOUR_MS, DAY_MS))
    run.start_function(job_id)
    run.tell(AcquireLock("block", f"job {job_id} at new (block 3)", HOUR_MS))
    assert owners_of(run, "block") == [reservation]
    earlier = f"job {job_id} at new (block 1)"
    run.tell(AcquireLock("block", earlier, HOUR_MS))
    run.tell(ReleaseLock("block", earlier))
    assert owners_of(run, "block") == [reservation]
    same = f"job {job_id} at new (block 2)"
    run.tell(AcquireLock("block", same, HOUR_MS))
    assert owners_of(run, "block") == [same]
    for _ in range(RESERVED_MS_MAX // 4_000 + 1):  # A later timer would count as an outage.
        run.pass_time(4_000)
    assert owners_of(run, "abandoned") == []


# -- types of values -------------------------------------------------------------------------------


def change_types_of_payload(run: Run) -> None:
    job_id = run.submit(replace(TYPED, progress_timeout_ms=MINUTE_MS))
    run.tell(c.ChangeJob(job_id, JobChanges(b"2")))
    assert types_of(run, job_id) == ""
    run.tell(c.ChangeJob(job_id, JobChanges(b'"3"', payload_types=DECIMAL)))
    assert types_of(run, job_id) == DECIMAL
    run.advance(run.start_function(job_id), Renew, b'"2030-01-01"', DATE)
    assert types_of(run, job_id) == DATE


def save_typed_values(run: Run) -> None:
    tables = run.state.tables
    job_id = run.start_function(run.submit())
    run.tell(SaveCheckpoints(run.worker_id, [job_id], [1], [b'"1"'], with_types=(job_id,)))
    assert tables.checkpoints.row_of(job_id).has_types
    run.advance(job_id, Publish, "total", b'"1"', DECIMAL)
    send = SendMessage(job_id, WORK.queue, "notes", b'"1"', True, payload_types=DECIMAL)
    _, message_id = run.tell(send).ids
    run.advance(job_id, Await, NOTES_WAIT)
    assert last_record(run, job_id).types == DECIMAL
    run.advance(job_id, Reply, message_id, b'"2030-01-01"', types=DATE)
    mailbox = tables.mailboxes.by_job[job_id]
    assert mailbox.published["total"].payload_types == DECIMAL
    assert mailbox.received[message_id].reply_types == DATE


def pass_types_to_caller_and_follow_ups(run: Run) -> None:
    caller = run.start_function(run.submit())
    child = run.start(call(run, caller, undo=UNDO))
    run.tell(c.CompleteMany([run.worker_id], [1], [child], [1], [b'"1"'], output_types=[DECIMAL]))
    assert last_record(run, caller).types == DECIMAL
    run.fail(caller)
    assert DECIMAL in types_of(run, newest_job(run))
    complete_typed(run, run.start(run.submit(on_success=Callback(WORK))))
    assert DECIMAL in types_of(run, newest_job(run))


def call_for_plain_json(run: Run) -> None:
    caller = run.start_function(run.submit())
    child = call(run, caller, reads_json=True)
    assert run.state.tables.callers.get(caller).calls[child].reads_json


def keep_types_for_retried_caller(run: Run) -> None:
    caller = run.start_function(run.submit())
    child = run.start(call(run, caller))
    run.fail(child)
    run.fail(caller)
    run.tell(RetryFunctions([caller], decisions={caller: run.decide(caller)}))
    run.tell(c.RetryJobs([child]))
    complete_typed(run, run.start(child))
    assert run.state.tables.callers.get(caller).calls[child].output_types == DECIMAL


def keep_types_from_older_worker(run: Run) -> None:
    """No attempt on a worker without types reads a value that needs them."""
    caller = run.start_function(run.submit())
    child = run.start(call(run, caller))
    run.suspend(caller)
    run.tell(c.AssignJobs(WORKER_ID, [caller]))
    send = SendMessage(caller, WORK.queue, "notes", b'"1"', payload_types=DECIMAL)
    run.refuse(send, Rejected.LACKS_TYPES)
    complete_typed(run, child)
    assert is_ready(run, caller)
    handler = run.submit(replace(WORK, payload_types=f"{EVENT_TYPES_PREFIX}{DECIMAL}]"))
    save = Save(handler, 1, 1, CHARGE)
    run.tell(c.AssignJobs(WORKER_ID, [handler]), AdvanceFunctions(WORKER_ID, [save]))
    assert types_of(run, handler) == ""


def reading(name: str, source: int, ref: int, **options: Any) -> StepPlan:
    """Returns a step whose payload is a list with one input."""
    return StepPlan(
        id=name,
        spec=WORK,
        texts=(b"[", b"]"),
        inputs=(ref,),
        after=(Edge(source),),
        type_texts=('["list",[', "]]"),
        **options,
    )


def publish_typed_event(run: Run) -> None:
    job_id = run.start_function(run.submit())
    run.advance(job_id, Await, Wait(1, b'"first"', 0, ("priced",)))
    plans = step("priced", wait=flows.Wait("priced", DAY_MS)), reading("bill", 0, 0)
    flow = run.start_workflow(SubmitWorkflow("pricing", plans))
    due_ms = run.state.now_ms + 2_000
    run.tell(PutPipelineSchedule("price", WORK, b"{}", "", DAY_MS, due_ms, keep_runs=9))
    run.tell(FireDatedSchedule("price", due_ms, due_ms + DAY_MS, launches=[due_ms], starts=[0]))
    origin = EventOrigin("price", due_ms)
    run.tell(PublishEvent("priced", b'"1"', DAY_MS, origin=origin, types=DECIMAL))
    assert last_record(run, job_id).types == DECIMAL
    assert types_of(run, flow.steps[1].job_id).startswith(EVENT_TYPES_PREFIX)
    run.tell(PublishEvent("priced", b'"2030-01-01"', DAY_MS, types=DATE))
    run.advance(job_id, Await, Wait(2, b'"second"', 0, ("priced",)))
    assert last_record(run, job_id).types == DATE
    run.advance(job_id, Await, Wait(3, b'"third"', 0, ("priced",)))


def pass_types_through_fan_out(run: Run) -> None:
    plans = (
        step("list"),
        reading("items", 0, MAP_ITEM_REF, each=0, max_parallel=1),
        reading("again", 1, MAP_ITEM_REF, each=1),
        reading("sum", 1, flows.input_ref(1, "list")),
        reading("stream", 1, flows.input_ref(1, "stream")),
    )
    flow = run.start_workflow(SubmitWorkflow("typed", plans))
    list_types = f'["list",[{DECIMAL},{DATE}]]'
    complete_typed(run, run.start(flow.steps[0].job_id), list_types, b'["1","2030-01-01"]')
    for types in (DECIMAL, DATE):
        item = run.start(newest_job(run))
        assert types in types_of(run, item)
        complete_typed(run, item, types)
    assert flow.steps[2].item_type_numbers == [0, 1]
    assert list_types in types_of(run, flow.steps[3].job_id)


def owe_typed_teardown(run: Run) -> None:
    graph = ScheduledWorkflow((step("setup"), reading("teardown", 0, 0, teardown_of=(0,))))
    run.tell(
        PutPipelineSchedule("lab", WORK, b"{}", "", DAY_MS, DAY_MS, workflow=graph, keep_runs=9)
    )
    flow = run.start_workflow(c.TriggerSchedule("lab"))
    complete_typed(run, run.start(flow.steps[0].job_id))
    run.fail(run.start(flow.steps[1].job_id))
    run.tell(RerunSteps((flow.id,)))
    assert DECIMAL in flow.steps[1].owed_types


# -- messages --------------------------------------------------------------------------------------


def submit_or_send(run: Run, key: str, payload: bytes) -> int:
    """Sends a message to the job of a key, and returns the id of that job."""
    group = LinkedGroup(WORK, [payload], **unique(key, on_conflict=ON_CONFLICT_REPLACE))
    senders_job = SendersJob(
        options=replace(group, payloads=[b""]),
        payload=payload,
        keys=KeySet((JobKey("site", key),)),
        notes=b"{}",
        options_bytes=100,
        delay_ms=MINUTE_MS,
        queue_timeout_ms=DAY_MS,
        total_timeout_ms=DAY_MS,
    )
    send = SendMessage(0, WORK.queue, "notes", b"1", groups=[group], senders_job=senders_job)
    return run.tell(send).first


def hand_over_unread_messages(run: Run) -> None:
    tables = run.state.tables
    first = run.start_function(submit_or_send(run, "cart", b"1"))
    run.advance(first, Await, NOTES_WAIT)
    run.advance(first, Renew, b"1")
    for payload in (b"2", b"3"):
        assert submit_or_send(run, "cart", payload) == first
    run.complete(run.start_function(first))
    second = tables.mailboxes.by_job[first].moved_to
    assert tables.jobs[second].payload == b"2"
    assert len(tables.mailboxes.by_job[second].unread) == 2


def keep_only_last_senders_job(run: Run) -> None:
    job_id = run.start_function(submit_or_send(run, "chat", b"1"))
    run.advance(job_id, Await, NOTES_WAIT)
    mailbox = run.state.tables.mailboxes.by_job[job_id]
    assert mailbox.last_job is not None
    assert [each.job for each in mailbox.received.values()] == [None]


# -- attempts and calls ----------------------------------------------------------------------------


def record_slot_time(run: Run) -> None:
    spending = run.state.tables.spending
    job_id = run.start_function(run.submit(replace(WORK, max_retries=1)))
    run.advance(job_id, Save, CHARGE)
    run.suspend(job_id, slotless_ms=500)
    assert spending.of(job_id).uses[-1].slotless_ms == 500
    sleep(run, run.start_function(job_id), MINUTE_MS)
    run.fail(job_id, outcome="lost", retry_at_ms=1)
    assert spending.of(job_id).uses[-1].slotless_ms == 2_000
    run.suspend(run.start_function(job_id), DAY_MS)
    assert spending.of(job_id).uses[-1].has_suspended


def record_time_of_dropped_attempt(run: Run) -> None:
    job_id = run.submit(replace(WORK, max_retries=99))
    for _ in range(ATTEMPTS_KEPT_MAX + 1):
        run.fail(run.start(job_id), retry_at_ms=1)
    assert run.state.tables.spending.of(job_id).uses[-1].unlisted_ms == 1_000


def lose_job_of_resized_worker(run: Run) -> None:
    """Two jobs have shared the only slot that the worker has left."""
    worker_id = run.tell(c.RegisterWorker(WorkerSpec("resized", 2, ("*",), ()))).worker_id
    job_ids = [run.submit(), run.submit()]
    run.tell(c.AssignJobs(worker_id, job_ids))
    run.tell(ResizeWorker(worker_id, 1))
    run.tell(c.FailJobs(worker_id, [c.JobFailure(job_ids[0], 1, "E", "", 0, outcome="lost")]))
    assert run.state.tables.spending.of(job_ids[0]).uses[-1].slotless_ms == 1_000
    run.tell(c.RemoveWorker(worker_id, lost=True))
    run.refuse(ResizeWorker(worker_id, 2), Rejected.UNKNOWN_WORKER)


def run_undos_after_crash(run: Run) -> None:
    """After a replay that crashes too, one last attempt only runs the undos."""
    job_id = run.start_function(run.submit())
    run.advance(job_id, Save, UNDO_NOTE)
    run.advance(job_id, Save, CHARGE)
    run.fail(job_id, error_type="ProcessCrashed")
    for _ in range(2):
        assert is_ready(run, job_id)
        run.fail(run.start_function(job_id), error_type="ProcessCrashed")
    assert job_id in run.state.tables.dead


def fail_after_crash_without_undos(run: Run) -> None:
    job_id = run.start_function(run.submit())
    for record in (UNDO_NOTE, CHARGE, REFUND):
        run.advance(job_id, Save, record)
    run.fail(job_id, error_type="ProcessCrashed")
    assert job_id in run.state.tables.dead


def submit_independent_job(run: Run) -> None:
    caller = run.start_function(run.submit())
    child = call(run, caller, is_detached=True)
    taken = unique("independent", on_conflict=ON_CONFLICT_REJECT)
    run.submit(**taken)
    move = Call(caller, 1, 9, Wait(1, b'"taken"'), [LinkedGroup(WORK, [b"1"], **taken)])
    command = AdvanceFunctions(run.worker_id, [replace(move, is_detached=True)])
    run.refuse(command, PerJobCodes([Rejected.CONFLICT]))
    run.fail(caller)
    assert is_ready(run, child)


def start_call_in_its_entry(run: Run) -> None:
    """The assignment is not for a job that an earlier command has made ready."""
    worker = WorkerSpec("eager", 9, ("*",), (WORK.name,))
    worker_id = run.tell(c.RegisterWorker(worker)).worker_id
    callers = [run.start_function(run.submit()) for _ in range(2)]
    moves = [Call(each, 1, 1, Wait(1, b'"call"'), [LinkedGroup(WORK, [b"1"])]) for each in callers]
    calls = [AdvanceFunctions(run.worker_id, [each]) for each in moves]
    run.tell(*calls, AssignNext(worker_id, 1))
    assert [*run.state.tables.workers[worker_id].running] == [newest_job(run)]


def undo_cancellation_of_suspended_function(run: Run) -> None:
    """The history must not count the suspended attempt twice."""
    job_id = run.start_new()
    run.advance(job_id, Save, CHARGE)
    run.suspend(job_id, DAY_MS)
    undo_id = run.tell(BeginUndo("cancel")).number
    run.tell(c.CancelJobs([job_id], undo_id=undo_id))
    (page,) = run.state.tables.undo_log.restorable_pages(undo_id)
    run.tell(Undo(undo_id, page.number))
    (undone,) = run.effects.jobs_undone
    assert undone.job.started_ms == 0


# -- keys ------------------------------------------------------------------------------------------


def free_key_of_undone_dead_letter(run: Run) -> None:
    """The effects of a failed call keep the key of its caller."""
    first = run.start_function(run.submit(**unique("refunded")))
    run.advance(first, Save, CHARGE)
    run.advance(first, Save, REFUND)
    run.fail(first)
    second = run.start_function(run.submit(**unique("refunded")))
    assert second > first
    child = run.start_function(call(run, second))
    run.advance(child, Save, CHARGE)
    run.fail(child)
    run.fail(second)
    assert run.submit(**unique("refunded")) == -second


def keep_key_after_interruption(run: Run) -> None:
    """A step that was running may have had an effect that no undo has reversed."""
    job_id = run.start_function(run.submit(**unique("interrupted")))
    run.advance(job_id, Save, CHARGE)
    run.advance(job_id, Save, REFUND)
    run.fail(job_id, error_type="ProcessCrashed")
    assert run.submit(**unique("interrupted")) == -job_id


def free_key_of_function_without_work(run: Run) -> None:
    job_id = run.start_function(run.submit(**unique("no work")))
    run.fail(job_id)
    assert run.submit(**unique("no work")) > job_id


def keep_key_until_call_is_undone(run: Run) -> None:
    for key, undo in (("not undone", None), ("call undone", UNDO)):
        first = run.start_function(run.submit(**unique(key)))
        run.complete(run.start(call(run, first, undo=undo)))
        run.fail(first)
        assert run.submit(**unique(key)) == -first
    run.complete(run.start(newest_job(run)))
    assert run.submit(**unique("call undone")) > first


def free_key_only_if_step_key_is_settled(run: Run) -> None:
    used = Record(b'"key"', journal.COMPLETED, event_number=journal.KEY_MARK)
    failed = Record(b'"pay"', journal.FAILED)
    for key, fact in (("unknown", ""), ("declined", SETTLES_KEY)):
        job_id = run.start_function(run.submit(**unique(key)))
        run.advance(job_id, Save, used)
        run.advance(job_id, Save, replace(failed, event=fact))
        run.fail(job_id)
        assert (run.submit(**unique(key)) > job_id) == (fact == SETTLES_KEY)


def keep_key_that_job_may_repeat(run: Run) -> None:
    live = run.start_function(run.submit())
    ended = run.start_new()
    group = c.JobGroup(WORK, [b"1"])
    keys = [key_of_job(run.state, "mail", each) for each in (live, ended)]
    requests = [c.SubmitJobs([group], key, 1, 5_000) for key in keys]
    first_ids = [run.tell(each).first for each in requests]
    run.complete(ended)
    run.pass_time(2 * MINUTE_MS)
    assert run.tell(requests[0]).first == first_ids[0]
    assert run.tell(requests[1]).first > first_ids[1]


def cancel_previous_jobs(run: Run) -> None:
    """Each kind of submission replaces the job before it, and waits for the first job's undo."""
    options = unique("search", on_conflict=ON_CONFLICT_CANCEL_PREVIOUS)
    first = run.start(run.submit(**options))
    run.complete(run.start(call(run, first, undo=UNDO)))
    for command in (
        c.SubmitJobs([c.JobGroup(WORK, [b"2"], **options)]),
        SubmitMixed([MixedGroup(WORK, [b"3"], **options)]),
        SubmitDated([DatedGroup(WORK, [b"4"], **options)]),
    ):
        (last,) = run.tell(command).ids
    run.report_stop(first)
    (undo_row,) = run.state.tables.loose_ends.of_owner(first)
    assert not is_ready(run, last)
    run.complete(run.start(undo_row.job_id))
    run.start(last)
    assert run.state.tables.dependents.get(run.submit(**options)).superseded == (last,)


def cancel_queued_and_ended_jobs(run: Run) -> None:
    """The submission cancels a whole queue of jobs, and waits for nothing after an ended job."""
    in_order = unique("queued", on_conflict=ON_CONFLICT_IN_ORDER)
    queued = [run.submit(**in_order) for _ in range(2)]
    options = unique("queued", on_conflict=ON_CONFLICT_CANCEL_PREVIOUS)
    job_id = run.submit(**options)
    assert all(is_cancelled(run, each) for each in queued)
    run.complete(run.start(job_id))
    assert is_ready(run, run.submit(**options))


def cancel_previous_only_once(run: Run) -> None:
    """A second cancellation would cut the clean-up of the first job short."""
    options = unique("cleans up", on_conflict=ON_CONFLICT_CANCEL_PREVIOUS)
    first = run.start_function(run.submit(**options))
    run.advance(first, Save, CHARGE)
    child = run.start(call(run, first, undo=UNDO, must_finish=True))
    run.submit(**options)
    last = run.submit(**options)
    assert first in run.state.tables.jobs
    run.fail(first, error_type="Cancelled")
    assert run.state.tables.dependents.predecessor(last) == child


# -- workflows and queues --------------------------------------------------------------------------


def handle_failure_of_workflow(run: Run) -> None:
    submit = SubmitWorkflow("handled", (step("pay"), HANDLER))
    completed = run.start_workflow(submit)
    run.complete(run.start(completed.steps[0].job_id))
    assert completed.steps[1].state == lifecycle.SKIPPED
    cancelled = run.start_workflow(submit)
    run.tell(CancelWorkflow(cancelled.id))
    assert not cancelled.steps[1].job_id
    failed = run.start_workflow(submit)
    run.fail(run.start(failed.steps[0].job_id))
    job_id = run.start(failed.steps[1].job_id)
    assert bytes(run.state.tables.jobs[job_id].payload).startswith(b'{"pay":')
    run.complete(job_id)
    assert failed.state == lifecycle.FAILED
    run.tell(RetryWorkflow(failed.id))
    run.complete(run.start(failed.steps[0].job_id))
    assert failed.steps[1].state == lifecycle.SKIPPED


def run_handler_after_failed_rerun(run: Run) -> None:
    graph = ScheduledWorkflow((step("pay"), HANDLER))
    run.tell(
        PutPipelineSchedule("rerun", WORK, b"{}", "", DAY_MS, DAY_MS, workflow=graph, keep_runs=9)
    )
    flow = run.start_workflow(c.TriggerSchedule("rerun"))
    run.complete(run.start(flow.steps[0].job_id))
    assert flow.steps[1].state == lifecycle.SKIPPED
    run.tell(RerunSteps((flow.id,), steps=("pay",), downstream=False))
    run.fail(run.start(flow.steps[0].job_id))
    assert is_ready(run, flow.steps[1].job_id)


def tell_handler_of_step_without_job(run: Run) -> None:
    plans = step("paid", wait=flows.Wait("never", 1_000)), HANDLER
    flow = run.start_workflow(SubmitWorkflow("unpaid", plans))
    run.pass_time(3_000)
    assert b'"failed"' in bytes(run.state.tables.jobs[flow.steps[1].job_id].payload)


def tell_handler_of_late_step(run: Run) -> None:
    """A step with an undo completes after the workflow's timeout."""
    plans = step("book", undo=UNDO), HANDLER
    flow = run.start_workflow(SubmitWorkflow("overdue", plans, timeout_ms=3_000))
    job_id = run.start(flow.steps[0].job_id)
    run.pass_time(5_000)
    run.complete(job_id)
    assert b'"deadline"' in bytes(run.state.tables.jobs[flow.steps[1].job_id].payload)


def keep_run_whose_step_has_begun(run: Run) -> None:
    """The schedule starts other work now, and no worker serves the task of its run."""
    plan = replace(step("book", undo=UNDO), spec=replace(WORK, name="retired"))
    put = PutPipelineSchedule("retired", WORK, b"{}", "", DAY_MS, DAY_MS, keep_runs=9)
    run.tell(replace(put, workflow=ScheduledWorkflow((plan,))))
    flow = run.start_workflow(c.TriggerSchedule("retired"))
    job_id = run.start(flow.steps[0].job_id)
    run.fail(job_id, outcome="released")
    run.tell(replace(put, replace=True))
    assert flow.id in run.state.tables.outdated_runs.by_id
    run.tell(UpdateRuns((flow.id,)))
    assert flow.id not in run.state.tables.outdated_runs.by_id
    assert flow.cancelled is None


def count_cancelled_items(run: Run) -> None:
    flow = run.start_workflow(SubmitWorkflow("counted", (step("items", items=b"[1,2]"),)))
    run.tell(c.CancelJobs([newest_job(run)]))
    assert flow.steps[0].cancelled_items == 1
    assert flow.steps[0].keeps_items


def pass_closed_window(run: Run) -> None:
    """A function that has begun goes on outside the windows of its queue."""
    spec = replace(WORK, queue="night")
    begun = run.start_function(run.submit(spec))
    run.advance(begun, Save, CHARGE)
    run.suspend(begun)
    windows = (Window(22 * 3_600, 23 * 3_600),)
    run.tell(SetControl("queue", "night", windows=windows, timezone="Africa/Abidjan"))
    assert passes_windows(run.state.tables, begun)
    assert not passes_windows(run.state.tables, run.submit(spec))
    run.start(begun)


# -- cancellation ----------------------------------------------------------------------------------


def end_call_once_it_waits(run: Run) -> None:
    """A short sleep is work. The cancelled call leaves a step that no undo covers."""
    caller = run.start_new()
    child = run.start_function(call(run, caller, undo=UNDO, must_finish=True))
    run.advance(child, Save, CHARGE)
    run.fail(caller)
    wakes_ms = sleep(run, child, 5_000)
    run.suspend(child, wakes_ms)
    run.wait_until(wakes_ms + 1_000)
    assert not is_cancelled(run, child)
    sleep(run, run.start_function(child), DAY_MS)
    assert not is_cancelled(run, child)
    run.suspend(child, DAY_MS)
    assert is_cancelled(run, child)
    run.fail(run.start_function(child), error_type="Cancelled")
    assert run.state.tables.loose_ends.by_job[child].kind == UNCOVERED


def end_call_that_polls_for_an_hour(run: Run) -> None:
    """Short sleeps add up. The call has no clean-up, so it ends at once."""
    caller = run.start_new()
    child = run.start(call(run, caller, undo=UNDO, must_finish=True))
    run.fail(caller)
    wakes_ms = sleep(run, child, 2 * MINUTE_MS)
    run.suspend(child, wakes_ms)
    run.wait_until(wakes_ms + 1_000)
    assert not is_cancelled(run, child)
    run.suspend(child, sleep(run, run.start(child), 59 * MINUTE_MS))
    assert child not in run.state.tables.jobs


def end_calls_of_call_that_waits(run: Run) -> None:
    caller = run.start_new()
    middle = run.start(call(run, caller, undo=UNDO, must_finish=True))
    inner = run.start_function(call(run, middle))
    run.advance(inner, Save, CHARGE)
    await_reply(run, inner)
    run.suspend(middle, DAY_MS)
    run.fail(caller)
    assert middle not in run.state.tables.jobs
    assert is_cancelled(run, inner)


def record_uncovered_work_of_nested_call(run: Run) -> None:
    caller = run.start_new()
    middle = run.start_function(call(run, caller, undo=UNDO, must_finish=True))
    run.advance(middle, Save, CHARGE)
    inner = run.start_function(call(run, middle))
    run.advance(inner, Save, CHARGE)
    await_reply(run, inner)
    run.suspend(middle, DAY_MS)
    run.fail(caller)
    for job_id in (middle, inner):
        run.fail(run.start_function(job_id), error_type="Cancelled")
        assert run.state.tables.loose_ends.by_job[job_id].kind == UNCOVERED


def end_calls_at_open_breaker(run: Run) -> None:
    """A backoff is work, unless an open breaker holds the next try back."""
    spec = replace(WORK, name="broken", max_retries=9)
    run.tell(c.SetLimit("task", "broken", breaker=1, probe_ms=DAY_MS))
    plans = tuple(replace(step(name, undo=UNDO), spec=spec) for name in ("function", "plain"))
    flow = run.start_workflow(SubmitWorkflow("broken", plans))
    function = run.start_function(flow.steps[0].job_id)
    plain = run.start(flow.steps[1].job_id)
    run.advance(function, Save, replace(CHARGE, kind=journal.TRIED, at_ms=DAY_MS))
    run.suspend(function, DAY_MS)
    run.tell(CancelWorkflow(flow.id))
    assert not is_cancelled(run, function)
    failure = c.JobFailure(plain, 1, "ConnectionError", "", 0)
    run.tell(c.FailByOutage(run.worker_id, [failure]))
    run.pass_time(MINUTE_MS)
    assert is_cancelled(run, function)
    assert is_cancelled(run, plain)


def cancel_only_call_that_waits(run: Run) -> None:
    caller = run.start_new()
    working = run.start(call(run, caller, undo=UNDO, must_finish=True))
    waiting = run.start(call(run, caller, undo=UNDO, must_finish=True))
    run.tell(c.PostponeJobs(run.worker_id, [JobPostponement(waiting, 1, DAY_MS)]))
    run.tell(c.CancelJobs([waiting]))
    assert is_cancelled(run, waiting)
    run.refuse(c.CancelJobs([working]), PerJobCodes([Rejected.MUST_FINISH]))


def end_waiting_steps_of_cancelled_workflow(run: Run) -> None:
    plans = step("calls", undo=UNDO), step("polls", undo=UNDO)
    flow = run.start_workflow(SubmitWorkflow("given up", plans))
    caller = run.start_function(flow.steps[0].job_id)
    polling = run.start(flow.steps[1].job_id)
    child = run.start_function(call(run, caller))
    run.suspend(caller, DAY_MS)
    run.tell(CancelWorkflow(flow.id))
    assert not is_cancelled(run, caller)
    await_reply(run, child)
    assert is_cancelled(run, caller)
    run.tell(c.PostponeJobs(run.worker_id, [JobPostponement(polling, 1, DAY_MS)]))
    assert is_cancelled(run, polling)


def complete_call_with_undo(run: Run, caller_id: int) -> None:
    run.complete(run.start(call(run, caller_id, undo=UNDO)))


def undo_nested_call_first(run: Run) -> None:
    """The caller's undo waits for the clean-up of its open call, and for that call's undo."""
    outer = run.start_new()
    complete_call_with_undo(run, outer)
    inner = run.start_function(call(run, outer))
    run.advance(inner, Save, CHARGE)
    complete_call_with_undo(run, inner)
    run.fail(outer)
    outer_undo = newest_job(run)
    assert run.state.tables.loose_ends.by_job[inner].kind == UNWINDING
    run.fail(inner, error_type="Cancelled")
    inner_undo = run.start(newest_job(run))
    run.pass_time(MINUTE_MS)
    assert not is_ready(run, outer_undo)
    run.complete(inner_undo)
    assert is_ready(run, outer_undo)


def undo_calls_of_step_first(run: Run) -> None:
    plans = step("book", undo=UNDO), step("pay", Edge(0))
    flow = run.start_workflow(SubmitWorkflow("nested", plans))
    run.complete(run.start(flow.steps[0].job_id))
    job_id = run.start(flow.steps[1].job_id)
    complete_call_with_undo(run, job_id)
    run.fail(job_id)
    (inner_undo,) = run.state.tables.loose_ends.of_owner(job_id)
    assert run.state.tables.dependents.predecessor(flow.steps[0].undo_id) == inner_undo.job_id


def undo_call_that_was_given_up_first(run: Run) -> None:
    """The function gives up a call that still completes, and fails while that undo runs."""
    caller = run.start_new()
    complete_call_with_undo(run, caller)
    loser = run.start(call(run, caller, undo=UNDO, must_finish=True))
    run.advance(caller, Close, loser)
    run.complete(loser)
    first_undo = run.start(newest_job(run))
    run.fail(caller)
    assert run.state.tables.dependents.predecessor(newest_job(run)) == first_undo


def wait_for_call_of_completed_call(run: Run) -> None:
    outer = run.start_new()
    middle = run.start(call(run, outer, undo=UNDO))
    inner = run.start(call(run, middle, undo=UNDO, must_finish=True))
    run.complete(middle)
    run.fail(outer)
    assert run.state.tables.dependents.predecessor(newest_job(run)) == inner


def cancel_calls_before_undoing_steps(run: Run) -> None:
    caller = run.start_function(run.submit())
    child = call(run, caller)
    run.advance(caller, Save, replace(UNDO_NOTE, name=UNDOING_NAME, event=""))
    assert is_cancelled(run, child)


def end_call_that_waits_for_a_fix(run: Run) -> None:
    caller = run.start_new()
    child = run.start_function(call(run, caller, undo=UNDO, must_finish=True))
    run.advance(child, Save, CHARGE)
    run.fail(child, error_type=REPLAY_DIVERGED, retry_at_ms=DAY_MS)
    run.fail(caller)
    assert is_cancelled(run, child)


# -- failover --------------------------------------------------------------------------------------


def recover_lost_work(run: Run) -> None:
    """The import restores a function's lock and a call that outlasts its caller. A lost message
    whose recipient has ended starts the sender's job."""
    tables = run.state.tables
    recipient = run.start_function(submit_or_send(run, "lost message", b"1"))
    primary = run.fork()
    tail = Tail(copy_of(run.state))
    holder = start_holder(primary, "recovered")
    primary.suspend(holder, sleep(primary, holder, DAY_MS))
    running = start_holder(primary, "running")
    complete_typed(primary, primary.start_new())
    primary.submit(**unique("lost", on_conflict=ON_CONFLICT_CANCEL_PREVIOUS))
    caller = primary.start_new()
    child = primary.start(call(primary, caller, undo=UNDO, must_finish=True))
    primary.fail(caller)
    submit_or_send(primary, "lost message", b"2")
    for entry in primary.log:
        tail.apply(c.decode_batch(entry))
    run.tell(failover_command(run.state, 0))
    run.complete(recipient)
    for command in import_commands(tail, stored_items(tail, with_finished=False)):
        run.tell(command)
    assert owners_of(run, "recovered") == [f"job {holder}"]
    assert owners_of(run, "running") == [f"job {running}"]
    assert tables.loose_ends.by_job[child].kind == OUTLASTING
    assert len(tables.mailboxes.by_job[newest_job(run)].unread) == 1


SCENARIOS = (
    retain_lock_through_call,
    retain_lock_beside_listener,
    release_lock_for_event_or_postponed_step,
    release_lock_for_sender,
    refuse_call_that_needs_own_lock,
    give_unused_lock_to_call,
    fail_call_that_closes_cycle,
    spare_clean_up_in_cycle,
    release_lock_before_first_step,
    keep_lock_for_undos,
    keep_lock_until_call_has_stopped,
    keep_lock_for_backoff_of_call,
    keep_lock_for_calls,
    release_lock_that_undo_needs,
    reserve_lock_of_interrupted_block,
    change_types_of_payload,
    save_typed_values,
    pass_types_to_caller_and_follow_ups,
    call_for_plain_json,
    keep_types_for_retried_caller,
    keep_types_from_older_worker,
    publish_typed_event,
    pass_types_through_fan_out,
    owe_typed_teardown,
    hand_over_unread_messages,
    keep_only_last_senders_job,
    record_slot_time,
    record_time_of_dropped_attempt,
    lose_job_of_resized_worker,
    run_undos_after_crash,
    fail_after_crash_without_undos,
    submit_independent_job,
    start_call_in_its_entry,
    undo_cancellation_of_suspended_function,
    free_key_of_undone_dead_letter,
    keep_key_after_interruption,
    free_key_of_function_without_work,
    keep_key_until_call_is_undone,
    free_key_only_if_step_key_is_settled,
    keep_key_that_job_may_repeat,
    cancel_previous_jobs,
    cancel_queued_and_ended_jobs,
    cancel_previous_only_once,
    handle_failure_of_workflow,
    run_handler_after_failed_rerun,
    tell_handler_of_step_without_job,
    tell_handler_of_late_step,
    keep_run_whose_step_has_begun,
    count_cancelled_items,
    pass_closed_window,
    end_call_once_it_waits,
    end_call_that_polls_for_an_hour,
    end_calls_of_call_that_waits,
    record_uncovered_work_of_nested_call,
    end_calls_at_open_breaker,
    cancel_only_call_that_waits,
    end_waiting_steps_of_cancelled_workflow,
    undo_nested_call_first,
    undo_calls_of_step_first,
    undo_call_that_was_given_up_first,
    wait_for_call_of_completed_call,
    cancel_calls_before_undoing_steps,
    end_call_that_waits_for_a_fix,
    recover_lost_work,
)


def use_level_19(run: Run) -> None:
    worker = WorkerSpec("typed", 99, ("*",), (), {TYPES_LABEL: "1"})
    run.worker_id = run.tell(c.RegisterWorker(worker)).worker_id
    for scenario in SCENARIOS:
        scenario(run)
