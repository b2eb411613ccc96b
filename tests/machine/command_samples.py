"""A sample of each command, and its recorded encoding."""

import json

import msgspec
from golden_logs import GOLDEN

from cluster.machine import commands as c
from cluster.machine.base.schedule_timing_types import (
    MissedRange,
    TimeSpan,
    TimingPlan,
    Trigger,
    Window,
)
from cluster.machine.commands import Command
from cluster.machine.stored.access.commands import (
    AddKey,
    BindSecret,
    EndGrace,
    KeyUse,
    OpenAccess,
    RevokeKey,
    RotateKey,
    SetSecret,
    SetSignOn,
    StoreKeyUses,
)
from cluster.machine.stored.access.rows import Grant, Key, SignOn
from cluster.machine.stored.alerts.commands import (
    AcknowledgeIncident,
    DeleteCheckin,
    DescribeIncident,
    EscalateIncident,
    HearCheckin,
    MoveIncident,
    NoteDelivery,
    NoteSuccess,
    PutCheckin,
    SetAlert,
    SetChannel,
    SetEscalatingAlert,
)
from cluster.machine.stored.alerts.rows import Alert, Channel, Checkin
from cluster.machine.stored.applications.commands import (
    AdmitCanary,
    ChooseGraphs,
    CountAttempts,
    DeleteApplication,
    DeployRelease,
    PinVersion,
    PromoteRelease,
    ReadRow,
    RetireReleases,
    StoreVersion,
    SwitchVersion,
)
from cluster.machine.stored.applications.rows import (
    Outline,
    Owned,
    Parameter,
    StepCode,
    TaskCode,
    Version,
)
from cluster.machine.stored.audit.commands import NoteAct, Signed
from cluster.machine.stored.broker.commands import DeleteRecords, PutRecord
from cluster.machine.stored.cells.commands import (
    ConfirmDirectory,
    CopyDirectory,
    JoinCells,
    PlaceTenant,
    PutCell,
    RecordCellClusters,
)
from cluster.machine.stored.cells.rows import Cell, CellCluster, Placement
from cluster.machine.stored.durable.commands import (
    AcceptChanges,
    AdvanceFunctions,
    AnswerQuestion,
    Await,
    Begin,
    Call,
    Close,
    Leave,
    Renew,
    Save,
    TellQuestion,
)
from cluster.machine.stored.durable.rows import Question, Record, Wait
from cluster.machine.stored.erasures.commands import (
    EraseWork,
    NoteCleanedStore,
    RequestScrub,
    SettleErasedFiles,
)
from cluster.machine.stored.hooks.commands import (
    DeleteHook,
    DeleteRule,
    MakeRoomForEvent,
    PublishEvent,
    PutHook,
    PutRule,
    SendEvent,
)
from cluster.machine.stored.hooks.rows import Hook, Rule
from cluster.machine.stored.imports.commands import (
    ImportLost,
    ImportSignals,
    LostAnswer,
    LostEvent,
    Origin,
    StoredMessage,
)
from cluster.machine.stored.jobs.commands import (
    AssignNext,
    CancelWithoutCleanUp,
    CorrectCost,
    DatedGroup,
    ExpireOfRelease,
    HoldJobs,
    KeyColumns,
    KeyJobs,
    MeasureJobs,
    NoteJobs,
    NoteStreaming,
    Remade,
    RemakeJobs,
    RetryFunctions,
    SaveCheckpoints,
    SingleJob,
    SubmitDated,
    SubmitEach,
)
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import (
    Callback,
    Dependency,
    JobKey,
    JobSpec,
    KeySet,
    LinkedGroup,
    Needs,
    RetrySpec,
)
from cluster.machine.stored.jobs.tables.notes import Notes
from cluster.machine.stored.limits.commands import LowerLimits, OpenBudgetPeriod, SetBreaker
from cluster.machine.stored.limits.rows import Rate
from cluster.machine.stored.limits.tables.budgets import BudgetPeriod
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, RenewLock, SizeLock
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.rows import Message
from cluster.machine.stored.nodes.commands import (
    BeginFencedLife,
    BeginGeneration,
    SetPublicIdSecret,
)
from cluster.machine.stored.schedules.commands import (
    CancelBackfill,
    FireDatedSchedule,
    NoteInput,
    NoteOmissions,
    PutOpenSchedule,
    PutPipelineSchedule,
    SkipIntervals,
    StartDatedBackfill,
    TriggerDatedSchedule,
    UpdateRuns,
)
from cluster.machine.stored.schedules.rows import Omissions, ScheduledWorkflow
from cluster.machine.stored.shards.commands import SetShardChange, StoreShardMap
from cluster.machine.stored.shards.rows import ShardChange, ShardMap
from cluster.machine.stored.splits.commands import (
    BeginSplit,
    CancelSplit,
    DropMoved,
    EndSplit,
    SplitOff,
)
from cluster.machine.stored.tasks.commands import DeleteDeclaration, PutDeclaration
from cluster.machine.stored.tasks.rows import Declaration
from cluster.machine.stored.templates.commands import (
    ActivateTemplate,
    DeleteTemplate,
    ShareTemplate,
    StoreTemplate,
    TagTemplate,
)
from cluster.machine.stored.tenants.commands import (
    CopyTenants,
    DropTenant,
    SetPayloadKey,
    SetQuotas,
)
from cluster.machine.stored.tenants.rows import Tenant, TenantRecord
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.commands import ReclaimAttempts, ResizeWorker
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    EvictWorkflows,
    LimitFanOuts,
    MarkStep,
    NameAwaitedEvent,
    PauseWorkflow,
    RerunSteps,
    RerunWithGraph,
    RetryWorkflow,
    SubmitDatedWorkflow,
    SubmitWorkflow,
    TakeCurrentGraph,
)
from cluster.machine.stored.workflows.output_conditions import Condition
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from quorate.wire.schedule_logical_time import LogicalTime

