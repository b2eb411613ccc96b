"""The last run of a golden log. It has the commands that random moves rarely or never produce, such
as repairs with the leader's decisions. A command may be refused only in `Run.refuse`."""

from msgspec.structs import replace
from scripted_level_19 import raise_to_level_19, use_level_19
from scripted_log import (
    CHARGE,
    DAY_MS,
    HOUR_MS,
    MINUTE_MS,
    REPLY_WAIT,
    SENDER,
    WORK,
    WORKER_ID,
    Run,
    step,
    unique,
)

from cluster.machine import commands as c
from cluster.machine.base.command_results import PerJobCodes, Rejected, Settled, UndoResult
from cluster.machine.base.feature_levels import LEVEL_17, LEVEL_18
from cluster.machine.reducers.journals.repair_decisions import (
    restoration_checksum,
    workflow_checksum,
)
from cluster.machine.reducers.journals.steps_kept_on_retry import plan_trim
from cluster.machine.reducers.undo.job_restoration import UndoPageData, plan_restoration
from cluster.machine.state import State
from cluster.machine.stored.access.commands import (
    AddKey,
    KeyUse,
    OpenAccess,
    RevokeKey,
    StoreKeyUses,
)
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.alerts.commands import MoveIncident, SetAlert
from cluster.machine.stored.alerts.rows import Alert
from cluster.machine.stored.applications.commands import (
    AdmitCanary,
    PromoteRelease,
    StoreVersion,
    SwitchVersion,
)
from cluster.machine.stored.applications.rows import Outline, StepCode, TaskCode, Version
from cluster.machine.stored.broker.commands import PutRecord
from cluster.machine.stored.durable import rows as journal
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    Await,
    Begin,
    Call,
    Declare,
    Leave,
    Renew,
    Save,
)
from cluster.machine.stored.durable.rows import (
    REPEAT,
    Decision,
    FailedTries,
    Function,
    Wait,
    WorkflowDecision,
)
from cluster.machine.stored.erasures.commands import (
    EraseWork,
    NoteCleanedStore,
    RequestScrub,
    SettleErasedFiles,
)
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.machine.stored.hooks.rows import EventOrigin
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import (
    JobPostponement,
    MeasureJobs,
    RetryFunctions,
    SingleJob,
    SubmitEach,
)
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_AFTER,
    ON_CONFLICT_CACHE,
    ON_CONFLICT_REPLACE,
    Callback,
    JobChanges,
    JobKey,
    JobSpec,
    KeyChange,
    KeySet,
    LinkedGroup,
    Needs,
)
from cluster.machine.stored.limits.commands import LowerLimits, OpenBudgetPeriod
from cluster.machine.stored.limits.rows import Budget, Limit, LimitSubject
from cluster.machine.stored.limits.tables.budgets import BudgetPeriod
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.machine.stored.schedules.commands import FireDatedSchedule, PutPipelineSchedule
from cluster.machine.stored.schedules.rows import ScheduledWorkflow
from cluster.machine.stored.shards.commands import SetShardChange, StoreShardMap
from cluster.machine.stored.shards.rows import ShardChange, ShardMap
from cluster.machine.stored.tasks.commands import PutDeclaration
from cluster.machine.stored.tasks.rows import Declaration, LimitScope
from cluster.machine.stored.tenants.commands import DropTenant
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows import rows as flows
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    EvictWorkflows,
    RerunSteps,
    RerunWithGraph,
    RetryWorkflow,
    SubmitWorkflow,
)
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from cluster.services.repairs.step_selection import steps_of_rerun, steps_of_retry
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.durable import REPLAY_DIVERGED
from quorate.wire.frames import NO_RETRIES_LABEL
from quorate.wire.shards import BUCKETS


def retry_from_first_step(run: Run) -> None:
    job_id = run.start_new()
    run.advance(job_id, Save, CHARGE)
    run.fail(run.call(job_id))
    run.fail(job_id)
    run.tell(RetryFunctions([job_id], keeps=0, decisions={job_id: run.decide(job_id, keeps=0)}))


def repair_stopped_function(run: Run) -> None:
    job_id = run.start_new()
    run.advance(job_id, Declare, False, "r1")
    run.advance(job_id, Save, CHARGE)
    run.complete(run.call(job_id))
    run.complete(run.call(job_id, undo=Callback(WORK)))
    changes = JobChanges(b"2")
    for keeps_steps in (True, False):
        run.fail(job_id, error_type=REPLAY_DIVERGED, retry_at_ms=HOUR_MS)
        decision = run.decide(job_id, changes=changes, keeps_steps=keeps_steps)
        run.tell(c.ChangeJob(job_id, changes, run_at_ms=0, decision=decision))
        run.advance(run.start(job_id), Declare, False, "r1")


