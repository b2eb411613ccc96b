"""Generates random, mostly valid commands. A move is five small integers, so it shrinks well.

The integers are interpreted against the state: an id is picked among the existing ids, and an
attempt number is usually the current one. Some picks are invalid on purpose.
"""

from collections.abc import Callable, Iterator, Sequence

import msgspec
from machine_application_moves import application
from machine_call_moves import calling
from machine_function_moves import function, mailbox, question
from machine_schedule_moves import SCHEDULE_KINDS
from machine_template_moves import remake, template
from machine_undo_moves import undoing
from machine_values import (
    NAMES,
    NUMBER_MAX,
    QUEUES,
    TIMEOUTS_MS,
    Move,
    later,
    pick,
    spec_of,
    worker_spec,
)
from machine_workflow_moves import send_event, workflow

from cluster.machine import commands as c
from cluster.machine import feature_level_support
from cluster.machine.base.feature_levels import (
    LEVEL_12,
    LEVEL_13,
    LEVEL_14,
    LEVEL_15,
    LEVEL_16,
    LEVEL_19,
)
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.feature_level_support import LEVEL_7
from cluster.machine.state import State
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
from cluster.machine.stored.alerts.rows import Alert, Channel, Checkin, CheckinSignal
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
from cluster.machine.stored.durable.commands import AdvanceFunctions
from cluster.machine.stored.erasures.commands import (
    EraseWork,
    NoteCleanedStore,
    RequestScrub,
    SettleErasedFiles,
)
from cluster.machine.stored.hooks.commands import DeleteHook, DeleteRule, PutHook, PutRule
from cluster.machine.stored.hooks.rows import Hook, Rule
from cluster.machine.stored.jobs.commands import (
    AssignNext,
    CancelWithoutCleanUp,
    CorrectCost,
    ExpireOfRelease,
    KeyColumns,
    KeyJobs,
    MeasureJobs,
    NoteJobs,
    NoteStreaming,
    RetryFunctions,
    SaveCheckpoints,
    SingleJob,
    SubmitEach,
)
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import Callback, Dependency, JobKey, KeySet, LinkedGroup
from cluster.machine.stored.jobs.tables.limit_keys import KeyCommand
from cluster.machine.stored.jobs.tables.notes import Notes
from cluster.machine.stored.jobs.tables.outbox_deduplication import numbered_key
from cluster.machine.stored.limits.commands import LowerLimits, OpenBudgetPeriod, SetBreaker
from cluster.machine.stored.limits.rows import NO_RATE, Budget, Limit
from cluster.machine.stored.limits.tables.budgets import BudgetPeriod
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, RenewLock, SizeLock
from cluster.machine.stored.nodes.commands import (
    BeginFencedLife,
    BeginGeneration,
    SetPublicIdSecret,
)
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
from cluster.machine.stored.tasks.rows import Declaration, LimitScope
from cluster.machine.stored.tasks.tables import row_name
from cluster.machine.stored.tenants.commands import (
    CopyTenants,
    DropTenant,
    SetPayloadKey,
    SetQuotas,
)
from cluster.machine.stored.tenants.rows import Tenant, TenantRecord
from cluster.machine.stored.workers.commands import ReclaimAttempts, ResizeWorker
from quorate.wire.api_keys import Role
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.shards import BUCKETS

BASE_MS = 1_000
KEYS = ("", "a", "b", "c")
CUSTOMERS = ("c1", "c2")


def _group(state: State, m: Move) -> c.JobGroup:
    payloads = [b"%d" % n for n in range(m.a if m.a > 9 else m.a % 4)]  # or enough for a block
    keys = [KEYS[(m.b + n) % 4] for n in range(len(payloads))] if m.b % 4 == 0 else None
    return c.JobGroup(
        spec_of(m.c),
        payloads,
        later(state, m.d),
        later(state, m.a) if m.c % 4 == 3 else 0,
        later(state, m.b) if m.d % 4 == 3 else 0,
        keys,
        m.c % 6,
        (0, 0, 900, 2_500)[m.d % 4],
    )


