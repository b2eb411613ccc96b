"""Plays a random history of an application that uses `apps deploy`, on a simulated cluster.

1. Releases are deployed, tried and rolled back, while old and new callers submit work. Workers
   restart and crash, stray workers come and go, and the leader changes.
   Jobs come from the SDK, from HTTP callers, and from a workflow's earlier step.
2. All other releases are retired, and drain under the traffic of the current release's callers.
3. The callers ask why their unfinished work waits.
4. Every release gets workers again, so that all work can end.

The history records what the operator did, what the callers passed and were told, and what the
tasks received. It reads no state of a node. `test_rollout_model` judges it.
"""

import asyncio
import math
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from random import Random
from typing import Any, NamedTuple

from msgspec import UNSET

from quorate import Client, Scheduler, current
from quorate.application.manifest import manifest_of
from quorate.application.workflow_functions import Flow
from quorate.deploys.plan import plan_deploy
from quorate.errors import Conflict
from quorate.testing.simulation.process_task_tracking import PROCESS
from quorate.wire.applications import DeployRequest
from tests.quorate.applications.deploy_histories import change_leader
from tests.quorate.applications.rollout_code import (
    EVENTS,
    POOLS,
    Arguments,
    Release,
    changed_release,
    first_release,
    plain,
)
from tests.quorate.observed_nodes import START, ObservedCluster, ObservedWorker

NAME = "shop"
WHOLE = "whole"  # the pool whose code declares everything
DEPLOYS = 3
DELAY_S = 5  # of the jobs that are not due at once
SETTLE_S = 20  # Work that can end does so within this time.
CALLERS_S = 60  # A release stays needed for this long after its last job.
DISTURBANCES = ("restart", "crash loop", "stray", "election")
RETRIES = 20  # so that crashes fail no job


@dataclass(eq=False)
class Life:
    """A worker, which is surely registered from `started_s` until `ending_s`."""

    release: Release
    pool: str
    worker: ObservedWorker
    started_s: float = math.inf
    ending_s: float = math.inf
    was_killed: bool = False


@dataclass
class Attempt:
    life: Life
    job_id: str
    role: str
    received: Arguments
    at_s: float
    due_s: float | None
    has_returned: bool = False


class Outcome(NamedTuple):
    """What a caller is told about a job or a run."""

    status: str
    ended_s: float
    job_ids: list[str]
    why: str


@dataclass
class Call:
    """A job, or with the role `fetch` a run. `asked` is from phase 3, and `final` from the end."""

    id: str
    role: str
    caller: Release
    passed: Arguments
    at_s: float
    is_http: bool = False
    asked: Outcome = field(init=False)
    final: Outcome = field(init=False)


class Event(NamedTuple):
    name: str
    sent_s: float
    answered_s: float


class Decision(NamedTuple):
    """What holds after a command of the operator, which takes effect between the two times."""

    asked_s: float
    answered_s: float
    current: Release
    admitted: tuple[Release, ...]
    retired: frozenset[Release]
    accepted: list[str]


