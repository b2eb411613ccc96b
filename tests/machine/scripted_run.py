"""The last run of a golden log. It has the commands that random moves rarely or never produce, such
as repairs with the leader's decisions. No command of this run may be refused."""

from __future__ import annotations

from typing import Any

from machine_replicas import book
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine.access.api_keys import AddKey, Key, OpenAccess, RevokeKey
from cluster.machine.access.key_activity import KeyUse, StoreKeyUses
from cluster.machine.access.tenants import DropTenant
from cluster.machine.applications import resource_type as apps
from cluster.machine.applications.tables import Outline, Version
from cluster.machine.base.feature_levels import LEVEL_17
from cluster.machine.broker_records import PutRecord
from cluster.machine.command_results import Rejected
from cluster.machine.durable import step_journal as journal
from cluster.machine.durable.repair_decisions import (
    Decision,
    WorkflowDecision,
    function_checksum,
    restoration_checksum,
    workflow_checksum,
)
from cluster.machine.durable.steps_kept_on_retry import plan_trim
from cluster.machine.erasures.resource_type import (
    EraseWork,
    NoteCleanedStore,
    RequestScrub,
    SettleErasedFiles,
)
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.invariants import check_invariants
from cluster.machine.jobs.attempt_cpu_and_memory import MeasureJobs
from cluster.machine.jobs.dead_letters import RetryFunctions, plan_retry
from cluster.machine.jobs.links.commands import Callback, LinkedGroup
from cluster.machine.jobs.storage.submit_commands import ON_CONFLICT_AFTER, ON_CONFLICT_CACHE
from cluster.machine.limits.lowered_limits import LowerLimits
from cluster.machine.limits.table import Limit
from cluster.machine.mailboxes.resource_type import SendMessage
from cluster.machine.mailboxes.table import TOPIC_PREFIX
from cluster.machine.published_event_table import PublishEvent
from cluster.machine.schedules.commands import PutPipelineSchedule, ScheduledWorkflow
from cluster.machine.shards import ShardMap, StoreShardMap
from cluster.machine.shared_value_types import JobChanges, JobSpec, WorkerSpec
from cluster.machine.state import State
from cluster.machine.task_declarations import Declaration, LimitScope, PutDeclaration
from cluster.machine.undo.commands import BeginUndo, Undo
from cluster.machine.undo.job_restoration import UndoPageData, plan_restoration
from cluster.machine.workflows import commands as flows
from cluster.machine.workflows.table import Workflow
from cluster.services.repairs.step_selection import steps_of_rerun, steps_of_retry
from quorate.wire.durable import REPLAY_DIVERGED
from quorate.wire.frames import ONCE_LABEL
from quorate.wire.shards import BUCKETS

WORKER_ID = 1
WORK = JobSpec("work", max_retries=0)
CHARGE = journal.Record(b'"charge"', journal.COMPLETED, b"1")
SENDER = "ann (k1)"
HOUR_MS = 3_600_000


class Run:
    """A state with one worker, and the log that has led to that state."""

    def __init__(self, level: int = HIGHEST_LEVEL) -> None:
        self.state = State()
        self.log: list[bytes] = []
        self.tell(c.RaiseLevel(level))
        self.tell(c.RegisterWorker(WorkerSpec("w", 99, ("*",), (), {ONCE_LABEL: '["once"]'})))

    def tell(self, *commands: c.Command) -> Any:
        """Applies one entry, and returns the result of its first command."""
        self.log.append(c.encode_batch(c.Batch(1, self.state.now_ms + 1_000, [*commands])))
        results, _ = book(self.state, self.log[-1])
        check_invariants(self.state)
        for result in results:
            assert not isinstance(result, Rejected), (commands, result)
            assert not getattr(result, "refused", ()), (commands, result)
            assert not any(getattr(result, "codes", ())), (commands, result)
        return results[0]

    def wait_until(self, now_ms: int) -> None:
        self.log.append(c.encode_batch(c.Batch(1, now_ms, [])))
        book(self.state, self.log[-1])

    def start(self, job_id: int) -> int:
        self.tell(c.AssignJobs(WORKER_ID, [job_id]))
        return job_id

    def start_new(self, spec: JobSpec = WORK) -> int:
        return self.start(self.tell(c.SubmitJobs([c.JobGroup(spec, [b"1"])])).first)

    def complete(self, job_id: int) -> None:
        attempt = self.state.tables.jobs[job_id].attempt
        self.tell(c.CompleteJobs(WORKER_ID, [job_id], [attempt], [b"1"]))

    def fail(self, job_id: int, **fields: Any) -> None:
        failure = c.JobFailure(job_id, self.state.tables.jobs[job_id].attempt, "E", "", 0)
        self.tell(c.FailJobs(WORKER_ID, [replace(failure, **fields)]))

    def advance(self, job_id: int, kind: Any, *fields: Any) -> None:
        attempt = self.state.tables.jobs[job_id].attempt
        row = self.state.tables.functions.find(job_id)
        number = row.move_number + 1 if row is not None and row.attempt == attempt else 1
        self.tell(journal.AdvanceFunctions(WORKER_ID, [kind(job_id, attempt, number, *fields)]))

    def call(self, job_id: int, undo: Callback | None = None) -> int:
        """Lets a function call a job after its first step, and starts that job."""
        child_id = self.state.next_job_id
        wait = journal.Wait(child_id, b'"call %d"' % child_id, began=1)
        self.advance(job_id, journal.Call, wait, [LinkedGroup(WORK, [b"1"])], None, undo)
        return self.start(child_id)

    def decide(self, job_id: int, **options: Any) -> Decision:
        letter = self.state.tables.dead.get(job_id)
        job = self.state.tables.jobs[job_id] if letter is None else letter.job
        trim = plan_retry(self.state, job, RetryFunctions([job_id], **options))
        return Decision(function_checksum(self.state, job_id), trim)

    def start_workflow(self, command: c.Command) -> Workflow:
        workflow_id = self.state.next_job_id
        self.tell(command)
        return self.state.tables.workflows.by_id[workflow_id]