def undo_cancellation(run: Run) -> None:
    state = run.state
    job_id = run.start_new()
    run.advance(job_id, Save, CHARGE)
    run.advance(job_id, Leave, 0, HOUR_MS)
    undo_id = run.tell(BeginUndo("cancel")).number
    run.tell(c.CancelJobs([job_id], undo_id=undo_id))
    (page,) = state.tables.undo_log.restorable_pages(undo_id)
    image = page.before_image()
    (row,) = image.functions
    trim = plan_restoration(state, row, UndoPageData.of(state, page, image, []))
    decision = Decision(restoration_checksum(state, row), trim)
    run.tell(Undo(undo_id, page.number, decisions={job_id: decision}))


def retry_and_keep_items(run: Run) -> None:
    plans = (
        step("setup"),
        step("items", Edge(0), items=b"[1,2]", max_parallel=1),
        step("teardown", Edge(0), Edge(1, "ended"), teardown_of=(0,)),
        step("other"),
        step("skipped", Edge(3, "failure")),
    )
    flow = run.start_workflow(SubmitWorkflow("items", plans))
    run.complete(run.start(flow.steps[3].job_id))
    run.complete(run.start(flow.steps[0].job_id))
    for end_item in (run.complete, run.fail):
        end_item(run.start(max(run.state.tables.jobs)))
    run.complete(run.start(flow.steps[2].job_id))
    read = {flow.id: workflow_checksum(run.state, flow)}
    steps = steps_of_retry(run.state, flow, keeps_items=True)
    run.tell(RetryWorkflow(flow.id, decision=WorkflowDecision(read, retry=steps)))


def rerun_failed_function(run: Run) -> None:
    graph = ScheduledWorkflow((step("first"), step("function", Edge(0))))
    run.tell(
        PutPipelineSchedule(
            "hourly", WORK, b"{}", "", HOUR_MS, HOUR_MS, workflow=graph, keep_runs=9
        )
    )
    flow = run.start_workflow(c.TriggerSchedule("hourly"))
    run.complete(run.start(flow.steps[0].job_id))
    job_id = flow.steps[1].job_id
    for kind in (RerunSteps, RerunWithGraph):
        run.advance(run.start(job_id), Save, CHARGE)
        run.fail(job_id)
        command = kind((flow.id,), only_failed=True)
        decision = WorkflowDecision(
            read={flow.id: workflow_checksum(run.state, flow)},
            functions={job_id: run.decide(job_id)},
            reruns={flow.id: steps_of_rerun(run.state, flow, command)},
        )
        run.tell(replace(command, decision=decision))


def receive_and_clone(run: Run) -> None:
    job_id = run.start_new()
    run.tell(SubmitWorkflow("waits", (step("paid", wait=flows.Wait("paid", HOUR_MS)),)))
    for number, name in enumerate(("paid", f"{TOPIC_PREFIX}notes"), 1):
        run.advance(job_id, Await, Wait(number, b'"%d"' % number, 0, (name,)))
    for payload in (b"1", b"2", b"3"):
        run.tell(PublishEvent("paid", payload, HOUR_MS, sent_by=SENDER))
        run.tell(SendMessage(job_id, WORK.queue, "notes", payload, sent_by=SENDER))
    row = run.state.tables.functions.by_job[job_id]
    records = tuple(replace(each, attempt=0) for each in row.records)
    trim = plan_trim(run.state, Function(0, records), len(records))
    begin = Begin(0, 0, 0, records, trim=trim)
    run.tell(c.SubmitJobs([c.JobGroup(WORK, [b"1"])]), AdvanceFunctions(0, [begin]))


def debounce(run: Run) -> None:
    for sender in (SENDER, "bob (k2)"):
        group = c.JobGroup(WORK.with_creator(sender), [b"1"], HOUR_MS, unique_keys=["late"])
        run.tell(c.SubmitJobs([replace(group, on_conflict=ON_CONFLICT_AFTER)]))


