"""The verbs of scenarios about workflows and locks."""

from machine_story import Args, Story, verb

from cluster.machine.commands import CompleteJobs, RegisterWorker
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import AssignNext
from cluster.machine.stored.jobs.rows import Callback, JobSpec
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, RenewLock, SizeLock
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    PauseWorkflow,
    RetryWorkflow,
    SubmitWorkflow,
)
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan, Wait, outcome_ref

EDGES = {"": "success", "!": "failure", "?": "ended"}


def plan_of(word: str, names: list[str]) -> StepPlan:
    """Parses a step. `ship<pay` runs after `pay` succeeds, `<pay!` after it fails, and `<pay?`
    after any end. `any<a,b|1` sets the join, `each*find` and `each*[1,2]` the items, and `~unship`
    the undo. `paid@pay` waits for an event, `paid@pay:5000` with a timeout, and `paid@pay-`
    consumes the event. `later@:5000` only waits. `mail+<sms!` receives no inputs, and handles
    the failure."""
    word, _, event = word.partition("@")
    word, _, undo = word.partition("~")
    word, _, join = word.partition("|")
    word, _, each = word.partition("*")
    name, _, after = word.partition("<")
    edges = []
    for text in (part for part in after.split(",") if part):
        source, _, at_least = text.partition(">")
        on = source[-1] if source[-1] in "!?" else ""
        edges.append(Edge(names.index(source.rstrip("!?")), EDGES[on], int(at_least or 0)))  # type: ignore[arg-type]
    told = [] if name.endswith("+") else [outcome_ref(edge.step) for edge in edges]
    inputs: tuple[int, ...] = (MAP_ITEM_REF,) if each else tuple(told)
    source_step = names.index(each) if each and not each.startswith("[") else None
    if source_step is not None:
        edges.append(Edge(source_step))
    texts = (b"", b"") if each else (b"[", *[b","] * (len(inputs) - 1), b"]") if inputs else (b"1",)
    handles = name.endswith("+") and any(edge.on == "failure" for edge in edges)
    name = name.removesuffix("+")
    event, _, limit = event.partition(":")
    wait = None
    if event or limit:
        wait = Wait(event.strip("-"), int(limit or 0), takes=event.endswith("-"))
    return StepPlan(
        name, JobSpec(name), texts, inputs, tuple(edges), int(join or 0), source_step,
        each.encode() if each.startswith("[") else b"",
        undo=Callback(JobSpec(undo)) if undo else None,
        awaited_counts=(2,), wait=wait, handles_failure=handles or None,
    )  # fmt: skip


@verb
def workflow(story: Story, args: Args) -> str:
    """`workflow pay ship<pay alert<pay! key=night timeout=9000`; see `plan_of`."""
    names: list[str] = []
    plans = []
    parallel = args.number("parallel")
    for word in args.words:
        plan = plan_of(word, names)
        names.append(plan.id)
        plans.append(plan)
    if parallel:
        import msgspec

        plans = [msgspec.structs.replace(plan, max_parallel=parallel) for plan in plans]
    timeout_ms = args.number("timeout")
    return story.tell(SubmitWorkflow("flow", tuple(plans), args.text("key"), timeout_ms=timeout_ms))


@verb
def send(story: Story, args: Args) -> str:
    """`send paid {"sum":7} ttl=5000`"""
    name, payload = args.words
    return story.tell(SendEvent(name, payload.encode(), args.number("ttl")))


@verb
def cancel_workflow(story: Story, args: Args) -> str:
    return story.tell(CancelWorkflow(int(args.words[0]), "enough"))


@verb
def pause_workflow(story: Story, args: Args) -> str:
    return story.tell(PauseWorkflow(int(args.words[0])))


@verb
def resume_workflow(story: Story, args: Args) -> str:
    return story.tell(PauseWorkflow(int(args.words[0]), paused=False))


@verb
def forget_workflows(story: Story, args: Args) -> str:
    """Forgets all ended workflows, as if ten thousand others had ended since."""
    table = story.state.tables.workflows
    for row in [row for row in table.rows() if row.state != lifecycle.RUNNING]:
        table.forget(row)
    return "done"


@verb
def retry_workflow(story: Story, args: Args) -> str:
    """`retry_workflow 3 all=1`"""
    return story.tell(RetryWorkflow(int(args.words[0]), not args.number("all")))


@verb
def lock(story: Story, args: Args) -> str:
    """`lock db ann ttl=5000 wait=9000`, where `wait` is a timestamp."""
    name, owner = args.words
    return story.tell(AcquireLock(name, owner, args.number("ttl", 5_000), args.number("wait")))


@verb
def renew(story: Story, args: Args) -> str:
    name, owner = args.words
    return story.tell(RenewLock(name, owner, args.number("ttl", 5_000)))


@verb
def unlock(story: Story, args: Args) -> str:
    name, owner = args.words
    return story.tell(ReleaseLock(name, owner))


@verb
def resize(story: Story, args: Args) -> str:
    """`resize licence 5`"""
    name, size = args.words
    return story.tell(SizeLock(name, int(size)))


@verb
def complete_next(story: Story, args: Args) -> str:
    """`complete_next 3#1 w1:2`: completes the job, and assigns up to two follow-up jobs to w1."""
    (done, taker) = args.words
    job_id, attempt = map(int, done.split("#"))
    worker_id, count = map(int, taker.removeprefix("w").split(":"))
    return story.tell(CompleteJobs(0, [job_id], [attempt]), AssignNext(worker_id, count))


@verb
def offers(story: Story, args: Args) -> str:
    """Registers a worker for the named tasks."""
    return story.tell(RegisterWorker(WorkerSpec("host", 9, ("*",), tuple(args.words))))


@verb
def flow(story: Story, args: Args) -> str:
    """Shows the state of a workflow and of its steps."""
    row = story.state.tables.workflows.by_id[int(args.words[0])]
    lines = [lifecycle.NAMES[row.state]]
    for plan, step in zip(row.plans, row.steps, strict=True):
        state = "waiting" if not step.state else lifecycle.NAMES[step.state]
        job = f" job {step.job_id}" if step.job_id else ""
        items = f" {step.completed}/{step.total}, {step.open} open" if plan.is_group else ""
        undo = f" undo {lifecycle.NAMES[step.undo]}" if step.undo else ""
        reason = f": {step.reason}" if step.reason else ""
        lines.append(f"  {plan.id} {state}{job}{items}{undo}{reason}")
    return "\n".join(lines)
