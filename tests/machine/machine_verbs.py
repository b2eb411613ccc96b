"""The verbs of scenarios: one small function each."""

import msgspec
from machine_story import Args, Story, verb

from cluster.machine import commands as c
from cluster.machine import snapshot, views
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import CorrectCost, KeyJobs
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants
from cluster.machine.stored.jobs.rows import (
    Callback,
    Dependency,
    JobKey,
    JobSpec,
    KeySet,
    LinkedGroup,
)
from cluster.machine.stored.limits.commands import SetBreaker
from cluster.machine.stored.limits.rows import NO_RATE
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.workers.rows import WorkerSpec

ON_CONFLICT = {"return": 0, "reject": 1, "replace": 2}


def _ids(args: Args) -> list[int]:
    return [int(word) for word in args.words]


def _attempts(args: Args) -> tuple[list[int], list[int]]:
    """`3#1 4#2`: jobs and their attempts."""
    pairs = [word.split("#") for word in args.words]
    return [int(i) for i, _ in pairs], [int(a) for _, a in pairs]


def _worker(text: str) -> int:
    return int(text.removeprefix("w") or 0)


def _spec(args: Args, name: str) -> JobSpec:
    return JobSpec(
        name,
        args.text("queue", "default"),
        args.number("priority", 5),
        args.number("max_retries", 3),
        timeout_ms=args.number("timeout", 60_000),
    )


def _group(args: Args, name: str) -> c.JobGroup:
    keys = args.text("unique")
    unique_keys = keys.split(",") if keys else None
    count = args.number("n", len(unique_keys) if unique_keys else 1)
    return c.JobGroup(
        _spec(args, name),
        [b"{}"] * count,
        args.number("at"),
        args.number("expires"),
        args.number("deadline"),
        unique_keys,
        ON_CONFLICT[args.text("on_conflict", "return")],
        args.number("ttl"),
    )


@verb
def submit(story: Story, args: Args) -> str:
    """`submit mail n=2 at=5000 unique=a,b key=request`"""
    key, fingerprint, ttl = args.text("key"), args.number("body"), args.number("key_ttl", 2_000)
    groups = [_group(args, name) for name in args.words]
    return story.tell(c.SubmitJobs(groups, key, fingerprint, ttl))


@verb
def submit_linked(story: Story, args: Args) -> str:
    """`submit_linked mail after=1,2 over=3:failed success=report failure=undo wait=500`"""
    ids = [int(i) for i in args.text("after").split(",") if i]
    over = [word.split(":") for word in args.text("over").split(",") if word]
    waits_for = [Dependency(i) for i in ids] + [Dependency(int(i), s, "it broke") for i, s in over]
    callbacks = [
        Callback(JobSpec(name), b'{"n":1,') if (name := args.text(when)) else None
        for when in ("success", "failure")
    ]
    locks = tuple(name for name in args.text("locks").split(",") if name)
    wait_ms, group = args.number("wait"), _group(args, args.words[0])
    fields = msgspec.structs.astuple(group)
    return story.tell(
        c.SubmitLinked([LinkedGroup(*fields, tuple(waits_for), wait_ms, *callbacks, locks)])
    )


@verb
def submit_groups(story: Story, args: Args) -> str:
    """`submit_groups mail:2:0 report:1:5000 slow:1:0:key`: name, count, due, unique key."""
    groups = []
    for word in args.words:
        name, count, due, *key = word.split(":")
        keys = key * int(count) if key else None
        groups.append(c.JobGroup(JobSpec(name), [b"{}"] * int(count), int(due), 0, 0, keys))
    return story.tell(c.SubmitJobs(groups))


@verb
def time(story: Story, args: Args) -> str:
    """`time 5000`: applies an empty batch at that time."""
    story.now_ms = int(args.words[0])
    return story.tell()


@verb
def clock(story: Story, args: Args) -> str:
    """Sets the leader's clock without applying a batch."""
    story.now_ms = int(args.words[0])
    return "ok"


@verb
def epoch(story: Story, args: Args) -> str:
    story.epoch = int(args.words[0])
    return "ok"


def _pairs(text: str) -> dict[str, str]:
    return dict(word.split(":") for word in text.split(",") if word)