def _submit(state: State, m: Move) -> c.Command:
    groups = [_group(state, m)]
    if m.a % 3 == 2:
        groups.append(_group(state, Move(m.kind, m.b, m.a, m.d, m.c)))
    key = ("", "", "", "k1", "k2")[m.b % 5]
    if m.b % 7 == 6:  # the key of an outbox relay, which increases but may repeat
        key = numbered_key(("r1", "r2", "red.r1")[m.d % 3], m.c % 4 + len(state.tables.jobs) // 4)
    if m.c % 3 == 2 and groups[0].unique_keys is None:
        fields = msgspec.structs.astuple(groups[0])
        priorities = bytes(1 + (m.b + n) % 10 for n in range(len(groups[0].payloads)))
        return c.SubmitMixed([c.MixedGroup(*fields, priorities)], key, m.c % 2, 700)
    if m.a in (3, 7) and m.d % 2 and state.level >= LEVEL_13:
        return submit_each(state, m)
    return c.SubmitJobs(groups, key, m.c % 2, (0, 700, 2_000)[m.d % 3])


def submit_each(state: State, m: Move) -> SubmitEach:
    groups = _group(state, m), _group(state, Move(m.kind, m.b, m.a, m.d, m.c))
    one, other = JobKey("customer", f"c{m.a % 2}"), JobKey("zone", "z", m.c % 3)
    jobs = [
        SingleJob(
            b"%d" % n, ("", "k1", "", "k2")[n * m.b % 4], m.c % 2, 700, KEYS[n * m.d % 4],
            ((), (one,), (other,), (one, other))[(n + m.b) % 4],
            b'{"description":"%d"}' % n if (n + m.c) % 3 else b"",
        )
        for n in range(1, 2 + m.c % 4)
    ]  # fmt: skip
    return SubmitEach(
        [msgspec.structs.replace(each, payloads=[], unique_keys=None) for each in groups],
        [n % 2 for n in range(len(jobs))],
        jobs,
        [_worker(state, m.a + n) for n in range(m.b % 5)],
    )


def _submit_linked(state: State, m: Move) -> c.Command:
    """Submits jobs that depend on live jobs, dead letters or unknown jobs."""
    known = [*state.tables.jobs, *state.tables.dead]
    waits_for = tuple(
        Dependency(pick(known, m.a + n), ("", "", "", "completed", "failed")[m.b % 5], "it broke")
        for n in range(m.b % 3)
    )
    groups = [_group(state, m), _group(state, Move(m.kind, m.b, m.a, m.d, m.c))]
    after = Callback(spec_of(m.d), b'{"n":%d,' % m.a)
    linked = [
        LinkedGroup(
            *msgspec.structs.astuple(groups[0])[:8], waits_for, (0, 900)[m.c % 2],
            after if m.c % 3 else None, after if m.d % 3 else None,
            ((), ("a",), ("a", "b"), ("b", "c", "b"))[(m.a + m.d) % 4],
        ),
        LinkedGroup(*msgspec.structs.astuple(groups[1])[:8]),
    ]  # fmt: skip
    return c.SubmitLinked(linked[: 1 + m.d % 2], ("", "", "k1")[m.a % 3], m.c % 2, 700)


def _lock(state: State, m: Move) -> c.Command:
    name, owner = "abc"[m.a % 3], "wxyz"[m.b % 4]
    if m.b >= 4 and state.level >= LEVEL_19:
        job_id = min(state.tables.functions.by_job, default=1)
        place = "its next attempt" if m.a == 7 else owner
        owner = f"job {job_id} at {place} (block {m.b % 2})"
    ttl_ms = (0, 900, 5_000, 70_000)[m.c % 4]
    if m.d < 6:
        return AcquireLock(name, owner, ttl_ms, later(state, m.d + 3))
    if m.d == 6:
        return SizeLock(name, 1 + m.c % 4)
    return RenewLock(name, owner, ttl_ms) if m.d == 7 else ReleaseLock(name, owner)


def _running(state: State) -> list[int]:
    return [i for w in state.tables.workers.values() for i in w.running]


def _ready(state: State) -> list[int]:
    return [j.id for j in state.tables.jobs.values() if j.state == 1]


def _worker(state: State, choice: int) -> int:
    return pick(list(state.tables.workers), choice)


def _assign(state: State, m: Move) -> c.Command:
    ready = _ready(state)
    ids = [pick(ready, m.b + n) for n in range(1 + m.c % 3)]
    return c.AssignJobs(_worker(state, m.a), ids)


def _attempts(state: State, m: Move) -> tuple[int, list[int], list[int]]:
    """Picks a reporting worker, job ids and attempt numbers. Worker 0 stands for any worker."""
    running = _running(state)
    ids = [pick(running, m.b + n) for n in range(1 + m.c % 2)]
    attempts = []
    for job_id in ids:
        job = state.tables.jobs.get(job_id)
        attempts.append((job.attempt if job is not None else 1) + (1 if m.d == 5 else 0))
    holder = state.tables.jobs.get(ids[0])
    by = holder.worker_id if holder is not None and m.a > 2 else m.a
    return by, ids, attempts


def _complete(state: State, m: Move) -> c.Command:
    by, ids, attempts = _attempts(state, m)
    outputs: list[bytes | None] | None = [b"done"] * len(ids) if m.d % 2 else None
    return c.CompleteJobs(by, ids, attempts, outputs)


def _shares(ids: Sequence[int], choice: int) -> list[int]:
    """Splits the ids between two workers, and returns the two counts."""
    first = choice % (len(ids) + 1)
    return [first, len(ids) - first]


def _assign_many(state: State, m: Move) -> c.Command:
    ready = _ready(state)
    ids = [pick(ready, m.b + n) for n in range(m.c % 7)]
    return c.AssignMany([_worker(state, m.a), _worker(state, m.d)], _shares(ids, m.a), ids)


def _complete_many(state: State, m: Move) -> c.Command:
    """Completes several jobs, usually each in the name of the worker that runs it."""
    _, ids, attempts = _attempts(state, m)
    held = [state.tables.jobs.get(job_id) for job_id in ids]
    workers = [job.worker_id if job is not None and m.a else m.b for job in held]
    outputs: list[bytes | None] | None = [b"done"] * len(ids) if m.d % 2 else None
    return c.CompleteMany(workers, [1] * len(ids), ids, attempts, outputs)


def _fail(state: State, m: Move) -> c.Command:
    by, ids, attempts = _attempts(state, m)
    return c.FailJobs(
        by,
        [
            c.JobFailure(i, a, "boom", "it broke", later(state, m.d), "log" * (m.c % 2))
            for i, a in zip(ids, attempts, strict=True)
        ],
    )


def _lower_limits(failure: c.JobFailure, *, counts_for_breakers: bool) -> c.Command:
    job_id = max(failure.job_id, 0) % (1 << 53)  # This command has bounds, and a failure has none.
    return LowerLimits(job_id, failure.attempt, counts_for_breakers)


def _outage(state: State, m: Move) -> c.Command:
    failed = _fail(state, m)
    assert isinstance(failed, c.FailJobs)
    is_final = state.level >= 16 and m.d % 4 == 0
    if state.level >= 18 and failed.failures and m.d % 8 == 2:
        return _lower_limits(failed.failures[0], counts_for_breakers=True)
    if not state.tables.limits.has_adaptive:
        return c.FailByOutage(failed.worker_id, failed.failures, is_final)
    if failed.failures and m.d % 4 == 1:
        return _lower_limits(failed.failures[0], counts_for_breakers=False)
    free_retries_ms = (later(state, m.c),) * len(failed.failures)
    return c.FailByOutage(failed.worker_id, failed.failures, is_final, free_retries_ms)


def _breaker(state: State, m: Move) -> c.Command:
    """Configures a circuit breaker or an adaptive limit, or opens or closes a breaker manually."""
    kind, name = (("task", NAMES[m.b % 2]), ("key", "customer"))[m.a % 2]
    if state.level >= 17 and m.c % 6 == 1:
        return c.SetLimit(kind, name, concurrency=2 + m.b % 4, is_adaptive=m.d % 5 > 0)  # type: ignore[arg-type]
    if m.c % 3:
        return c.SetLimit(kind, name, "", breaker=(0, 1, 2, 2)[m.d % 4], probe_ms=m.d * 50)  # type: ignore[arg-type]
    value = CUSTOMERS[m.b % 2] if kind == "key" else ""
    return SetBreaker(kind, name, value, m.d % 2 == 0, "by hand")  # type: ignore[arg-type]


def declared_limits(m: Move) -> c.Command:
    """Declares limits for a task and its customers, deletes them, or lifts one of their fields."""
    task = NAMES[m.a % 2]
    if m.c % 5 == 0:
        return DeleteDeclaration(f":{task}")
    if m.c % 5 == 1:
        return c.SetLimit("key", "customer", concurrency=0, unlimited=("concurrency",)[: m.d % 2])
    fields = {"concurrency": 1 + m.d % 4, "breaker": m.d % 3, "is_adaptive": m.d % 2 == 1}
    limits = (Limit("task", task, **fields), Limit("key", "customer", **fields))
    scope = LimitScope("shop", ("*",) if m.c % 2 else QUEUES[:1], limits[m.c % 3 // 2 :])
    return PutDeclaration(Declaration(f":{task}", b"[]", scopes=(scope,)))


def _budget(state: State, m: Move) -> c.Command:
    """Opens a short period if a budget needs one, or else sets or removes a budget."""
    if state.tables.limits.budget_calendars and not state.tables.budget_periods:
        return OpenBudgetPeriod(BudgetPeriod("d", "UTC", 0, state.now_ms + 1 + m.c * 1_000))
    budgets = (Budget(1 + m.c % 9, "d", fails=m.b % 2 == 0),) if m.d % 5 else ()
    return c.SetLimit("key", ("api", "zone")[m.a % 2], budgets=budgets)


def _cost(state: State, m: Move) -> c.Command | None:
    by, ids, attempts = _attempts(state, m)
    if state.level >= 18 and m.c % 2:
        if not ids or m.c % 4 == 1:
            return _budget(state, m)
        return CorrectCost(by, ids[0], attempts[0], ("api", "zone")[m.b % 2], m.d)
    return CorrectCost(by, ids[0], attempts[0], "customer", m.d) if ids else None


def _reclaim(state: State, m: Move) -> c.Command:
    """Lets a worker claim the latest attempts of the jobs that one worker has held."""
    tried = [job for job in state.tables.jobs.values() if job.attempt]
    former_id = tried[m.b % len(tried)].worker_id if tried else 0
    attempts = sorted((job.id, job.attempt) for job in tried if job.worker_id == former_id)
    return ReclaimAttempts(_worker(state, m.a), former_id, attempts)


def _release(state: State, m: Move) -> c.Command:
    return c.ReleaseJobs(*_attempts(state, m))


def _cancel(state: State, m: Move) -> c.Command:
    kind = CancelWithoutCleanUp if m.c % 4 == 3 else c.CancelJobs
    return kind([pick(list(state.tables.jobs), m.a)] * (1 + m.b % 2), "enough")


def _retry(state: State, m: Move) -> c.Command:
    changes = c.JobChanges()
    if m.c % 3 == 0:
        changes = c.JobChanges(b"new", QUEUES[m.c % 2], 1 + m.d % 10, m.a % 3, TIMEOUTS_MS[m.b % 3])
    ids = [pick(list(state.tables.dead), m.a), pick(list(state.tables.jobs), m.b)][: 1 + m.b % 2]
    keeps, release = m.d % 3 if m.c % 4 == 0 else None, (None, "", "4f2c")[m.a % 3]
    if m.b % 3 and state.level >= LEVEL_12:
        return RetryFunctions(ids, later(state, m.d), changes, keeps, release, failed_steps=m.b % 3)
    return c.RetryJobs(ids, later(state, m.d), changes, keeps, release)


def _expire(state: State, m: Move) -> c.Command:
    ids = [pick(list(state.tables.jobs), each) for each in (m.a, m.b, m.c)]
    return ExpireOfRelease("4f2c", ids, "nobody came")


def _erase(state: State, m: Move) -> c.Command:
    if m.c % 5 == 0:
        others = SettleErasedFiles(["f"], ["g"]), RequestScrub(), NoteCleanedStore("s3://b", "on")
        return others[m.a % 3]
    job_ids = {each % state.next_job_id for each in (pick(list(state.tables.dead), m.a), m.b)}
    ended = [row.id for row in state.tables.workflows.rows() if row.ended_ms]
    return EraseWork(sorted(job_ids), ended[: m.c % 2], files=("f", "g"), by="ann (k1)")


def _purge(state: State, m: Move) -> c.Command:
    if m.d % 2 and state.level >= LEVEL_16:
        return _erase(state, m)
    return c.PurgeDead([pick(list(state.tables.dead), m.a)])


def _register(state: State, m: Move) -> c.Command:
    return c.RegisterWorker(worker_spec(m.a))


def _update(state: State, m: Move) -> c.Command:
    return c.UpdateWorker(_worker(state, m.a), worker_spec(m.b))


def _drain(state: State, m: Move) -> c.Command:
    return c.DrainWorker(_worker(state, m.a))


def _resize(state: State, m: Move) -> c.Command:
    if state.level < LEVEL_19:
        return _update(state, m)
    return ResizeWorker(_worker(state, m.a), m.b % 8 + 1)


def _remove(state: State, m: Move) -> c.Command:
    is_shared = state.level >= LEVEL_7 and m.b % 4 == 0
    return c.RemoveWorker(_worker(state, m.a), m.b % 2 == 0, "gone", is_shared)


def pass_time(state: State, m: Move) -> c.Command | None:
    """Usually returns nothing, but sometimes raises the feature level or begins an incarnation."""
    if m.a == NUMBER_MAX - 2 and state.level >= LEVEL_14:
        return SetPublicIdSecret(f"{m.b:032x}")
    if m.a == NUMBER_MAX - 1:
        fenced = BeginFencedLife if m.d % 4 else BeginGeneration
        return c.BeginLife(m.b, m.c) if m.d % 2 else fenced(m.b, m.c, m.d, m.b)
    return (
        c.RaiseLevel(feature_level_support.HIGHEST_LEVEL - m.b % 3) if m.a == NUMBER_MAX else None
    )


def _set_time_back(state: State, m: Move) -> c.Command | None:
    """Sets the time back only rarely, because otherwise nothing would ever expire."""
    if m.a < NUMBER_MAX - 2:
        return None
    back_ms = (1, 50, 900, 5_000, 69_000, 86_400_000, state.now_ms)[m.b % 7]
    return c.SetTimeBack(max(state.now_ms - back_ms, 0), state.setbacks + (m.c == 0))


def _control(state: State, m: Move) -> c.Command:
    """Pauses or resumes a queue or task. It mostly resumes, so that jobs keep running."""
    kind, names = (("queue", QUEUES), ("task", NAMES))[m.a % 2]
    jobs_max = (None, 0, 7)[m.d % 3] if kind == "queue" else None
    return c.SetControl(kind, names[m.b % 2], (True, False, False, None)[m.c % 4], None, jobs_max)


def _access(state: State, m: Move) -> c.Command:
    """Generates a command of access control, on one of four API keys or on a tenant."""
    key_id = f"k{m.a % 4}"
    digest = bytes([m.b]) * 32
    role: Role = ("admin", "worker", "viewer")[m.c % 3]
    expires_ms = later(state, m.d) if m.c % 2 else 0
    key = Key(key_id, digest, role, expires_ms=expires_ms, is_session=m.c == 5)
    match m.b % 6:
        case 0 | 1:
            first = key if m.c == 1 else Key(key_id, digest, "admin")
            return OpenAccess(first, b"nodes", later(state, m.d))
        case 3 if m.d % 2:
            tasks = (("charge",), (), None)[m.a % 3]
            return BindSecret(("stripe", "red.stripe")[m.a % 2], tasks, b"box" * (m.c % 3))
        case 2 | 3:
            return AddKey(key)
        case 4:
            return RotateKey(key_id, digest, later(state, m.d))
        case _:
            return _other_access(state, m, key_id, role)


def _other_access(state: State, m: Move, key_id: str, role: Role) -> c.Command:
    match m.d % 7:
        case 0 if state.level >= 17 and m.c % 2:
            return StoreKeyUses((KeyUse(key_id, state.now_ms, "192.0.2.1"),))
        case 0:
            return EndGrace()
        case 1:
            return SetQuotas(Tenant(("red", "blue")[m.a % 2], m.c % 3))
        case 2:
            return SetSecret(("stripe", "red.stripe")[m.a % 2], b"box" * (m.c % 3))
        case 4:
            row = state.tables.payload_keys.find("red")
            return SetPayloadKey(
                "red", b"box" * (m.a % 3 + 1), m.c % 3 > 0, row.box if row and m.c % 2 else b""
            )
        case 5:
            return DropTenant("red")
        case 3:
            grants = (Grant("sub", "x", role),) * (m.c % 3)
            return SetSignOn(
                SignOn(("ci", "people")[m.a % 2], "https://i" * (m.c % 2), grants=grants)
            )
        case _:
            return RevokeKey(key_id)


def _cells(state: State, m: Move) -> c.Command:
    name, urls = ("home", "c2", "c3")[m.a % 3], ("http://n",) * (m.c % 4 > 0)
    cell = Cell(name, m.a % 3, urls, version=m.d)
    match m.b % 6:
        case 1 if state.level >= 17 and m.c % 2:
            names = ("home", "c2")[: m.a % 3]
            buckets = bytes((0, 1)) * (BUCKETS // 2) if names else b""
            row = ShardMap(m.d, "customer", names, buckets)
            if state.level >= 18 and m.d % 2:
                return SetShardChange(ShardChange(m.d, row) if m.c % 4 == 1 else None)
            return StoreShardMap(row, m.c % 4 == 1)
        case 0 | 1:
            return PutCell(name, urls, m.d == 0)
        case 2:
            return PlaceTenant(("red", "blue")[m.d % 2], name)
        case 3 if m.c % 2:
            return RecordCellClusters((CellCluster(name, f"i{m.c}", m.a, m.d),))
        case 3:
            return JoinCells(cell, Cell("home", 0, urls), b"nodes")
        case 4 if m.c % 3 == 2:
            record = TenantRecord(
                "red", m.d, m.a % 4 == 0, True, b"box", jobs_max=m.a % 2, weight=2
            )
            return CopyTenants((record,))
        case 4:
            keys = (Key("k0", bytes(32), ("admin", "viewer")[m.d % 2]),) * (m.c % 2)
            return CopyDirectory((cell,), (Placement("red", name, m.d),), keys)
        case _:
            return _split(state, m) if m.c % 2 else ConfirmDirectory()


def _split(state: State, m: Move) -> c.Command:
    tenants = (("red", "blue")[m.d % 2],)
    return (
        BeginSplit(("c2", "c3")[m.a % 2], tenants, ("n:1",)),
        SplitOff(1 + m.a % 2, ("folder",)),
        CancelSplit(("c2", "c3")[m.a % 2]),
        EndSplit(1 + m.a % 2),
        DropMoved(tenants),
    )[m.c // 2 % 5]


def _limit(state: State, m: Move) -> c.Command:
    kind, names = (("queue", QUEUES), ("task", NAMES), ("key", CUSTOMERS))[m.a % 3]
    rate = (None, NO_RATE, rate_of(1 + m.d, 1_000, 0), rate_of(2, 60_000, m.d))[m.c % 4]
    most = (None, 0, 1, 3)[m.d % 4]
    if kind == "key":
        return c.SetLimit(
            "key",
            "customer",
            ("", *names)[m.b % 3],
            most,
            rate,
            m.b % 2,
            None,
            (None, False, m.a == 2)[m.d % 3],
        )
    order = {"aging_ms": m.c * 1_000, "by_deadline": m.d % 2 == 0} if m.a % 4 == 0 else {}
    if m.a % 4 == 1:
        order = {"sticky_by": ("", "customer")[m.c % 2]}
    return c.SetLimit(kind, names[m.b % 2], "", most, rate, **order)  # type: ignore[arg-type]


def _key_jobs(m: Move) -> c.Command:
    """Gives the submitted jobs the limit keys of two customers, or no key, in turn."""
    if m.d % 4 == 3:
        values = [[CUSTOMERS[(m.b + n) % 2] for n in range(m.c)]] * 2
        return KeyColumns(("customer", "payer")[: 1 + m.a % 2], values[: 1 + m.a % 2])
    one, other = (JobKey("customer", name) for name in CUSTOMERS)
    requires = (("zone", "3"),) if m.b % 4 == 0 else ((RELEASE_LABEL, "4f2c"),) * (m.a % 4 == 0)
    wants = Wants((("gpu", 1 + m.a % 3),), requires)
    sets = [KeySet((one,)), KeySet((other,), wants), KeySet((JobKey("api", "x", m.a), one))]
    return KeyJobs(sets, [(m.d + n) % 4 for n in range(m.c)])


def _note_jobs(m: Move) -> c.Command:
    texts = [Notes("", {"order": str(m.a)}).text, Notes("why").text]
    return NoteJobs(texts, [(m.d + n) % 3 for n in range(m.c)])


def _signed(state: State, m: Move) -> c.Command | None:
    """Wraps a command in an audited `Signed` envelope. Some of these commands may not be signed."""
    if m.d == 0:
        return NoteAct("ann", "hand over", f"n{m.a}")
    makers = (_control, _cancel, _retry, _purge, _drain, _access, *SCHEDULE_KINDS, _complete)
    inner = makers[m.a % len(makers)](state, m)
    return None if inner is None else Signed("ann", msgspec.msgpack.encode(inner))


def _change(state: State, m: Move) -> c.Command:
    changes = c.JobChanges(
        b"new" if m.c % 2 else None,
        QUEUES[m.b % 2] if m.b % 4 == 0 else None,
        1 + m.d % 10 if m.d % 3 else None,
    )
    keys = KeySet((JobKey("customer", CUSTOMERS[m.a % 2]),)) if m.a % 4 == 1 else None
    job_id = pick(list(state.tables.jobs), m.b)
    run_at_ms = later(state, m.d) if m.c % 3 == 0 else None
    notes = (None, b"", Notes("new").text)[m.a % 3]
    return c.ChangeJob(job_id, changes, run_at_ms, keys, m.a % 5 == 0, int(m.d == 1), notes)


def _postpone(state: State, m: Move) -> c.Command:
    by, ids, attempts = _attempts(state, m)
    held = zip(ids, attempts, strict=True)
    return c.PostponeJobs(by, [c.JobPostponement(i, a, later(state, m.d), "busy") for i, a in held])


def _save(state: State, m: Move) -> c.Command:
    by, ids, attempts = _attempts(state, m)
    if ids and m.d % 7 == 0 and state.level >= LEVEL_15:
        return NoteStreaming(ids[0], attempts[0])
    return SaveCheckpoints(by, ids, attempts, [b"1" * (m.d % 5)] * len(ids))


def _measure(state: State, m: Move) -> c.Command:
    by, ids, attempts = _attempts(state, m)
    return MeasureJobs(by, ids, attempts, [m.c] * len(ids), [m.d] * len(ids), [m.c] * len(ids))


def _alert(state: State, m: Move) -> c.Command:
    """Generates commands for two alerts, their channels and their incidents, mostly in order."""
    name, subject = "ab"[m.a % 2], "xy"[m.b % 2]
    if m.c > 3:
        row = state.tables.incidents.find(name, subject)
        if row is not None and row.fired_ms and m.c % 2:
            group = _group(state, m) if m.d % 3 else None
            if m.d % 2:
                return AcknowledgeIncident(name, row.id, "ann", group)
            return EscalateIncident(row.id, ("b",), group)
        if m.d % 4 == 2 and state.level >= LEVEL_14:
            return DescribeIncident(0 if row is None else row.id, "another text")
        moves = (row.moves if row is not None else 0) + (m.d == 1)
        to = ("firing", "over", "pending", "reminder", "firing", "over")[(m.c + m.d) % 6]
        messages = _group(state, m) if m.d % 2 else None
        told = ("x",) if messages is not None else ()
        return MoveIncident(name, subject, to, moves, "text", messages, f"{m.a}", told)
    if m.c == 3 and m.d % 2:
        channel = state.tables.channels.by_name.get(name)
        return NoteDelivery(name, channel.changed_ms if channel else 0, "no" * (m.d % 3))
    if m.c == 3:
        return NoteSuccess(name, later(state, m.d))
    if m.c == 2:
        return SetChannel(name, Channel(name, "slack", "http://a") if m.d else None)
    if m.d % 2:
        return SetEscalatingAlert(name, Alert(name, "waiting", m.d), m.d, ("ab"[m.b % 2],))
    return SetAlert(name, Alert(name, "waiting", m.d, notify=(subject,)) if m.d else None)


def _started(state: State, m: Move) -> c.Command:
    name = "ab"[m.a % 2]
    if m.d % 3 == 2:
        if state.level >= 17 and m.b > 3:
            return declared_limits(m)
        name = row_name("red" * (m.b % 2), name)
        return PutDeclaration(Declaration(name, b"[]")) if m.c % 3 else DeleteDeclaration(name)
    if m.b % 2:
        rule = Rule(name, "paid:*", b"{}", tenant="red" * (m.d % 2))
        return PutRule(rule) if m.c % 3 else DeleteRule(name)
    hook = Hook(name, "github", ("x",), b"{}", ("push",) * m.d)
    return PutHook(hook) if m.c % 3 else DeleteHook(name)


def _record(state: State, m: Move) -> c.Command:
    name = f"{('red', 'default')[m.a % 2]}.{m.b % 4}"
    if m.c % 5 == 0:
        return DeleteRecords([name], ["red."] * (m.d % 2))
    if state.level >= 16 and m.c % 7 == 1:
        return PutRecord(name, b"8", 0, False, False, 1_100, 100, replaces=m.d % 3)
    return PutRecord(name, b"7" * m.d, m.d % 3 * 40_000, m.c % 2 == 0, m.c % 3 == 0, 1_100, 100)


def _checkin(state: State, m: Move) -> c.Command:
    name = "ab"[m.a % 2]
    if m.c % 4 == 0:
        every = Trigger("", 60_000 + m.d)
        return PutCheckin(
            Checkin(name, "x", TimingPlan((every,)), m.b, m.d, due_ms=later(state, m.d))
        )
    if m.c % 4 == 1 and m.d % 2:
        return DeleteCheckin(name, m.d % 3)
    signal: CheckinSignal = ("start", "success", "failure")[m.b % 3]
    return HearCheckin(name, signal, later(state, m.d), "text" * (m.d % 2))


Maker = Callable[[State, Move], c.Command | None]
KINDS: tuple[Maker, ...] = (
    _submit, _submit, _submit, _assign, _assign, _assign, _complete, _fail, _fail, _release,
    _reclaim,
    _cancel, _retry, _retry, _purge,
    _register, _update, _resize, _drain, _remove, pass_time, pass_time, *SCHEDULE_KINDS,
    _assign_many, _assign_many, _complete_many, _set_time_back, _set_time_back,
    _control, _access, _submit_linked, _submit_linked, _limit, _change, _signed, _signed,
    workflow, workflow, workflow, send_event, _lock, _lock,
    _postpone, _save, _alert, _cells,
    _breaker, _outage, _outage, _cost, _checkin, _record, _started, function, function, question,
    mailbox, mailbox,
    calling, calling, template, remake, _expire, undoing, undoing, undoing, _measure,
    application,
)  # fmt: skip
STEPS_MS = (0, 0, 0, 1, 7, 100, 499, 1_000, 5_500, -50, 70_000, 86_400_000)


def now_after(state: State, choice: int) -> int:
    """Returns the leader's next time: often unchanged, and sometimes far ahead or behind."""
    return max(max(state.now_ms, BASE_MS) + STEPS_MS[choice], 0)


def _commands_of(state: State, m: Move) -> Iterator[c.Command]:
    """Yields a move's command, and sometimes the keys, notes or assignment that follow it."""
    command = KINDS[m.kind % len(KINDS)](state, m)
    if command is not None:
        yield command
    if isinstance(command, c.SubmitJobs | c.SubmitMixed | c.SubmitLinked) and m.b % 4 == 1:
        yield _key_jobs(m)
    if isinstance(command, c.SubmitJobs | c.SubmitMixed | c.SubmitLinked) and m.b % 3 == 1:
        yield _note_jobs(m)
    if isinstance(command, c.CompleteJobs | AdvanceFunctions) and m.b % 2:
        yield AssignNext(_worker(state, m.a), m.c % 3)
    if isinstance(command, c.SubmitJobs | c.SubmitMixed) and m.c % 2:
        yield c.AssignNew(_worker(state, m.d), m.b % 5)
    elif isinstance(command, c.SubmitJobs) and m.d % 3 == 1:
        yield c.AssignSubmitted(_worker(state, m.a), [1 + m.b % 3, 1, m.d % 5])
    if isinstance(command, c.FireSchedule | c.TriggerSchedule) and m.c % 2:
        yield c.AssignRun(_worker(state, m.d), command.schedule_id)


def batch_of(state: State, step: int, moves: Sequence[Move]) -> c.Batch:
    """Builds one batch. All its moves are interpreted against the state before the batch."""
    return c.Batch(
        1 + step % 2 if step > 9 else 1,
        now_after(state, step),
        [command for m in moves for command in _commands_of(state, m)],
        max(state.setbacks - (step == 8), 0),
    )


def apart(commands: Sequence[c.Command]) -> Iterator[list[c.Command]]:
    """Yields the commands one by one, but keeps keys and notes with their submission."""
    waiting: list[c.Command] = []
    for command in commands:
        if waiting and not isinstance(command, KeyCommand | NoteJobs):
            yield waiting
            waiting = []
        waiting.append(command)
    if waiting:
        yield waiting