def step(name: str, *after: flows.Edge, **options: Any) -> flows.StepPlan:
    return flows.StepPlan(name, WORK, (b"1",), after=after, **options)


def retry_from_first_step(run: Run) -> None:
    job_id = run.start_new()
    run.advance(job_id, journal.Save, CHARGE)
    run.fail(run.call(job_id))
    run.fail(job_id)
    run.tell(RetryFunctions([job_id], keeps=0, decisions={job_id: run.decide(job_id, keeps=0)}))


def repair_stopped_function(run: Run) -> None:
    job_id = run.start_new()
    run.advance(job_id, journal.Declare, False, "r1")
    run.advance(job_id, journal.Save, CHARGE)
    run.complete(run.call(job_id))
    run.complete(run.call(job_id, undo=Callback(WORK)))
    changes = JobChanges(b"2")
    for keeps_steps in (True, False):
        run.fail(job_id, error_type=REPLAY_DIVERGED, retry_at_ms=HOUR_MS)
        decision = run.decide(job_id, changes=changes, keeps_steps=keeps_steps)
        run.tell(c.ChangeJob(job_id, changes, run_at_ms=0, decision=decision))
        run.advance(run.start(job_id), journal.Declare, False, "r1")


def undo_cancellation(run: Run) -> None:
    state = run.state
    job_id = run.start_new()
    run.advance(job_id, journal.Save, CHARGE)
    run.advance(job_id, journal.Leave, 0, HOUR_MS)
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
        step("items", flows.Edge(0), items=b"[1,2]", max_parallel=1),
        step("teardown", flows.Edge(0), flows.Edge(1, "ended"), teardown_of=(0,)),
        step("other"),
        step("skipped", flows.Edge(3, "failure")),
    )
    flow = run.start_workflow(flows.SubmitWorkflow("items", plans))
    run.complete(run.start(flow.steps[3].job_id))
    run.complete(run.start(flow.steps[0].job_id))
    for end_item in (run.complete, run.fail):
        end_item(run.start(max(run.state.tables.jobs)))
    run.complete(run.start(flow.steps[2].job_id))
    read = {flow.id: workflow_checksum(run.state, flow)}
    steps = steps_of_retry(run.state, flow, keeps_items=True)
    run.tell(flows.RetryWorkflow(flow.id, decision=WorkflowDecision(read, retry=steps)))


def rerun_failed_function(run: Run) -> None:
    graph = ScheduledWorkflow((step("first"), step("function", flows.Edge(0))))
    run.tell(
        PutPipelineSchedule(
            "hourly", WORK, b"{}", "", HOUR_MS, HOUR_MS, workflow=graph, keep_runs=9
        )
    )
    flow = run.start_workflow(c.TriggerSchedule("hourly"))
    run.complete(run.start(flow.steps[0].job_id))
    job_id = flow.steps[1].job_id
    for kind in (flows.RerunSteps, flows.RerunWithGraph):
        run.advance(run.start(job_id), journal.Save, CHARGE)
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
    run.tell(flows.SubmitWorkflow("waits", (step("paid", wait=flows.Wait("paid", HOUR_MS)),)))
    for number, name in enumerate(("paid", f"{TOPIC_PREFIX}notes"), 1):
        run.advance(job_id, journal.Await, journal.Wait(number, b'"%d"' % number, 0, (name,)))
    for payload in (b"1", b"2", b"3"):
        run.tell(PublishEvent("paid", payload, HOUR_MS, sent_by=SENDER))
        run.tell(SendMessage(job_id, WORK.queue, "notes", payload, sent_by=SENDER))
    row = run.state.tables.functions.by_job[job_id]
    records = tuple(replace(each, attempt=0) for each in row.records)
    trim = plan_trim(run.state, journal.Function(0, records), len(records))
    begin = journal.Begin(0, 0, 0, records, trim=trim)
    run.tell(c.SubmitJobs([c.JobGroup(WORK, [b"1"])]), journal.AdvanceFunctions(0, [begin]))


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
    run.advance(job_id, journal.Save, CHARGE)
    run.fail(job_id, outcome="lost")
    assert job_id in run.state.tables.dead


def erase(run: Run) -> None:
    flow = run.start_workflow(flows.SubmitWorkflow("erased", (step("only"),)))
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
    run.tell(apps.StoreVersion(Version("shop@1", "r1", b"{}", Outline(("default",)), (), ())))
    run.tell(apps.AdmitCanary("shop", "r1"))
    switch = apps.SwitchVersion(
        "shop", run.state.tables.applications.find("shop").version, "shop@1"
    )
    run.tell(apps.PromoteRelease(switch, accepted=("arguments:work",)))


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


def scripted_run() -> tuple[State, list[bytes]]:
    run = Run()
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
    return run.state, run.log