@verb
def worker(story: Story, args: Args) -> str:
    """`worker slots=4 labels=resource.gpu:2,zone:eu`"""
    labels = _pairs(args.text("labels"))
    spec = WorkerSpec("host", args.number("slots", 4), ("*",), ("mail", "send"), labels)
    return story.tell(c.RegisterWorker(spec))


@verb
def submit_placed(story: Story, args: Args) -> str:
    """`submit_placed mail n=3 resources=gpu:2 requires=zone:eu avoids=zone:us`"""
    amounts = tuple(
        (name, int(n) * AMOUNT_SCALE) for name, n in _pairs(args.text("resources")).items()
    )
    requires, avoids = (tuple(_pairs(args.text(each)).items()) for each in ("requires", "avoids"))
    group = _group(args, args.words[0])
    keys = KeySet((), Wants(amounts, requires, avoids))
    return story.tell(c.SubmitJobs([group]), KeyJobs([keys], [1] * len(group.payloads)))


@verb
def update(story: Story, args: Args) -> str:
    spec = WorkerSpec("host", args.number("slots", 4), ("*",), ())
    return story.tell(c.UpdateWorker(_worker(args.words[0]), spec))


@verb
def drain(story: Story, args: Args) -> str:
    return story.tell(c.DrainWorker(_worker(args.words[0])))


@verb
def goodbye(story: Story, args: Args) -> str:
    return story.tell(c.RemoveWorker(_worker(args.words[0]), False, "left"))


@verb
def lost(story: Story, args: Args) -> str:
    return story.tell(c.RemoveWorker(_worker(args.words[0]), True, "no heartbeat"))


@verb
def assign(story: Story, args: Args) -> str:
    """`assign w1 3 4`"""
    return story.tell(c.AssignJobs(_worker(args.words[0]), [int(i) for i in args.words[1:]]))


@verb
def raise_level(story: Story, args: Args) -> str:
    """Raises the feature level to the highest one."""
    return story.tell(c.RaiseLevel(HIGHEST_LEVEL))


@verb
def assign_many(story: Story, args: Args) -> str:
    """`assign_many w1:3,4 w2:5`: in one command."""
    shares = [word.split(":") for word in args.words]
    jobs = [[int(i) for i in ids.split(",") if i] for _, ids in shares]
    workers = [_worker(worker) for worker, _ in shares]
    return story.tell(c.AssignMany(workers, list(map(len, jobs)), [i for ids in jobs for i in ids]))


@verb
def submit_to(story: Story, args: Args) -> str:
    """`submit_to w1:2 w2:1 name=mail n=3 at=5000`: submits and assigns jobs in one batch."""
    key, group = args.text("key"), _group(args, args.text("name", "mail"))
    takers = [word.split(":") for word in args.words]
    wanted = [c.AssignNew(_worker(worker), int(count)) for worker, count in takers]
    return story.tell(c.SubmitJobs([group], key, 0, 2_000), *wanted)


@verb
def assign_new(story: Story, args: Args) -> str:
    """`assign_new w1 2`: in a batch without a submission."""
    return story.tell(c.AssignNew(_worker(args.words[0]), int(args.words[1])))


@verb
def complete(story: Story, args: Args) -> str:
    """`complete 3#1 by=w1 output=5`. Without `by`, the worker is not checked."""
    ids, attempts = _attempts(args)
    output = args.text("output")
    outputs: list[bytes | None] | None = [output.encode()] * len(ids) if output else None
    return story.tell(c.CompleteJobs(_worker(args.text("by")), ids, attempts, outputs))


@verb
def complete_many(story: Story, args: Args) -> str:
    """`complete_many w1:3#1,4#1 w2:5#2 output=5`: the reports of several workers in one command."""
    shares = [word.split(":") for word in args.words]
    held = [[pair.split("#") for pair in pairs.split(",") if pair] for _, pairs in shares]
    ids, attempts = ([int(pair[n]) for share in held for pair in share] for n in (0, 1))
    output = args.text("output")
    outputs: list[bytes | None] | None = [output.encode()] * len(ids) if output else None
    workers = [_worker(worker) for worker, _ in shares]
    return story.tell(c.CompleteMany(workers, list(map(len, held)), ids, attempts, outputs))