def end_attempts(run: Run) -> None:
    job_id = run.start_new()
    run.tell(MeasureJobs(WORKER_ID, [job_id], [1], [5], [6], [0], killed_children=(job_id,)))
    run.fail(job_id, outcome="released", log="stopping")
    failure = c.JobFailure(run.start_new(), 1, "E", "", 0)
    run.tell(c.FailByOutage(WORKER_ID, [failure], is_final=True))
    job_id = run.start_new(replace(WORK, name="once"))
    run.advance(job_id, Save, CHARGE)
    run.fail(job_id, outcome="lost")
    assert job_id in run.state.tables.dead


def erase(run: Run) -> None:
    flow = run.start_workflow(SubmitWorkflow("erased", (step("only"),)))
    failed_id = run.start(flow.steps[0].job_id)
    run.fail(failed_id)
    group = c.JobGroup(
        WORK, [b"1"], unique_keys=["cached"], on_conflict=ON_CONFLICT_CACHE, unique_ttl_ms=HOUR_MS
    )
    cached_id = run.start(run.tell(c.SubmitJobs([group])).first)
    run.complete(cached_id)
    run.tell(PutRecord("red.result", b"1", 0, False, False, 10_000, 10_000, replaces=0))
    run.tell(
        EraseWork(
            job_ids=[failed_id, cached_id],
            workflow_ids=[flow.id],
            parent_ids=[flow.id],
            cache_keys={cached_id: "cached"},
            broker_records=["red.result"],
            files=("deleted", "shared", "pending"),
            tenant="red",
            by=SENDER,
        )
    )
    run.tell(SettleErasedFiles(["deleted"], ["shared"]))
    if run.state.level >= LEVEL_17:
        run.tell(RequestScrub())
        run.tell(NoteCleanedStore("s3://b/outputs", "on"))
    run.tell(DropTenant("blue"))


def promote_first_release(run: Run) -> None:
    run.tell(StoreVersion(Version("shop@1", "r1", b"{}", Outline(("default",)), (), ())))
    run.tell(AdmitCanary("shop", "r1"))
    switch = SwitchVersion("shop", run.state.tables.applications.find("shop").version, "shop@1")
    run.tell(PromoteRelease(switch, accepted=("arguments:work",)))


def evict_session(run: Run) -> None:
    run.tell(OpenAccess(Key("admin", bytes(32), "admin"), b"nodes", 0))
    for key_id in ("old", "new"):
        key = Key(key_id, bytes(32), "viewer", "ann", expires_ms=HOUR_MS, is_session=True)
        run.tell(AddKey(key, sessions_max=1))
    assert run.state.tables.keys.find("old") is None


def adapt_limit(run: Run) -> None:
    spec = replace(WORK, name="adaptive", max_retries=1)
    run.tell(c.SetLimit("task", "adaptive", concurrency=9, is_adaptive=True))
    stepping, refused, *others = [run.start_new(spec) for _ in range(5)]
    run.tell(LowerLimits(stepping, 1))
    failure = c.JobFailure(refused, 1, "ConnectionError", "", 0)
    run.tell(c.FailByOutage(WORKER_ID, [failure], free_retries_ms=(HOUR_MS,)))
    for job_id in others:
        run.complete(job_id)
    assert run.state.tables.jobs[refused].failures == 0
    assert run.state.tables.limits.tasks["adaptive"].concurrency == 4
    for _ in range(60):
        run.tell(c.SetLimit("task", "adaptive"))  # Each entry takes a second.
    assert run.state.tables.limits.tasks["adaptive"].concurrency == 5


def declare_limits(run: Run) -> None:
    spec = replace(WORK, name="declared")
    limit = Limit("task", "declared", concurrency=4, breaker=3, is_adaptive=True)
    scope = LimitScope("shop", ("*",), (limit, Limit("key", "customer", concurrency=1)))
    run.tell(PutDeclaration(Declaration(":declared", b"[]", scopes=(scope,))))
    run.tell(c.SetLimit("task", "declared", breaker=0, unlimited=("breaker",)))
    lowering, other = [run.start_new(spec) for _ in range(2)]
    run.tell(LowerLimits(lowering, 1))
    run.complete(other)
    assert [*run.state.tables.declared_limits.running().values()] == [1]
    run.complete(lowering)


def use_and_revoke_key(run: Run) -> None:
    run.tell(AddKey(Key("revoked", bytes(32), "viewer")))
    run.tell(StoreKeyUses((KeyUse("admin", run.state.now_ms, "192.0.2.1"),)))
    run.tell(RevokeKey("revoked"))