SPEC = JobSpec("mail", "slow", 2, 7, RetrySpec("fixed", 5, 6, False), 9_000, ("a", "b"))
ONE_STEP = StepPlan("a", SPEC, (b"1",))
LOGICAL = LogicalTime(2, 1, "Europe/Berlin", "s")
WORKER = WorkerSpec("host", 3, ("q",), ("t",), {"zone": "1"}, 7_000, "10.0.0.1", "poll")
PLAN = TimingPlan(
    (Trigger("0 3 * * *"), Trigger("", 60_000, 5), Trigger("", 0, 0, (1, 2))),
    (Trigger("0 3 1 * *"),), "Europe/Berlin", "skip", "both", True, ("de",), "next",
    (Window(1, 2, (0, 6)),), "skip", (TimeSpan(3, 4),), (Window(5, 6),), 7, 8, 9, "all", 10, 11,
)  # fmt: skip
CELL = Cell("c2", 1, ("https://c2:8000",), "home", 3)
KEY = Key("k1", b"d" * 32, "admin", "ann", ("q",), True, 3, 4, "k0", b"o" * 32, 5, "red")
MISSED = MissedRange("too_old", 1, 2, 3)
OUTLINE = Outline(
    ("q",),
    {"t": TaskCode("q", (Parameter("a", "b", True),), "c")},
    {"s": "d"},
    {"w": {"x": StepCode("t", ("i",), (("y", "success"),), "e", "f")}},
)
SAMPLES: list[Command] = [
    c.SubmitJobs(
        [
            c.JobGroup(SPEC, [b"x", b""], 1, 2, 3, ["k", ""], 2, 4),
            c.JobGroup(JobSpec("plain"), [b"{}"]),
        ],
        "request",
        99,
        5,
    ),
    c.AssignJobs(1, [2, 3]),
    c.CompleteJobs(1, [2, 3], [4, 5], [b"o", None], [None, "log"]),
    c.FailJobs(1, [c.JobFailure(2, 3, "E", "m", 4, "l", "timeout")]),
    c.ReleaseJobs(1, [2], [3]),
    c.CancelJobs([1, 2], "why", 3, True),
    CancelWithoutCleanUp([1, 2], "why", 3, True),
    c.RetryJobs([1], 2, c.JobChanges(b"p", "q", 3, 4, 5), 6, "4f2c", 7),
    RetryFunctions([1], 2, c.JobChanges(b"p", "q", 3, 4, 5), 6, "4f2c", 7, 2),
    ExpireOfRelease("4f2c", [1, 2], "why"),
    c.PurgeDead([1, 2], 3),
    BeginUndo("cancel", "ann", "red"),
    Undo(1, 2, [3]),
    c.PutSchedule(
        "s", SPEC, b"p", "* * * * *", 1, 2, True, 3, 4, PLAN, "skip", 5, 6, True, "n", 7, "why"
    ),
    c.PutLinkedSchedule(
        "s",
        SPEC,
        b"p",
        "",
        1,
        2,
        True,
        3,
        4,
        PLAN,
        "skip",
        5,
        6,
        True,
        "n",
        7,
        "why",
        Callback(JobSpec("thank")),
        Callback(JobSpec("alert"), b'{"a":1,'),
    ),
    c.PauseSchedule("s", "note"),
    c.ResumeSchedule("s", 1, 2, [MISSED]),
    c.FireSchedule("s", 1, 2, 3, 4, [5, 6], [7], [MISSED], 8, "end_at"),
    c.TriggerSchedule("s", c.JobChanges(b"p", "q", 3, 4, 5), "buffer_one"),
    c.DeleteSchedule("s", 1, 2),
    c.RegisterWorker(WORKER),
    c.DrainWorker(1),
    ResizeWorker(1, 4),
    c.RemoveWorker(1, True, "why"),
    c.UpdateWorker(1, WORKER),
    ReclaimAttempts(2, 1, [(1, 1)]),
    c.StartBackfill("s", [1, 2], "buffer_all", 3, "note"),
    c.StopBackfill("s", 1),
    c.PutCalendar("de", [1, 2], ["a", "b"], "text", "{}", 3),
    c.DeleteCalendar("de"),
    c.ReplanSchedule("s", 1, 2, 3, 4, "tzdata", [MISSED]),
    c.SetReleases("tzdata 2026.6"),
    c.AssignNew(1, 2),
    c.AssignSubmitted(1, [2, 1]),
    SubmitEach(
        [c.JobGroup(SPEC, [])],
        [0],
        [SingleJob(b"x", "k", 9, 5, "u", (JobKey("a", "b"),), b"{}")],
        [1],
    ),
    c.AssignRun(1, "s"),
    c.SubmitMixed([c.MixedGroup(SPEC, [b"x", b""], 1, 2, 3, priorities=b"\1\2")], "k", 9, 5),
    c.AssignMany([1, 2], [1, 2], [3, 4, 5]),
    c.CompleteMany([1, 2], [1, 1], [2, 3], [4, 5], [b"o", None], [None, "log"]),
    c.RaiseLevel(3),
    c.BeginLife(5_000_000, 5_000),
    BeginFencedLife(5_000_000, 5_000, 31_000_000, 1_800_000_000_000_000),
    BeginGeneration(10**10, 10**6, 31_000_000, 1_800_000_000_000_000),
    SetPublicIdSecret("ab" * 16),
    c.SetTimeBack(1, 2),
    c.SetControl("queue", "mail", True, "why", 3),
    OpenAccess(KEY, b"nodes", 7),
    AddKey(KEY),
    RotateKey("k1", b"x" * 32, 7),
    RevokeKey("k1"),
    EndGrace(),
    SetQuotas(Tenant("red", 1, 2, 3, 4)),
    SetSecret("red.stripe", b"box"),
    BindSecret("red.stripe", ("charge",), b"box"),
    SetPayloadKey("red", b"box", False, b"old"),
    DropTenant("red"),
    CopyTenants((TenantRecord("red", 7, False, True, b"box", 1, 2, 3, 4, 5, 6, 7),)),
    PutCell("c2", ("https://c2:8000",), True, "home"),
    PlaceTenant("red", "c2"),
    JoinCells(CELL, Cell("home", 0, ("https://home:8000",)), b"nodes"),
    CopyDirectory(
        (CELL,), (Placement("red", "c2", 2),), (KEY,), ("k2",), (SignOn("ci", "https://i"),)
    ),
    ConfirmDirectory(),
    SetShardChange(ShardChange(5, ShardMap(2, "customer", ("home", "c2"), b"\0\1", 7))),
    StoreShardMap(ShardMap(2, "customer", ("home", "c2"), b"\0\1", 7), True),
    RecordCellClusters((CellCluster("c2", "b2", 1, 7, ("a1",)),)),
    BeginSplit("c2", ("blue", "red"), ("a:7001", "b:7001")),
    SplitOff(1, ("00ff", "11ee")),
    CancelSplit("c2"),
    EndSplit(1),
    DropMoved(("red",)),
    SetSignOn(
        SignOn("ci", "https://i", "q", "s", "openid", 5, (Grant("sub", "a*", "worker", "red"),))
    ),
    SubmitWorkflow(
        "flow",
        (
            StepPlan("a", SPEC, (b"1",), undo=Callback(SPEC)),
            StepPlan(
                "b",
                SPEC,
                (b"[", b"]"),
                (-1,),
                (Edge(0, "ended", 3, Condition("/a", "<", 7)),),
                1,
                0,
                b"[1]",
                4,
                (3,),
                5,
                6,
            ),
        ),
        "key",
        "request",
        99,
        5,
        60,
    ),
    CancelWorkflow(1, "why"),
    EvictWorkflows((1, 2)),
    TakeCurrentGraph(1, (ONE_STEP,)),
    LimitFanOuts(500, is_full=True),
    NameAwaitedEvent(1, 2, "in:{{ quorate.run_date }}", "in:2026-03-01"),
    RerunWithGraph((1,), ("a",), plans=(ONE_STEP, StepPlan("b", SPEC, (b"1",), teardown_of=(0,)))),
    AssignNext(1, 2),
    AcquireLock("db", "me", 5, 6),
    RenewLock("db", "me", 5),
    ReleaseLock("db", "me"),
    SizeLock("db", 5),
    SendEvent("paid", b"7", 5),
    PublishEvent("paid", b"7", 5, "key", 9, 60_000, [3]),
    MakeRoomForEvent("paid", 1),
    PutRecord("red.a", b"7", 5, True, False, 2_000, 100),
    DeleteRecords(["red.a"], ["red.b"]),
    RetryWorkflow(1, False),
    PauseWorkflow(5),
    RerunSteps((1, 5), ("a",), False, True, 2),
    MarkStep(1, "a", False, b"7", "ann"),
    c.SubmitLinked(
        [
            LinkedGroup(
                SPEC,
                [b"x"],
                1,
                2,
                3,
                None,
                0,
                4,
                (Dependency(5, "failed", "why"),),
                6,
                Callback(SPEC, b"{", 1, 2, Callback(SPEC), None, Needs(("db",))),
                Callback(SPEC, b'{"a":1,'),
                ("db",),
            )
        ],
        "request",
        99,
        5,
    ),
    RemakeJobs(
        [Remade(7, 8, 0, b"p", KeySet((JobKey("a", "b"),)), "k", True, b"{}")], [JobSpec("x")]
    ),
    HoldJobs([7, 8], 9, 10),
    c.ChangeJob(
        7, c.JobChanges(b"p", "q", 3, 4, 5), 6, KeySet((JobKey("a", "b"),)), False, 8, b"n"
    ),
    KeyJobs([KeySet((JobKey("customer", "c42", 3),), Wants((("gpu", 1),), (("a", "b"),)))], [1, 0]),
    KeyColumns(("api", "customer"), [["x", "y"], ["c42", "c43"]]),
    MeasureJobs(2, [3], [1], [40_000], [1 << 33], [5]),
    NoteJobs([Notes("why", {"order": "42"}).text], [1, 0]),
    c.SetLimit("key", "customer", "c42", 3, Rate(4, 5, 6, 7, 8), 9, "a", True, "why", 5, 6),
    Signed("ann (k1)", msgspec.msgpack.encode(c.DrainWorker(1))),
    NoteAct("ann (k1)", "hand over", "n2"),
    c.PostponeJobs(1, [c.JobPostponement(2, 3, 4, "why", "l")]),
    NoteStreaming(1, 2),
    EraseWork([2], [1], [1], {2: "k"}, ["r"], ("f",), "red", "ann (k1)"),
    SettleErasedFiles(["f"], ["g"]),
    RequestScrub(),
    NoteCleanedStore("s3://b/outputs", "on"),
    SaveCheckpoints(1, [2, 3], [4, 5], [b"{}", b""]),
    AdvanceFunctions(
        1,
        [
            Save(2, 3, 1, Record(b'"a"', 0, b"1", 4, 5, 6, 0, "paid"), 8),
            Await(2, 3, 2, Wait(9, b'"b"', 10, ("paid",), 11, 0, 12)),
            Leave(2, 3, 3, 13, 14),
            Close(2, 3, 4, 9),
            Renew(2, 3, 5, b'{"a":1}'),
            Begin(0, 0, 0, (Record(b'"a"', 0),)),
            Call(2, 3, 5, Wait(9, b'"c"'), [LinkedGroup(SPEC, [b"1"])], undo=Callback(SPEC)),
            Await(2, 3, 6, Wait(9, b'"d"', 10), Question("ok?", b"{}", "ops", "why", "x", 5)),
        ],
    ),
    ImportSignals(
        [],
        2,
        4,
        6,
        signals=[
            LostEvent("event-5-1", "red", 5, PublishEvent("red.paid", b"1", 60_000)),
            LostAnswer("answer-3", "default", 5, AnswerQuestion(3, b"true", "ann"), 2, "q"),
        ],
    ),
    ImportLost(
        [StoredMessage(Origin(3, "q", "key", 1), 2, Message(3, "order", b"1", True, 5))], 2, 4, 6
    ),
    SendMessage(
        2,
        "q",
        "order",
        b"1",
        True,
        "key",
        9,
        60_000,
        [LinkedGroup(SPEC, [b"1"])],
        KeySet((JobKey("a", "b"),)),
        b"n",
    ),
    AcceptChanges(1),
    AnswerQuestion(2, b"true", "ann (k1)"),
    TellQuestion(2, 1, 5, c.JobGroup(SPEC, [b"x"])),
    SetBreaker("key", "api", "x", True, "why"),
    LowerLimits(1, 2),
    OpenBudgetPeriod(BudgetPeriod("d", "UTC", 0, 86_400_000)),
    StoreKeyUses((KeyUse("k1", 1, "192.0.2.1"),)),
    CorrectCost(1, 2, 3, "api", 4),
    c.FailByOutage(1, [c.JobFailure(2, 3, "E", "m", 4, "l", "failed")]),
    SetAlert(
        "night", Alert("night", "failures", 2.5, "schedule", "*", 1, 2, 3, ("ops",), "why", 4, 5)
    ),
    SetChannel("ops", Channel("ops", "email", "smtp://a", "b", "c", ("d",), 5)),
    MoveIncident("night", "report", "firing", 1, "it broke", c.JobGroup(SPEC, [b"x"])),
    SetEscalatingAlert("night", Alert("night", "waiting", 2.5), 5, ("pager",)),
    AcknowledgeIncident("night", 2, "ann (k1)", c.JobGroup(SPEC, [b"x"])),
    EscalateIncident(2, ("pager",), c.JobGroup(SPEC, [b"x"])),
    NoteSuccess("night", 5),
    NoteDelivery("ops", 5, "it was answered 404"),
    PutCheckin(Checkin("backup", "x", PLAN, 1, 2, "why", 3, 4, 5, 6, 7, 8, True, "full")),
    HearCheckin("backup", "failure", 5, "full"),
    DeleteCheckin("backup", 2),
    PutHook(Hook("code", "github", ("new", "old"), b"{}", ("push",), "red", 1, 2), 3),
    DeleteHook("code", 4),
    PutRule(Rule("r", "paid:*", b"{}", (Condition("/a", "==", 1),), "red", 1, 2), 3),
    DeleteRule("r", 4),
    PutDeclaration(Declaration("red.:charge", b"[]", 1, 2), 3),
    DeleteDeclaration("red.:charge", 4),
    PutPipelineSchedule(
        "s",
        SPEC,
        b"p",
        "",
        1,
        2,
        workflow=ScheduledWorkflow((ONE_STEP,), 3, 4, "t", "5"),
        keep_runs=6,
    ),
    FireDatedSchedule("s", 1, 2, launches=[3], starts=[4]),
    TriggerDatedSchedule("s", start_ms=1),
    StartDatedBackfill("s", [2], "allow_all", 3, "note", [1], 4, True, True),
    CancelBackfill("s", 1),
    SubmitDatedWorkflow("flow", (ONE_STEP,), logical=LOGICAL),
    SubmitDated([DatedGroup(SPEC, [b"x"], logical=LOGICAL)], "key", 1, 2),
    PutOpenSchedule(
        "s",
        SPEC,
        b"p",
        "",
        1,
        2,
        True,
        3,
        4,
        PLAN,
        "skip",
        5,
        6,
        True,
        "n",
        7,
        "why",
        Callback(JobSpec("thank")),
        omissions=Omissions(("queue",), "red", ("red.*",), True),
        expected_omissions=Omissions(),
    ),
    NoteOmissions("s", 1, Omissions(("on_success", "on_success/queue"))),
    StoreTemplate("report", "0af1", b"{}", "ann", "new", True, 1, "shop"),
    ActivateTemplate("report", 1, "ann", "bad release", 2),
    TagTemplate("report", "golden", 1),
    ShareTemplate("report", ("red",)),
    DeleteTemplate("report", 2),
    StoreVersion(Version("shop@1", "r", b"{}", OUTLINE, ("q",), ("k",), "ann", 1, 2, 3, 4)),
    SwitchVersion(
        "shop",
        1,
        "shop@1",
        ("q",),
        (Owned("schedule", "s", "shop:s", 2, True),),
        (ReadRow("rule", "r", 3),),
        (DeleteRule("r"),),
    ),
    DeployRelease(SwitchVersion("shop", 1, "shop@1", pools=("shop@2",)), ("arguments:ship",)),
    PromoteRelease(SwitchVersion("shop", 1, "shop@1"), ("absent:ship",)),
    AdmitCanary("shop", "r"),
    RetireReleases("shop", ("r",)),
    PinVersion("shop", "shop@1"),
    DeleteApplication("shop", 1),
    CountAttempts("shop@1", 1, 2),
    ChooseGraphs((1,), True),
    UpdateRuns((1,)),
    NoteInput("s", 1, "u", 2, 3, "load"),
    SkipIntervals("s", [1]),
    DescribeIncident(1, "x"),
]
# The recorded encodings: the tag, then the fields in order. Earlier releases wrote fewer fields.
BYTES = json.loads((GOLDEN / "commands.json").read_text())