class Rollout:
    client: Client
    durations_s: tuple[float, ...] = (0, 0, 0.3, 1)  # of the tasks

    def __init__(self, cluster: ObservedCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng, self._traffic_rng = Random(seed), Random(f"traffic {seed}")
        self._pools = self._rng.choice([(WHOLE,), (WHOLE,), ("web", "billing")])
        self._key: str | None = None
        self._stack = AsyncExitStack()
        self._deploying = asyncio.Lock()
        self._flows: dict[Scheduler, Flow] = {}
        self._made: dict[str, tuple[Release, Arguments]] = {}  # by the job that has returned it
        self._later: list[Call] = []
        self._code: dict[tuple[Release, str], tuple[Scheduler, Flow | None]] = {}
        self._callers: list[Release] = []
        self.lives: list[Life] = []
        self.attempts: list[Attempt] = []
        self.calls: list[Call] = []
        self.events: list[Event] = []
        self.decisions: list[Decision] = []
        self.drained_s: dict[Release, float] = {}  # when `apps show` let a release's workers stop
        self.stranded: list[str] = []
        self.asked_s = math.inf

    @property
    def now_s(self) -> float:
        return self._seconds(self._cluster.world.now)

    def _seconds(self, time: Any) -> float:
        return math.inf if time is None else (time - START).total_seconds()

    def _tell(self, text: str) -> None:
        self._cluster.world.tell(text)

    # -- code --------------------------------------------------------------------------------------

    def _app(self, release: Release, pool: str = WHOLE) -> Scheduler:
        if (release, pool) not in self._code:
            app = Scheduler(self._cluster.urls, name=NAME, key=self._key)
            self._stack.push_async_callback(app.close)
            for role, code in release.tasks.items():
                if pool in (WHOLE, POOLS[role]):
                    function = release.function(role, partial(self._record, role))
                    app.task(code.name, queue=code.queue, max_retries=RETRIES)(function)
            if pool != "web":
                self._declare_triggers(app, release)
            flow = None if pool == "billing" else self._declare_flow(app, release)
            self._code[release, pool] = app, flow
            if pool != "billing":
                self._declare_packing(app, release)
        return self._code[release, pool][0]

    def _declare_triggers(self, app: Scheduler, release: Release) -> None:
        @app.task(max_retries=RETRIES)
        async def sweep(schedule: str, revision: str) -> None:
            await self._record(schedule, {"revision": revision})

        @app.task(max_retries=RETRIES)
        async def forget(event: str, body: int) -> None:
            await self._record("forget", {"event": event, "body": body})

        for name, period_s in release.schedules.items():
            payload = {"schedule": name, "revision": release.revision}
            timing = f"*/{period_s} * * * * *"
            app.cron(timing, id=name, payload=payload, overlap="allow_all")(sweep)
        if release.event:
            app.on(release.event, id="forget")(forget)

    def _declare_flow(self, app: Scheduler, release: Release) -> Flow:
        @app.task(max_retries=RETRIES)
        async def load(step: str) -> None:
            await self._record(step, {})

        flow = app.workflow("sales")
        last = flow.add(app.tasks[release.tasks["fetch"].name], "fetch")
        for step in release.steps:
            last = flow.add(load, step, after=last, payload=step)
        return flow

    def _declare_packing(self, app: Scheduler, release: Release) -> None:
        """The release that runs the first step is the caller of the second."""

        async def pack() -> Any:
            box = release.value(self._traffic_rng, "Box")
            self._made[current().job_id] = release, plain({"box": box})
            return box

        pack.__annotations__["return"] = release.model
        flow = self._flows[app] = app.workflow("packing")
        packed = flow.add(app.task(max_retries=RETRIES)(pack), "pack")
        flow.add(app.tasks["store"], "store", after=packed)

    async def _record(self, role: str, received: Arguments) -> None:
        context = current()
        life = next(each for each in self.lives if each.worker.process is PROCESS.get())
        due_s = self._seconds(context.nominal_at) if "revision" in received else None
        attempt = Attempt(life, context.job_id, role, plain(received), self.now_s, due_s)
        self.attempts.append(attempt)
        self._tell(f"{life.release.name} runs job {context.job_id}: {role} {attempt.received}")
        await asyncio.sleep(self._traffic_rng.choice(self.durations_s))
        attempt.has_returned = True

    # -- workers -----------------------------------------------------------------------------------

    def _live(self, *releases: Release) -> list[Life]:
        live = (each for each in self.lives if each.ending_s == math.inf)
        return [each for each in live if each.release in releases or not releases]

    async def _start(self, release: Release, pool: str) -> Life:
        self._cluster.app = self._app(release, pool)
        grace, slots = self._rng.choice([0, 2]), self._rng.choice([2, 10])
        worker = self._cluster.spawn_worker(release=release.name or None, grace=grace, slots=slots)
        self.lives.append(life := Life(release, pool, worker))
        self._tell(f"start {worker.process.name}: release {release.name!r}, pool {pool}")
        await self._cluster.until(lambda: worker.registered.is_set() or worker.task.done())
        assert not worker.task.done(), worker.task.result()
        life.started_s = self.now_s
        return life

    async def _staff(self, release: Release) -> None:
        for pool in self._rng.sample(self._pools, len(self._pools)):
            if all(each.pool != pool for each in self._live(release)):
                await self._start(release, pool)

    async def _end(self, lives: Iterable[Life], kill_chance: float = 0.25) -> None:
        for life in lives:
            await self._cluster.until(partial(self._has_begun_its_jobs, life))
            life.ending_s, life.was_killed = self.now_s, self._rng.random() < kill_chance
            self._tell(f"{'kill' if life.was_killed else 'stop'} {life.worker.process.name}")
            if life.was_killed:
                self._cluster.kill_worker(life.worker)
            else:
                life.worker.stop()
                await life.worker.task

    def _has_begun_its_jobs(self, life: Life) -> bool:
        """A simulated kill cannot close the coroutine of a job that has not begun."""
        begun = sum(each.life is life and not each.has_returned for each in self.attempts)
        return life.worker.running <= begun

    async def _pause(self) -> None:
        await asyncio.sleep(self._rng.choice([0, 0.1, 0.7, 2]))

    async def _disturb(self, kinds: Sequence[str] = DISTURBANCES) -> None:
        rng, last = self._rng, self.decisions[-1]
        match rng.choice(kinds):
            case "restart" if self._live():
                await self._end([life := rng.choice(self._live())])
                await asyncio.sleep(rng.uniform(0, 4))
                await self._start(life.release, life.pool)
            case "crash loop":
                await self._end(self._live(last.current))
                for _ in range(3):
                    life = await self._start(last.current, rng.choice(self._pools))
                    await asyncio.sleep(rng.uniform(0.1, 1.5))
                    await self._end([life], kill_chance=1)
            case "stray":
                stray = changed_release(rng, last.current, rng.choice(["", "laptop"]))
                await self._start(stray, rng.choice([WHOLE, "web"]))
            case _:
                await change_leader(self._cluster, rng)

    # -- the operator ------------------------------------------------------------------------------

    async def _deploy(self, release: Release, *, is_canary: bool = False) -> None:
        """Most deploys accept nothing, as if their plan had run before the work was submitted."""
        app, accepted = self._app(release), list[str]()
        if not is_canary and self._rng.random() < 0.2:
            plan = await plan_deploy(app, self.client, release=release.name)
            accepted = [each.id for each in plan.findings]
        self._tell(f"deploy {'the canary ' * is_canary}{release}, accepting {accepted}")
        request = DeployRequest(manifest_of(app, release.name), [], is_canary, accepted)
        async with self._deploying:
            asked_s = self.now_s
            await self.client.apps._deploy(NAME, request)
        last = (self.decisions or [Decision(0, 0, release, (), frozenset(), [])])[-1]
        admitted = tuple(dict.fromkeys([*last.admitted, release]))
        last = last._replace(asked_s=asked_s, answered_s=self.now_s, admitted=admitted)
        if not is_canary:
            later = admitted[admitted.index(release) + 1 :]
            retired = last.retired.union(later) - {release}
            last = last._replace(current=release, retired=retired, accepted=accepted)
        self.decisions.append(last)

    async def _retire(self, release: Release) -> None:
        self._tell(f"retire {release.name}")
        asked_s, last = self.now_s, self.decisions[-1]
        try:
            await self.client.apps.retire(NAME, release.name)
        except Conflict:  # The release has the last workers of a task.
            await self._staff(last.current)
            await asyncio.sleep(2)
            await self.client.apps.retire(NAME, release.name)
        last = last._replace(asked_s=asked_s, answered_s=self.now_s)
        self.decisions.append(last._replace(retired=last.retired | {release}))

    async def _roll_out(self) -> None:
        """Deploys a new or an earlier release. Its callers and workers come in any order."""
        rng, last = self._rng, self.decisions[-1]
        old, others = last.current, [each for each in last.admitted if each is not last.current]
        is_known = bool(others) and rng.random() < 0.3
        is_canary = not is_known and rng.random() < 0.25
        name = f"v{len(last.admitted) + 1}"
        new = rng.choice(others) if is_known else changed_release(rng, old, name)

        async def add_callers() -> None:
            self._callers = [*self._callers[-2:], new]

        deploy = partial(self._deploy, new, is_canary=is_canary)
        steps = [deploy, partial(self._staff, new), add_callers, self._disturb]
        for step in rng.sample(steps, len(steps)):
            await step()
            await self._pause()
        if is_canary and rng.random() < 0.5:
            await self._retire(old := new)
        elif is_canary:
            await self._deploy(new)
        elif rng.random() < 0.5:
            await self._retire(old)
        if rng.random() < 0.6:
            await self._end(self._live(old))

    async def _drain(self) -> None:
        last = self.decisions[-1]
        self._callers = [last.current]
        await self._staff(last.current)
        others = {each.name: each for each in last.admitted if each is not last.current}
        for release in others.values():
            await self._retire(release)
        staffed = {name for name, release in others.items() if self._live(release)}
        for name in sorted(staffed):
            await self._staff(others[name])
        for _ in range((SETTLE_S + CALLERS_S) // 2):
            await asyncio.sleep(2)
            for view in (await self.client.apps.get(NAME)).releases:
                self._tell(f"apps show: {view}")
                if view.can_stop and view.name in others:
                    self.drained_s.setdefault(others[view.name], self.now_s)
            if staffed <= {each.name for each in self.drained_s}:
                break
        await asyncio.sleep(2)

    # -- callers -----------------------------------------------------------------------------------

    async def _use(self) -> None:
        rng = self._traffic_rng
        while self._callers:
            role = rng.choice(["ship", "ship", "bill", "bill", "fetch", "event", "http", "store"])
            if role == "event":
                name, sent_s = rng.choice([EVENTS[0], *EVENTS]), self.now_s
                await self.client.events.send(name, len(self.events))
                self.events.append(Event(name, sent_s, self.now_s))
            elif role == "http":
                await self._call_over_http(rng.choice(["ship", "bill"]))
            else:
                await self._call(rng.choice(self._callers), role)
            await asyncio.sleep(rng.uniform(0, 1))

    async def _call(self, caller: Release, role: str) -> Call:
        rng, code, at_s = self._traffic_rng, caller.tasks[role], self.now_s
        if role == "store":
            run = await self._flows[self._app(caller)].submit()
            self._later.append(Call(run.id, role, caller, {}, at_s))
            return self._later[-1]
        task = self._app(caller).tasks[code.name]
        if role == "fetch":
            first, flow = code.parameters[0], self._code[caller, WHOLE][1]
            assert flow is not None
            passed = {first.name: caller.value(rng, first.kind)}
            work: Any = await flow.submit(passed[first.name])
        else:
            passed = caller.arguments(rng, code.parameters)
            names = (each.name for each in code.parameters[: rng.randint(0, 3)])
            keywords = {**passed}
            positional = [keywords.pop(name) for name in takewhile(passed.__contains__, names)]
            work = await task.submit(*positional, **keywords, delay=rng.choice([None, 1, DELAY_S]))
        self.calls.append(Call(work.id, role, caller, plain(passed), at_s))
        self._tell(f"{caller.name} submits job {work.id}: {role} {plain(passed)}")
        return self.calls[-1]

    async def _call_over_http(self, role: str) -> None:
        """A caller without the SDK writes its payload for the current release."""
        async with self._deploying:
            caller, at_s = self.decisions[-1].current, self.now_s
            code = caller.tasks[role]
            passed = plain(caller.arguments(self._traffic_rng, code.parameters))
            payload = passed if len(code.parameters) > 1 else next(iter(passed.values()), UNSET)
            delay = self._traffic_rng.choice([None, 1, DELAY_S])
            job = await self.client.submit(code.name, payload, queue=code.queue, delay=delay)
        self.calls.append(Call(job.id, role, caller, passed, at_s, is_http=True))
        self._tell(f"an HTTP caller of {caller.name} submits job {job.id}: {role} {payload}")

    async def _add_later_steps(self) -> None:
        for call in self._later:
            first, second = (await self.client.workflows.get(call.id)).steps
            assert first.job_id and second.job_id, f"run {call.id} has not begun"
            caller, passed = self._made[first.job_id]
            self.calls.append(Call(second.job_id, call.role, caller, passed, call.at_s))

    async def _outcomes(self) -> dict[str, Outcome]:
        found = dict[str, Outcome]()
        jobs = {each.job_id: each for each in (await self.client.jobs.list(limit=500)).items}
        for call in self.calls:
            view: Any = jobs.get(call.id)
            job_ids = [call.id]
            if call.role == "fetch":
                view = await self.client.workflows.get(call.id)
                job_ids = [step.job_id for step in view.steps if step.job_id]
            assert view is not None, f"job {call.id} is lost"
            why = ""
            if view.status != "completed":
                why = (await self.client.jobs.why(job_ids[-1])).explanation
            found[call.id] = Outcome(view.status, self._seconds(view.finished_at), job_ids, why)
        return found

    async def _settle(self) -> None:
        """Waits until no job is left, or for SETTLE_S."""
        for _ in range(SETTLE_S // 2):
            await asyncio.sleep(2)
            if not (await self.client.apps.get(NAME)).unfinished_jobs:
                return

    # -- the history -------------------------------------------------------------------------------

    async def play(self) -> None:
        async with self._stack:
            await self._connect()
            await self._begin(first := first_release(self._rng))
            self._callers = [first]
            traffic = asyncio.create_task(self._use())
            try:
                for _ in range(DEPLOYS):
                    await self._roll_out()
                await self._drain()
            finally:
                self._callers = []
                await traffic
            await self._finish()

    async def _begin(self, first: Release) -> None:
        await self._deploy(first)
        await self._staff(first)

    async def _connect(self) -> None:
        urls = self._cluster.urls
        if self._rng.random() < 0.3:
            key = (await self._cluster.app.client.access.init()).key
            async with Client(urls, key=key) as admin:
                self._key = (await admin.access.create("red", "admin", tenant="red")).key
        self.client = await self._stack.enter_async_context(Client(urls, key=self._key))

    async def _finish(self) -> None:
        await self._settle()
        await self._add_later_steps()
        self.asked_s, asked = self.now_s, await self._outcomes()
        self.stranded = (await self.client.apps.get(NAME)).stranded
        final = asked
        if any(each.status != "completed" for each in asked.values()):
            for release in self.decisions[-1].admitted:
                await self._staff(release)
            await self._settle()
            final = await self._outcomes()
        for call in self.calls:
            call.asked, call.final = asked[call.id], final[call.id]
        await self._end(self._live(), kill_chance=0)