def store_shard_map(run: Run) -> None:
    run.tell(StoreShardMap(ShardMap(1, "customer", ("home",), bytes(BUCKETS), 7)))


# -- level 18: limits ------------------------------------------------------------------------------


def spend_budgets(run: Run) -> None:
    state = run.state
    budgets = Budget(5, "h"), Budget(9, "d", "Africa/Abidjan", fails=True)
    run.tell(c.SetLimit("key", "tokens", budgets=budgets))
    run.tell(c.SetLimit("key", "tokens", "vip", budgets=(), unlimited=("budget",)))
    run.tell(OpenBudgetPeriod(BudgetPeriod("h", "UTC", 0, state.now_ms + MINUTE_MS)))
    run.tell(OpenBudgetPeriod(BudgetPeriod("d", "Africa/Abidjan", 0, DAY_MS)))
    key = JobKey("tokens", "ann", 1, is_one_given=True)
    spending = run.start(run.submit(WORK, key))
    run.report_cost(spending, "tokens", 6)
    held, passing = run.submit(WORK, key, locks=("model",)), run.submit(locks=("model",))
    run.refuse(c.AssignJobs(WORKER_ID, [held]), Settled([held]))
    run.complete(run.start(passing))
    run.pass_time(MINUTE_MS)
    run.tell(OpenBudgetPeriod(BudgetPeriod("h", "UTC", state.now_ms, DAY_MS)))
    run.report_cost(run.start(held), "tokens", 3)
    failing = run.submit()
    run.tell(c.ChangeJob(failing, JobChanges(keys=(KeyChange("tokens", "ann", 1, True),))))
    run.refuse(c.AssignJobs(WORKER_ID, [failing]), Settled([failing]))
    assert failing in state.tables.dead


def undo_without_budget(run: Run) -> None:
    undo = Callback(WORK, needs=Needs(keys=KeySet((JobKey("tokens", "ann", 2),))))
    plans = step("book", undo=undo), step("pay", Edge(0))
    flow = run.start_workflow(SubmitWorkflow("refunded", plans))
    run.complete(run.start(flow.steps[0].job_id))
    run.fail(run.start(flow.steps[1].job_id))
    run.start(flow.steps[0].undo_id)


def spend_declared_budget(run: Run) -> None:
    limit = Limit("key", "pages", budgets=(Budget(7, "h"),))
    scope = LimitScope("shop", ("*",), (limit,))
    run.tell(PutDeclaration(Declaration(":scan", b"[]", scopes=(scope,))))
    run.start(run.submit(replace(WORK, name="scan"), JobKey("pages", "ann", 2)))


def read_cost_of_callback(run: Run) -> None:
    options = b'{"key_paths":{"reader":[["reader"]]},"costs":{"reader":1}}'
    run.tell(PutDeclaration(Declaration(":notify", b'[{"queues":["*"],"options":%b}]' % options)))
    callback = Callback(replace(WORK, name="notify"), b'{"reader":"ann",')
    run.complete(run.start(run.submit(on_success=callback)))
    assert run.state.tables.job_keys.of(max(run.state.tables.jobs))[0].is_one_given


def count_steps(run: Run) -> None:
    run.tell(c.SetLimit("key", "api", rate=rate_of(100, DAY_MS, 100)))
    key = JobKey("api", "steps")
    stepping = run.start_function(run.submit(WORK, key))
    run.tell(AdvanceFunctions(WORKER_ID, [], tokens=((stepping, 1),)))
    job_id = run.start_function(run.submit(replace(WORK, max_retries=1), key))
    run.advance(job_id, Save, CHARGE)
    run.fail(job_id, retry_at_ms=1)
    run.suspend(run.start_function(job_id), DAY_MS)
    run.report_cost(job_id, "api", 5)
    renewed = run.start_function(run.submit(WORK, key))
    run.report_cost(renewed, "api", 4)
    run.advance(renewed, Renew, b"2")
    repeated = run.start_function(run.submit(WORK, key))
    run.advance(repeated, Save, CHARGE)
    run.fail(repeated)
    decisions = {repeated: run.decide(repeated, keeps=0)}
    run.tell(RetryFunctions([repeated], keeps=0, decisions=decisions))
    cleaning = run.start_function(run.submit(replace(WORK, max_retries=1), key))
    run.advance(cleaning, Save, CHARGE)
    run.fail(cleaning, retry_at_ms=DAY_MS)
    run.tell(c.CancelJobs([cleaning]))
    run.start(cleaning)