@verb
def fail(story: Story, args: Args) -> str:
    """`fail 3#1 retry_at=9000`. Without `retry_at`, the failure is final."""
    ids, attempts = _attempts(args)
    retry_at_ms, log, by = args.number("retry_at"), "x" * args.number("log"), args.text("by")
    failures = [
        c.JobFailure(i, a, "ValueError", "broken", retry_at_ms, log)
        for i, a in zip(ids, attempts, strict=True)
    ]
    return story.tell(c.FailJobs(_worker(by), failures))


@verb
def release(story: Story, args: Args) -> str:
    return story.tell(c.ReleaseJobs(_worker(args.text("by")), *_attempts(args)))


@verb
def cancel(story: Story, args: Args) -> str:
    return story.tell(c.CancelJobs(_ids(args), "by hand"))


@verb
def replay(story: Story, args: Args) -> str:
    """`replay 3 at=9000 queue=other priority=1 payload=new max_retries=0 timeout=5`"""
    payload = args.text("payload")
    changes = c.JobChanges(
        payload.encode() or None,
        args.text("queue") or None,
        args.number("priority") or None,
        int(args.text("max_retries")) if "max_retries" in args.options else None,
        args.number("timeout") or None,
    )
    return story.tell(c.RetryJobs(_ids(args), args.number("at"), changes))


@verb
def purge(story: Story, args: Args) -> str:
    return story.tell(c.PurgeDead(_ids(args)))


@verb
def die_and_replay(story: Story, args: Args) -> str:
    """`die_and_replay 1#1`: the attempt fails for good and is replayed in the same batch."""
    (job_id,), (attempt,) = _attempts(args)
    failure = c.JobFailure(job_id, attempt, "ValueError", "broken", 0)
    return story.tell(c.FailJobs(0, [failure]), c.RetryJobs([job_id]))


@verb
def unreadable(story: Story, args: Args) -> str:
    """Applies a batch with an undecodable command between valid commands."""
    pause_one = c.PauseSchedule("nobody")
    return story.tell(pause_one, c.ReleaseJobs(0, [], []), _too_late(), pause_one)


def _too_late() -> c.Command:
    return c.ResumeSchedule("nobody", 1 << 60)


@verb
def restart(story: Story, args: Args) -> str:
    """Replaces the state with one that is loaded from its snapshot."""
    story.state = snapshot.load(list(snapshot.dump(story.state)))
    return "ok"


@verb
def limit(story: Story, args: Args) -> str:
    """`limit queue mail concurrency=2 rate=10/1000 burst=3`: 10 starts in 1000 ms. 0 means no
    limit. `limit key customer c1 ...` limits one value of a key."""
    count, _, period = args.text("rate").partition("/")
    burst, rate = args.number("burst"), None
    if count:
        rate = rate_of(int(count), int(period), burst) if int(count) else NO_RATE
    concurrency = args.text("concurrency")
    most = int(concurrency) if concurrency else None
    kind, name, value = args.words[0], args.words[1], "".join(args.words[2:])
    breaker, probe_ms = args.text("breaker"), args.number("probe")
    return story.tell(
        c.SetLimit(
            kind, name, value, most, rate,  # type: ignore[arg-type]
            breaker=int(breaker) if breaker else None, probe_ms=probe_ms or None,
        )
    )  # fmt: skip


@verb
def breaker(story: Story, args: Args) -> str:
    """`breaker open task mail`, `breaker close key api x`: by hand."""
    state, kind, name = args.words[:3]
    value = "".join(args.words[3:])
    return story.tell(SetBreaker(kind, name, value, state == "open", "by hand"))  # type: ignore[arg-type]


@verb
def breakers(story: Story, args: Args) -> str:
    rows = story.state.tables.breakers.rows()
    return "\n".join(
        f"{' '.join(r.subject[1:]).strip()}: {r.in_a_row} in a row"
        + f", open since {r.opened_ms}" * (r.opened_ms > 0)
        + f", {r.probe_id} tries" * (r.probe_id > 0)
        for r in rows
    ) or "none"  # fmt: skip


