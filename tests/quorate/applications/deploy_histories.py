"""Plays a random history of two teams that deploy their applications to one simulated cluster.

The history only records what the teams did and what their tasks saw. `test_deploy_model` judges it.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple

from cluster.machine.invariants import check_invariants
from quorate import Client, Scheduler, current
from quorate.application.workflow_functions import Flow
from quorate.deploys.plan import plan_deploy
from quorate.testing.simulation.process_task_tracking import PROCESS
from tests.quorate.observed_nodes import ObservedCluster, ObservedWorker

WORKER_TTL_S = 3.0
SETTINGS = {"worker_ttl_seconds": WORKER_TTL_S, "deploy_wait_seconds": 1, "release_wait_seconds": 2}
DEPLOYS = 3  # of each team
QUIET_S = 14.0  # After the last deploy, all work that can end does so within this time.
TENANTS = [(None, None), (None, None), ("red", "red"), ("red", "blue"), (None, "red")]
# The shapes of payload that each signature accepts. A release sends the first one.
ACCEPTS = {"text": ["text"], "list": ["list"], "either": ["text", "list"], "pair": ["pair"]}
ROLES = ("mail", "sweep", "load", "forget")  # `forget` handles events.
FLOW, GATE = "flow", "gate"


# -- code ------------------------------------------------------------------------------------------


class TaskCode(NamedTuple):
    name: str
    queue: str
    signature: str = "text"


class ScheduleCode(NamedTuple):
    role: str  # of its task, or FLOW
    every_s: int
    overlap: str = "allow_all"
    revision: int = 0  # of its payload


@dataclass(frozen=True)
class Release:
    """One state of a team's code. The workflow is a chain of `steps`, which maps their ids to the
    revisions of their payloads. Each step runs the task `load`, except for GATE, which waits."""

    number: int
    tasks: dict[str, TaskCode]  # by role
    schedules: dict[str, ScheduleCode]
    rule_event: str | None
    steps: dict[str, int]
    undoes: bool

    def task_named(self, name: str) -> TaskCode | None:
        return next((each for each in self.tasks.values() if each.name == name), None)

    @property
    def queues(self) -> set[str]:
        return {"default", *(each.queue for each in self.tasks.values())}


def payload_for(task: TaskCode, token: str) -> Any:
    shapes = {"text": token, "list": [token], "pair": {"token": token, "count": 1}}
    return shapes[ACCEPTS[task.signature][0]]


def function_for(signature: str, run: Callable[[Any], Any]) -> Callable[..., Any]:
    async def text(token: str) -> None:
        await run(token)

    async def items(token: list[str]) -> None:
        await run(token[0])

    async def either(token: str | list[str]) -> None:
        await run(token if isinstance(token, str) else token[0])

    async def pair(token: str, count: int) -> None:
        await run(token)

    async def handler(event: str, body: str) -> None:
        await run(body)

    functions: dict[str, Callable[..., Any]] = {
        "text": text, "list": items, "either": either, "pair": pair, "event": handler,
    }  # fmt: skip
    return functions[signature]


# -- records ---------------------------------------------------------------------------------------


@dataclass
class Life:
    """The life of a worker. It starts between the first two times, and ends between the others."""

    release: Release
    worker: ObservedWorker
    starting_s: float
    started_s: float = math.inf
    ending_s: float = math.inf
    ended_s: float = math.inf
    was_killed: bool = False


@dataclass
class Attempt:
    team: Team
    life: Life
    job_id: str
    task: str
    token: str
    at_s: float
    has_returned: bool = False


class Plan(NamedTuple):
    release: Release
    at_s: float
    named: set[str]


class Pin(NamedTuple):
    release: Release | None
    asked_s: float
    answered_s: float


class Event(NamedTuple):
    tenant: str | None
    name: str
    token: str
    sent_s: float
    answered_s: float


# -- the actors ------------------------------------------------------------------------------------


class Team:
    """Changes, deploys and uses one application. Its jobs have the tag `label`, and every payload
    has a token that says where it comes from."""

    def __init__(self, history: History, label: str, tenant: str | None, key: str | None) -> None:
        self.history, self.label, self.tenant, self._key = history, label, tenant, key
        self._rng = Random(history.rng.random())
        self.name = "shop" if history.has_equal_app_names else label
        self.suffix = "" if history.has_equal_names else f"_{label}"
        self._queues = ["default", "low"] if history.shares_queues else [label, f"{label}_low"]
        self.releases: list[Release] = []
        self.apps: dict[int, Scheduler] = {}
        self._flows: dict[int, Flow] = {}
        self.stranded: list[str] = []  # what the cluster reports at the end
        self.lives: list[Life] = []
        self.plans: list[Plan] = []
        self.pins: list[Pin] = []
        self.client = Client(history.cluster.urls, key=key)

    # -- code --

    def _first_release(self) -> Release:
        rng = self._rng
        tasks = {role: TaskCode(role + self.suffix, rng.choice(self._queues)) for role in ROLES}
        tasks["forget"] = tasks["forget"]._replace(signature="event")
        schedules = {each: self._new_schedule(each) for each in ("cleanup", "nightly")}
        steps = {"stage": 0, GATE: 0, "publish": 0}
        return Release(1, tasks, schedules, "deleted", steps, rng.random() < 0.25)

    def _new_schedule(self, name: str) -> ScheduleCode:
        if (name == "nightly") != (self._rng.random() < 0.15):
            return ScheduleCode(FLOW, self._rng.choice([5, 7]))
        overlap = self._rng.choice(["allow_all", "skip"])
        return ScheduleCode("sweep", self._rng.choice([3, 4]), overlap)

    def _changed(self, old: Release) -> Release:
        rng, number = self._rng, len(self.releases) + 1
        tasks, schedules, steps = {**old.tasks}, {**old.schedules}, {**old.steps}
        event = old.rule_event
        for _ in range(rng.randint(1, 4)):
            role, name = rng.choice(ROLES), rng.choice(["cleanup", "nightly"])
            match rng.choice(["task", "queue", "signature", "schedule", "timing", "rule", "graph"]):
                case "task":
                    renamed = rng.choice([role, f"{role}2", f"{role}3"]) + self.suffix
                    tasks[role] = tasks[role]._replace(name=renamed)
                case "queue":
                    tasks[role] = tasks[role]._replace(queue=rng.choice(self._queues))
                case "signature" if role != "forget":
                    tasks[role] = tasks[role]._replace(signature=rng.choice([*ACCEPTS]))
                case "schedule" if name in schedules and rng.random() < 0.5:
                    schedules[name] = schedules[name]._replace(revision=number)
                case "schedule" if name in schedules:
                    del schedules[name]
                case "schedule" | "timing":
                    schedules[name] = self._new_schedule(name)
                case "rule":
                    event = rng.choice([None, "deleted", "banned"])
                case "graph" if rng.random() < 0.5:
                    steps[rng.choice(["stage", "publish"])] = number
                case "graph":
                    kept = {*steps} ^ {rng.choice(["fetch", "dedupe", "report"])}
                    order = ("fetch", "stage", GATE, "dedupe", "publish", "report")
                    steps = {each: steps.get(each, 0) for each in order if each in kept}
        return Release(number, tasks, schedules, event, steps, old.undoes)

    def token(self, source: str, revision: int) -> str:
        return f"{self.label}/{source}/{revision}"

    def _add(self, release: Release) -> Release:
        app = Scheduler(self.history.cluster.urls, name=self.name, key=self._key)
        tasks = {
            role: app.task(code.name, queue=code.queue, tags=[self.label], max_retries=3)(
                function_for(code.signature, self._run)
            )
            for role, code in release.tasks.items()
        }
        flow, last = app.workflow("sales" + self.suffix), list[Any]()
        for step_id, revision in release.steps.items():
            if step_id == GATE:
                last = [flow.wait(GATE, 2, after=last)]
                continue
            payload = payload_for(release.tasks["load"], self.token(step_id, revision))
            last = [flow.add(tasks["load"], step_id, after=last, payload=payload)]
            if step_id == "stage" and release.undoes:
                last[0].undo_task = app.task("refund", tags=[self.label])(_refund)
        for name, code in release.schedules.items():
            options: dict[str, Any] = {"id": name + self.suffix, "overlap": code.overlap}
            if code.role != FLOW:
                token = self.token(name, code.revision)
                options["payload"] = payload_for(release.tasks[code.role], token)
            app.every(code.every_s, **options)(flow if code.role == FLOW else tasks[code.role])
        if release.rule_event:
            app.on(release.rule_event, id="forget" + self.suffix)(tasks["forget"])
        self.releases.append(release)
        self.apps[release.number], self._flows[release.number] = app, flow
        self.tell(f"writes {release}")
        return release

    async def _run(self, token: str) -> None:
        context, history = current(), self.history
        life = next(each for each in self.lives if each.worker.process is PROCESS.get())
        attempt = Attempt(self, life, context.job_id, context.name, token, history.now_s)
        history.attempts.append(attempt)
        self.tell(f"runs job {context.job_id} ({token}) on release {life.release.number}")
        await asyncio.sleep(self._rng.choice([0, 0, 0.4, 1.2]))
        attempt.has_returned = True

    # -- operations --

    def tell(self, text: str) -> None:
        self.history.cluster.world.tell(f"{self.label} {text}")

    @property
    def live(self) -> list[Life]:
        return [each for each in self.lives if each.ending_s == math.inf]

    async def _pause(self) -> None:
        await asyncio.sleep(self._rng.choice([0, 0.1, 0.7, 1.5, 3]))
        self.history.look()

    async def _plan(self, release: Release) -> None:
        at_s, app = self.history.now_s, self.apps[release.number]
        plan = await plan_deploy(app, self.client, release=str(release.number))
        named = [*plan.affected, *plan.already_unfit]
        self.plans.append(Plan(release, at_s, {i for each in named for i in each.ids}))
        self.tell(f"plans release {release.number}: {named}")

    async def _start(self, release: Release) -> None:
        cluster = self.history.cluster
        cluster.app = self.apps[release.number]
        grace = self._rng.choice([0, 0, 2])
        worker = cluster.spawn_worker(release=str(release.number), grace=grace)
        self.lives.append(life := Life(release, worker, self.history.now_s))
        self.tell(f"starts {worker.process.name} of release {release.number}")
        await cluster.until(lambda: worker.registered.is_set() or worker.task.done())
        assert not worker.task.done(), worker.task.result()
        life.started_s = self.history.now_s

    async def _end(self, *lives: Life) -> None:
        await asyncio.sleep(self._rng.uniform(0.001, 0.002))
        if not all(map(self._has_begun_its_jobs, lives)):
            await self.history.cluster.until(lambda: all(map(self._has_begun_its_jobs, lives)))
        for life in lives:
            life.ending_s, life.was_killed = self.history.now_s, self._rng.random() < 0.25
            self.tell(f"{'kills' if life.was_killed else 'stops'} {life.worker.process.name}")
            if life.was_killed:
                self.history.cluster.kill_worker(life.worker)
            else:
                life.worker.stop()
        for life in lives:
            if not life.was_killed:
                await life.worker.task
            life.ended_s = self.history.now_s

    def _has_begun_its_jobs(self, life: Life) -> bool:
        """A simulated kill cannot close the coroutine of a job that has not begun."""
        attempts = self.history.attempts
        return life.worker.running <= sum(e.life is life and not e.has_returned for e in attempts)

    async def _pin(self, release: Release | None) -> None:
        asked_s, apps = self.history.now_s, self.client.apps
        self.tell(f"pins {release and release.number}")
        await (apps.pin(self.name, str(release.number)) if release else apps.unpin(self.name))
        self.pins.append(Pin(release, asked_s, self.history.now_s))

    # -- deploys --

    async def begin(self) -> None:
        await self._plan(first := self._add(self._first_release()))
        await self._start(first)

    async def deploy(self) -> None:
        """Deploys a new or an earlier release. Afterwards, all live workers have one release."""
        rng, old = self._rng, self.live[0].release
        earlier = [each for each in self.releases if each is not old]
        is_rollback = earlier and rng.random() < 0.25
        new = rng.choice(earlier) if is_rollback else self._add(self._changed(old))
        await self._pause()
        await rng.choice([self._roll, self._try_canary, self._replace])(old, new)

    async def _roll(self, old: Release, new: Release) -> None:
        await self._plan(new)
        await self._start(new)
        await self._pause()
        if self._rng.random() < 0.3:  # An old worker restarts.
            await self._end(self.live[0])
            await self._start(old)
            await self._pause()
        await self._keep_only(new)

    async def _try_canary(self, old: Release, new: Release) -> None:
        if is_pinned := self._rng.random() < 0.5:
            await self._pin(old)
        await self._plan(new)
        await self._start(new)
        await self._pause()
        if is_pinned and self._rng.random() < 0.4:
            await self._pin(new)
        await self._pause()
        if is_withdrawn := self._rng.random() < 0.6:
            await self._plan(old)
        await self._keep_only(old if is_withdrawn else new)
        if is_pinned:
            await self._pause()
            await self._pin(None)

    async def _replace(self, old: Release, new: Release) -> None:
        """Stops all workers first, so that work piles up."""
        if plans_first := self._rng.random() < 0.5:
            await self._plan(new)
        await self._end(*self.live)
        await asyncio.sleep(self._rng.uniform(0, 5))
        if not plans_first:
            await self._plan(new)
        await self._start(new)

    async def _keep_only(self, release: Release) -> None:
        await self._end(*(each for each in self.live if each.release is not release))

    # -- traffic --

    async def use(self) -> None:
        """Submits something, with the code of a live worker or of the last one."""
        history, rng = self.history, self.history.rng
        release = rng.choice(self.live or self.lives[-1:]).release
        task = release.tasks["mail"]
        token, kind = self.token("call", rng.getrandbits(32)), rng.random()
        if kind < 0.45:
            payload, delay = payload_for(task, token), rng.choice([0, 2, 6])
            options: dict[str, Any] = {"queue": task.queue, "tags": [self.label], "delay": delay}
            job = await self.client.submit(task.name, payload, **options)
            history.submitted[job.id] = release
            history.acknowledged_s[job.id] = history.now_s
        elif kind < 0.65:
            run = await self._flows[release.number].submit()
            history.submitted[run.id] = release
            history.acknowledged_s[run.id] = history.now_s
        else:
            name, sent_s = rng.choice(["deleted", "deleted", "banned"]), history.now_s
            await self.client.events.send(name, token)
            history.events.append(Event(self.tenant, name, token, sent_s, history.now_s))


async def change_leader(cluster: ObservedCluster, rng: Random) -> None:
    index = cluster.world.cluster.members.index(cluster.leader)
    cluster.world.tell("the leader changes")
    if rng.random() < 0.3:
        # The simulated log stalls if its leader dies during a commit without latency.
        cluster.world.cluster.ledger.record_fault()
        await asyncio.sleep(0.01)
        cluster.kill(index)
        await cluster.until(cluster.world.cluster.leader)
        cluster.restart(index)
    else:
        await cluster.move_leader((index + 1) % len(cluster.urls))


async def _refund() -> None:
    """An undo. Its jobs are found in the list of jobs."""


@dataclass
class History:
    cluster: ObservedCluster
    rng: Random
    teams: list[Team] = field(default_factory=list)
    attempts: list[Attempt] = field(default_factory=list)
    submitted: dict[str, Release] = field(default_factory=dict)  # by the id of a job or a run
    acknowledged_s: dict[str, float] = field(default_factory=dict)  # by the same ids
    events: list[Event] = field(default_factory=list)
    elections: list[tuple[float, float]] = field(default_factory=list)  # from and until
    seen_current: list[tuple[Team, float, int]] = field(default_factory=list)
    jobs: list[Any] = field(default_factory=list)  # as the API shows them at the end
    runs: list[Any] = field(default_factory=list)
    end_s: float = 0.0

    def __post_init__(self) -> None:
        self.tenants = self.rng.choice(TENANTS)
        self.has_equal_app_names = self.tenants[0] != self.tenants[1] and self.rng.random() < 0.7
        self.has_equal_names = self.rng.random() < 0.7
        self.shares_queues = self.rng.random() < 0.5
        self.start = self.cluster.world.now
        self._is_deploying = True

    @property
    def now_s(self) -> float:
        return (self.cluster.world.now - self.start).total_seconds()

    def look(self) -> None:
        """Checks the state machine's invariants, and records the current releases."""
        if (leader := self.cluster.world.cluster.leader()) is None:
            return
        check_invariants(state := leader.raft.state)
        for team in self.teams:
            row = state.tables.applications.find(".".join(filter(None, (team.tenant, team.name))))
            if version := row and state.tables.versions.find(row.current):
                self.seen_current.append((team, self.now_s, int(version.release)))

    async def play(self) -> None:
        key, keys = None, dict[str | None, str | None]()
        if any(self.tenants):
            key = (await self.cluster.app.client.access.init()).key
        async with Client(self.cluster.urls, key=key) as admin:
            for tenant in filter(None, dict.fromkeys(self.tenants)):
                keys[tenant] = (await admin.access.create(tenant, "admin", tenant=tenant)).key
            for label, tenant in zip(("shop", "bank"), self.tenants, strict=True):
                self.teams.append(Team(self, label, tenant, keys.get(tenant, key)))
            try:
                await self._play()
                await self._read_results(admin)
                for life in (life for team in self.teams for life in team.live):
                    life.worker.stop()  # An abort could leave a job's coroutine unawaited.
                    await life.worker.task
            finally:
                for team in self.teams:
                    for each in (team.client, *team.apps.values()):
                        await each.close()

    async def _play(self) -> None:
        await asyncio.gather(*(team.begin() for team in self.teams))
        async with asyncio.TaskGroup() as group:
            group.create_task(self._use())
            group.create_task(self._change_leaders())
            await asyncio.gather(*map(self._deploy, self.teams))
            self._is_deploying = False
        await asyncio.sleep(QUIET_S)
        self.look()
        self.end_s = self.now_s

    async def _deploy(self, team: Team) -> None:
        await asyncio.sleep(self.rng.uniform(1, 4))
        for _ in range(DEPLOYS):
            await team.deploy()

    async def _use(self) -> None:
        while self._is_deploying:
            await self.rng.choice(self.teams).use()
            await asyncio.sleep(self.rng.uniform(0, 1.2))

    async def _change_leaders(self) -> None:
        for _ in range(self.rng.randint(0, 2)):
            await asyncio.sleep(self.rng.uniform(1, 8))
            from_s = self.now_s
            await change_leader(self.cluster, self.rng)
            self.elections.append((from_s, self.now_s))

    async def _read_results(self, admin: Client) -> None:
        for team in self.teams:
            team.stranded = (await team.client.apps.get(team.name)).stranded
        jobs = await admin.jobs.list(limit=500)
        runs = await admin.workflows.list(limit=500)
        assert jobs.next_cursor is None and runs.next_cursor is None
        self.jobs = jobs.items
        self.runs = [await admin.workflows.get(each.id) for each in runs.items]