def probe_with_steps(run: Run) -> None:
    spec = replace(WORK, name="probed", max_retries=1)
    breakers = run.state.tables.breakers
    run.tell(c.SetLimit("task", "probed", breaker=1, probe_ms=1_000))
    stepping, postponed, cleaning = [run.start_function(run.submit(spec)) for _ in range(3)]
    run.advance(cleaning, Save, CHARGE)
    run.suspend(cleaning, DAY_MS)
    run.tell(LowerLimits(stepping, 1, counts_for_breakers=True))
    failure = c.JobFailure(postponed, 1, "ConnectionError", "", 0)
    run.tell(c.FailByOutage(WORKER_ID, [failure], not_before_ms=(DAY_MS,)))
    first_probe = start_waiting_probe(run, spec)
    start_waiting_probe(run, spec)
    run.advance(first_probe, Save, CHARGE)
    assert not breakers.open
    run.tell(LowerLimits(stepping, 1, counts_for_breakers=True))
    start_waiting_probe(run, spec)
    run.tell(c.CancelJobs([cleaning]))
    run.advance(run.start_function(cleaning), Save, replace(CHARGE, name=b'"refund"'))
    assert breakers.open[LimitSubject("breaker", "probed")].probe_waits


def start_waiting_probe(run: Run, spec: JobSpec) -> int:
    job_id = run.start_function(run.submit(spec))
    run.advance(job_id, Await, REPLY_WAIT)
    return job_id


def retain_locks(run: Run) -> None:
    spec, key = replace(WORK, name="exclusive"), JobKey("account", "ann")
    run.tell(c.SetLimit("key", "account", concurrency=1))
    holder = run.start_function(run.submit(spec, key, locks=("ledger",)))
    run.advance(holder, Save, CHARGE)
    tries = FailedTries((WORKER_ID,), is_last=True)
    run.suspend(holder, 0, tries, True)
    run.suspend(run.start_function(holder), DAY_MS, tries, True)
    run.submit(spec, locks=("ledger",))
    other = run.submit(spec, key)
    run.refuse(c.AssignJobs(WORKER_ID, [other]), Settled([other]))


def run_two_releases(run: Run) -> None:
    """The stricter limit of the release that is not current holds."""
    tasks = {"print": TaskCode("paper", (), "")}
    for number, concurrency in ((1, 2), (2, 1)):
        limits = (Limit("task", "print", concurrency=concurrency),)
        outline = Outline(("paper",), tasks, limits=limits)
        version = Version(f"press@{number}", f"r{number}", b"{}", outline, ("paper",), ())
        run.tell(StoreVersion(version))
    revision = run.state.tables.applications.find("press").version
    run.tell(SwitchVersion("press", revision, "press@1", ("paper",)))
    run.tell(c.RegisterWorker(WorkerSpec("new", 1, ("paper",), (), {VERSION_LABEL: "press@2"})))
    spec = JobSpec("print", "paper")
    run.start_new(spec)
    second = run.submit(spec)
    run.refuse(c.AssignJobs(WORKER_ID, [second]), Settled([second]))


# -- level 18: attempts and calls ------------------------------------------------------------------


def limit_retries(run: Run) -> None:
    spec = JobSpec("unsafe")
    worker = WorkerSpec("careful", 9, ("*",), (), {NO_RETRIES_LABEL: '["unsafe"]'})
    worker_id = run.tell(c.RegisterWorker(worker)).worker_id
    job_ids = [run.submit(spec), run.submit(spec), run.submit(replace(spec, has_own_retries=True))]
    run.tell(c.ChangeJob(job_ids[1], JobChanges(max_retries=2)))
    run.tell(c.AssignJobs(worker_id, job_ids))
    run.tell(c.RemoveWorker(worker_id, lost=True))
    assert [each in run.state.tables.dead for each in job_ids] == [True, False, False]


def lose_job_with_saved_time(run: Run) -> None:
    job_id = run.start_function(run.submit())
    run.advance(job_id, Save, replace(CHARGE, event_number=journal.TIME_MARK))
    run.fail(job_id, outcome="lost")
    assert job_id in run.state.tables.dead