@verb
def used(story: Story, args: Args) -> str:
    """`used 3#1 api=100`: reports the attempt's real cost for a limit key."""
    (job_id,), (attempt,) = _attempts(args)
    ((key, cost),) = args.options.items()
    args.options.clear()
    return story.tell(CorrectCost(0, job_id, attempt, key, int(cost)))


@verb
def outage(story: Story, args: Args) -> str:
    """`outage 3#1 retry_at=9000`: the attempt fails because a service that it calls is down."""
    ids, attempts = _attempts(args)
    retry_at_ms = args.number("retry_at")
    failures = [
        c.JobFailure(i, a, "ConnectionError", "refused", retry_at_ms)
        for i, a in zip(ids, attempts, strict=True)
    ]
    return story.tell(c.FailByOutage(0, failures))


@verb
def owed(story: Story, args: Args) -> str:
    """Shows for each rate limit the time at which its past starts no longer count against it."""
    rows = story.state.tables.starts.rows()
    return "\n".join(f"{r.kind} {r.name} {r.free_ms}.{r.rest_ns:06d}" for r in rows) or "none"


@verb
def job(story: Story, args: Args) -> str:
    """What a user sees of a job that is live or dead."""
    view = views.job(story.state, int(args.words[0]))
    if view is None:
        return "gone"
    status = lifecycle.NAMES.get(view.state, lifecycle.STATUS[view.state])
    parts = [
        f"{status} run_at={view.run_at_ms} attempt={view.attempt} failures={view.failures}",
        f"{view.spec.queue}/{view.spec.name} priority={view.spec.priority} "
        f"max_retries={view.spec.max_retries} payload={view.payload.decode()}",
    ]
    bounds = (
        ("expires", view.expires_at_ms), ("deadline", view.deadline_ms),
        ("unique", view.unique_key), ("schedule", view.schedule_id), ("unmet", view.unmet),
        ("nominal", view.nominal_ms), ("error", view.error_type),
    )  # fmt: skip
    extras = [f"{name}={value}" for name, value in bounds if value]
    return "\n".join(parts + ([" ".join(extras)] if extras else []))


@verb
def attempts(story: Story, args: Args) -> str:
    view = views.job(story.state, int(args.words[0]))
    assert view is not None
    return (
        "\n".join(
            f"#{a.number} w{a.worker_id} {a.started_ms}..{a.ended_ms} {a.outcome} {a.error_type}"
            f" log={len(a.log)}"
            for a in view.attempts or ()
        )
        or "none"
    )


@verb
def memory(story: Story, args: Args) -> str:
    """Shows the sizes of the state's tables."""
    t = story.state.tables
    return (
        f"jobs={len(t.jobs)} dead={len(t.dead)} specs={len(t.specs)} queues={len(t.queues)} "
        f"timers={len(story.state.timers.wheel)} requests={len(t.requests)} "
        f"uniques={len(t.uniques)} workers={len(t.workers)}"
    )


@verb
def counts(story: Story, args: Args) -> str:
    return " ".join(f"{k}={v}" for k, v in views.jobs_by_status(story.state).items() if v) or "none"


@verb
def submit_for(story: Story, args: Args) -> str:
    """`submit_for customer=c1,c2,,c1 name=mail`: one job per value. The third job has no key."""
    spec = JobSpec(args.text("name", "mail"), args.text("queue", "default"))
    ((key, values),) = args.options.items()
    args.options.clear()
    each = values.split(",")
    sets = [KeySet((JobKey(key, value),)) for value in dict.fromkeys(filter(None, each))]
    places = [sets.index(KeySet((JobKey(key, v),))) + 1 if v else 0 for v in each]
    group = c.JobGroup(spec, [b"{}"] * len(each))
    return story.tell(c.SubmitJobs([group]), KeyJobs(sets, places))


@verb
def change(story: Story, args: Args) -> str:
    """`change 3 at=9000 queue=other priority=1 payload=new`"""
    payload, at = args.text("payload"), args.text("at")
    changes = c.JobChanges(
        payload.encode() or None, args.text("queue") or None, args.number("priority") or None
    )
    return story.tell(c.ChangeJob(int(args.words[0]), changes, int(at) if at else None))