def reach_total_timeout(run: Run) -> None:
    job_id = run.start_function(run.submit(deadline_ms=run.state.now_ms + MINUTE_MS))
    run.advance(job_id, Save, CHARGE)
    run.pass_time(MINUTE_MS)
    run.fail(job_id, outcome="timeout")
    assert run.state.tables.jobs[job_id].state == lifecycle.READY


def call_booking(run: Run, caller_id: int) -> int:
    """Lets a function make its only call, which streams. Returns the id of the called job."""
    attempt = run.state.tables.jobs[caller_id].attempt
    wait = Wait(attempt, b'"book"', name_digest="b00c")
    call = Call(caller_id, attempt, 1, wait, [LinkedGroup(WORK, [b"1"])], streams_after=2)
    run.tell(AdvanceFunctions(WORKER_ID, [call]))
    return run.state.tables.functions.by_job[caller_id].waits[-1].awaited_job


def continue_failed_call(run: Run) -> None:
    caller_id = run.start_new()
    child_id = run.start(call_booking(run, caller_id))
    run.advance(child_id, Save, CHARGE)
    run.fail(child_id)
    run.fail(caller_id)
    run.tell(RetryFunctions([caller_id], decisions={caller_id: run.decide(caller_id)}))
    assert call_booking(run, run.start(caller_id)) == child_id


def retry_after_cancelled_call(run: Run) -> None:
    caller_id = run.start_new()
    run.advance(run.start(call_booking(run, caller_id)), Save, CHARGE)
    run.fail(caller_id)
    run.refuse(RetryFunctions([caller_id]), PerJobCodes([Rejected.STEPS_FOLLOWED]))
    run.tell(RetryFunctions([caller_id], failed_steps=REPEAT))


# -- level 18: unique keys -------------------------------------------------------------------------


def free_keys_of_dead_jobs(run: Run) -> None:
    first = run.start(run.submit(**unique("invoice")))
    run.fail(first)
    second = run.start(run.submit(**unique("invoice")))
    run.advance(second, Save, CHARGE)
    run.fail(second)
    assert run.submit(**unique("invoice")) == -second
    run.tell(EraseWork([second], unique_keys={second: "invoice"}))
    assert run.submit(**unique("invoice")) == second


def replace_running_job(run: Run) -> None:
    running = run.start(run.submit(**unique("report")))
    assert run.submit(**unique("report", on_conflict=ON_CONFLICT_REPLACE)) > running
    groups = [LinkedGroup(WORK, [b"1"], unique_keys=["report"])]
    run.tell(SendMessage(0, WORK.queue, "notes", b"1", groups=groups))
    assert running in run.state.tables.mailboxes.by_job
    call = Call(running, 1, 1, Wait(1, b'"itself"'), groups)
    run.refuse(AdvanceFunctions(WORKER_ID, [call]), PerJobCodes([Rejected.CONFLICT]))


def follow_cancelled_jobs(run: Run) -> None:
    stopping = run.start(run.submit(**unique("stopping")))
    cleaning = run.start_function(run.submit(**unique("cleaning")))
    run.advance(cleaning, Save, CHARGE)
    for key, cancelled in (("stopping", stopping), ("cleaning", cleaning)):
        run.tell(c.CancelJobs([cancelled]))
        follower = run.submit(**unique(key))
        assert run.state.tables.dependents.predecessor(follower) == cancelled


def debounce_with_options(run: Run) -> None:
    options = unique("index", on_conflict=ON_CONFLICT_AFTER)
    job_id = run.submit(WORK, JobKey("site", "old"), **options)
    urgent = replace(WORK, priority=1)
    run.submit(urgent, JobKey("site", "new"), on_success=Callback(WORK), **options)
    assert run.state.tables.jobs[job_id].spec_row.spec == urgent
    for spec in (WORK, urgent):
        run.submit(spec, **unique("paused", on_conflict=ON_CONFLICT_AFTER))
    single = SingleJob(b"2", unique_key="single", keys=(JobKey("site", "old"),))
    group = c.JobGroup(WORK, [], on_conflict=ON_CONFLICT_AFTER)
    for each in (single, replace(single, keys=(JobKey("site", "new"),))):
        run.tell(SubmitEach([group], [0], [each]))


def debounce_jobs_with_callbacks(run: Run) -> None:
    batch = LinkedGroup(WORK, [b"1", b"2"], unique_keys=["a", "b"], on_failure=Callback(WORK))
    shared_id = run.tell(c.SubmitLinked([batch])).first
    assert run.submit(**unique("a", on_conflict=ON_CONFLICT_AFTER)) != shared_id
    options = unique("twice", on_conflict=ON_CONFLICT_AFTER)
    first = LinkedGroup(WORK, [b"1"], unique_keys=["twice"], on_failure=Callback(WORK))
    run.tell(c.SubmitLinked([first, LinkedGroup(WORK, [b"2"], **options)]))


# -- level 18: workflows ---------------------------------------------------------------------------


def free_keys_of_workflows(run: Run) -> None:
    plans = step("first"), step("second", Edge(0))
    submit = SubmitWorkflow("order", plans, key="order")
    failed = run.start_workflow(submit)
    dead_id = run.start(failed.steps[0].job_id)
    run.fail(dead_id)
    cancelled = run.start_workflow(submit)
    run.refuse(c.RetryJobs([dead_id]), PerJobCodes([Rejected.CONFLICT]))
    stopping_id = run.start(cancelled.steps[0].job_id)
    run.tell(CancelWorkflow(cancelled.id))
    last = run.start_workflow(submit)
    assert not last.steps[0].job_id
    run.report_stop(stopping_id)
    run.complete(run.start(last.steps[0].job_id))
    run.fail(run.start(last.steps[1].job_id))
    run.refuse(submit, Rejected.CONFLICT)


def wait_for_evicted_workflow(run: Run) -> None:
    submit = SubmitWorkflow("export", (step("only"),), key="export")
    cancelled = run.start_workflow(submit)
    stopping_id = run.start(cancelled.steps[0].job_id)
    run.tell(CancelWorkflow(cancelled.id))
    follower = run.start_workflow(submit)
    run.tell(EvictWorkflows((cancelled.id,)))
    run.report_stop(stopping_id)
    assert follower.steps[0].job_id


def undo_after_key_was_taken(run: Run) -> None:
    submit = SubmitWorkflow("quote", (step("only"),), key="quote")
    job_id = run.start_workflow(submit).steps[0].job_id
    undo_id = run.tell(BeginUndo("cancel", covered=f"job {job_id}")).number
    run.tell(c.CancelJobs([job_id], undo_id=undo_id))
    run.start_workflow(submit)
    (page,) = run.state.tables.undo_log.restorable_pages(undo_id)
    run.refuse(Undo(undo_id, page.number), UndoResult([job_id], [Rejected.CONFLICT]))


def finish_begun_steps(run: Run) -> None:
    plans = tuple(step(name, undo=Callback(WORK)) for name in ("runs", "waits", "polls", "queued"))
    late = run.start_workflow(SubmitWorkflow("late", plans, timeout_ms=MINUTE_MS))
    running, waiting, polling, _ = [each.job_id for each in late.steps]
    run.start(running)
    run.start_function(waiting)
    run.start(polling)
    run.pass_time(2 * MINUTE_MS)
    run.complete(running)
    run.advance(waiting, Await, REPLY_WAIT)
    run.tell(c.PostponeJobs(WORKER_ID, [JobPostponement(polling, 1, DAY_MS)]))
    cancelled = run.start_workflow(SubmitWorkflow("cancelled", plans))
    running = run.start(cancelled.steps[0].job_id)
    run.tell(CancelWorkflow(cancelled.id))
    run.complete(running)
    assert cancelled.steps[0].undo_id


def write_input_in_other_release(run: Run) -> None:
    """A step does not get the contract of a release in which it has other inputs."""
    tasks = {WORK.name: TaskCode(WORK.queue, (), "", contract="c0de")}
    graphs = {"edition": {"bind": StepCode(WORK.name, ("other",), (), "", "")}}
    outline = Outline(("paper",), tasks, graphs=graphs)
    run.tell(StoreVersion(Version("press@3", "r3", b"{}", outline, ("paper",), ())))
    worker = WorkerSpec("writer", 1, ("*",), (), {VERSION_LABEL: "press@3"})
    worker_id = run.tell(c.RegisterWorker(worker)).worker_id
    bind = StepPlan("bind", WORK, (b"[", b"]"), inputs=(0,), after=(Edge(0),))
    flow = run.start_workflow(SubmitWorkflow("edition", (step("write"), bind)))
    job_ids = [flow.steps[0].job_id]
    run.tell(c.AssignJobs(worker_id, job_ids), c.CompleteJobs(worker_id, job_ids, [1], [b"1"]))
    assert flow.steps[0].writers == ("press@3",)
    assert not run.state.tables.jobs[flow.steps[1].job_id].spec_row.spec.contract


def wait_for_new_events(run: Run) -> None:
    run.tell(PublishEvent("approved", b"1", DAY_MS))
    wait = flows.Wait("approved", DAY_MS)
    plans = (step("approved", wait=wait, needs_new_event=True),)
    assert not run.start_workflow(SubmitWorkflow("approval", plans)).ended_ms
    plans = step("pack"), step("shipped", Edge(0), wait=flows.Wait("shipped", DAY_MS))
    submit = SubmitWorkflow("delivery", plans)
    flow = run.start_workflow(submit)
    run.start_workflow(submit)  # This run still expects the event in the end.
    run.tell(PublishEvent("shipped", b"1", 1_000, outlasts_ttl=True))
    run.pass_time(2 * MINUTE_MS)
    run.complete(run.start(flow.steps[0].job_id))
    assert flow.state == lifecycle.COMPLETED


def protect_dates(run: Run) -> None:
    state = run.state
    graph = ScheduledWorkflow((step("loaded", wait=flows.Wait("loaded", DAY_MS)),))
    due_ms = state.now_ms + MINUTE_MS
    run.tell(PutPipelineSchedule("load", WORK, b"{}", "", DAY_MS, DAY_MS, keep_runs=9))
    run.tell(
        PutPipelineSchedule("sum", WORK, b"{}", "", DAY_MS, due_ms, workflow=graph, keep_runs=9)
    )
    run.tell(PublishEvent("loaded", b"1", DAY_MS))
    run.wait_until(due_ms)
    fire = FireDatedSchedule("sum", due_ms, due_ms + DAY_MS, launches=[due_ms], starts=[0])
    flow = run.start_workflow(fire)
    run.tell(PublishEvent("loaded", b"2", DAY_MS, origin=EventOrigin("load", 1, is_partial=True)))
    assert not flow.ended_ms


# -- level 18: administration ----------------------------------------------------------------------


def resolve_incident(run: Run) -> None:
    run.tell(SetAlert("backlog", Alert("backlog", "pending", 1.0)))
    run.tell(MoveIncident("backlog", "", "firing", 0, "9 jobs wait"))
    run.tell(MoveIncident("backlog", "", "over", 1, "no job waits"))


def add_keys_once(run: Run) -> None:
    for key_id in ("file", "revoked"):
        run.tell(AddKey(Key(key_id, bytes(32), "worker", may_answer=True), is_once=True))
    assert run.state.tables.keys.find("revoked") is None


def change_shard_map(run: Run) -> None:
    shards = ShardMap(2, "customer", ("home",), bytes(BUCKETS), 7)
    for row in (ShardChange(1, shards), None, ShardChange(2, shards)):
        run.tell(SetShardChange(row))


def use_level_18(run: Run) -> None:
    """Most of this work stays unfinished, so that the snapshot has its rows."""
    spend_budgets(run)
    undo_without_budget(run)
    spend_declared_budget(run)
    read_cost_of_callback(run)
    count_steps(run)
    probe_with_steps(run)
    retain_locks(run)
    run_two_releases(run)
    limit_retries(run)
    lose_job_with_saved_time(run)
    reach_total_timeout(run)
    continue_failed_call(run)
    retry_after_cancelled_call(run)
    free_keys_of_dead_jobs(run)
    replace_running_job(run)
    follow_cancelled_jobs(run)
    debounce_with_options(run)
    debounce_jobs_with_callbacks(run)
    free_keys_of_workflows(run)
    wait_for_evicted_workflow(run)
    undo_after_key_was_taken(run)
    finish_begun_steps(run)
    write_input_in_other_release(run)
    wait_for_new_events(run)
    protect_dates(run)
    resolve_incident(run)
    add_keys_once(run)
    change_shard_map(run)


def scripted_run() -> tuple[State, list[bytes]]:
    run = Run(LEVEL_18)
    raise_to_level_19(run)
    retry_from_first_step(run)
    repair_stopped_function(run)
    undo_cancellation(run)
    retry_and_keep_items(run)
    rerun_failed_function(run)
    receive_and_clone(run)
    debounce(run)
    end_attempts(run)
    erase(run)
    promote_first_release(run)
    evict_session(run)
    adapt_limit(run)
    declare_limits(run)
    use_and_revoke_key(run)
    store_shard_map(run)
    use_level_18(run)
    use_level_19(run)
    return run.state, run.log
