"""Plays strict pipelines that change a workflow's steps, and move tasks between pools.

Runs start, fail and are retried during the rollouts, and the platform removes the old workers.

* After a green pipeline, all work that was unfinished at the promotion ends on the new workers,
  and the schedule goes on. The exception is a retried run that had already needed a release before
  the previous one, which the promotion lists without turning red.
* `problems` reports the later submissions and retries that cannot end.
* Every step gets the result that the graph of its own run has promised.

After each pipeline, the old releases get workers until all work has ended, as the manual advises.
"""

import asyncio
import dataclasses
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from quorate import NonRetryable, Scheduler, current
from quorate.deploys.deploying import deploy, with_strict_findings
from quorate.deploys.plan import plan_deploy
from quorate.errors import Conflict
from tests.quorate.applications.deploy_histories import change_leader
from tests.quorate.applications.rollout_code import Release, first_release
from tests.quorate.applications.rollout_histories import NAME, RETRIES, WHOLE, Rollout
from tests.quorate.observed_nodes import ObservedCluster

POOLS = ("web", "billing")
PIPELINES = 3
PERIOD_S = 6  # of the schedule
DELAY_S = 12  # of the jobs that are not due at once
ENDS_WITHIN_S = 60  # This includes the time until a killed worker is declared lost.
REPORTED_AFTER_S = 35
ADMISSIONS_MAX = 6


def changed_workflow(rng: Random, old: Release, name: str) -> Release:
    graph = dict(old.graph)
    homes = [*old.homes]
    for number in range(rng.randint(1, 2)):
        new = f"{name}_{number}"
        step = rng.choice([*graph])
        match rng.choice(["add", "add", "add", "insert", "rename", "remove", "move", "move"]):
            case "add":
                graph[new] = step
            case "insert":
                graph = {each: new if source == step else source for each, source in graph.items()}
                graph[new] = step
            case "rename" if graph[step]:
                graph = {each: new if source == step else source for each, source in graph.items()}
                graph[new] = graph.pop(step)
            case "remove" if graph[step]:
                before = graph.pop(step)
                graph = {e: before if source == step else source for e, source in graph.items()}
            case _:
                homes[rng.random() < 0.8] = rng.choice(POOLS)
    return dataclasses.replace(
        old,
        name=name,
        graph=_sources_first(graph),
        continues_runs=rng.random() < 0.6,
        homes=(homes[0], homes[1]),
    )


def _sources_first(graph: dict[str, str], source: str = "") -> tuple[tuple[str, str], ...]:
    steps = (each for each in graph if graph[each] == source)
    return tuple(pair for e in steps for pair in ((e, source), *_sources_first(graph, e)))


class WorkflowRollouts(Rollout):
    """`counts` says what the history has covered."""

    durations_s = (0, 0.3, 1, 3, 5)

    def __init__(self, cluster: ObservedCluster, seed: int) -> None:
        super().__init__(cluster, seed)
        self._pools = POOLS
        self._admitted: list[Release] = []
        self._awaited: set[str] = set()  # These must end, so nobody retries them meanwhile.
        self._inputs: dict[str, tuple[str, str]] = {}  # by job: its parameter, and who wrote it
        self.counts = Counter[str]()

    # -- code --------------------------------------------------------------------------------------

    def _app(self, release: Release, pool: str = WHOLE) -> Scheduler:
        if (release, pool) not in self._code:
            app = Scheduler(self._cluster.urls, name=NAME, key=self._key)
            self._stack.push_async_callback(app.close)
            flow_pool, reminder_pool = release.homes
            tasks = [*((f"keep_{each}", each) for each in POOLS), ("remind", reminder_pool)]
            for name, home in tasks:
                if pool in (WHOLE, home):
                    app.task(name, queue=home, max_retries=RETRIES)(self._plain_task(name))
            flow = None
            if pool in (WHOLE, flow_pool):
                flow = app.workflow("sales", continue_runs=release.continues_runs)
                for step, source in release.graph:
                    flow.task(queue=flow_pool, max_retries=RETRIES)(self._step(step, source))
                app.cron(f"*/{PERIOD_S} * * * * *", overlap="skip")(flow)
            self._code[release, pool] = app, flow
        return self._code[release, pool][0]

    def _plain_task(self, name: str) -> Callable[[], Awaitable[None]]:
        async def run() -> None:
            await self._record(name, {})

        return run

    def _step(self, step: str, source: str) -> Any:
        """A step returns the id of its job, so that its reader can say whose result it has got."""

        async def work(written_by: str) -> str:
            self._inputs[current().job_id] = source, written_by
            await self._record(step, {})
            if self._callers and self._traffic_rng.random() < 0.2:
                raise NonRetryable("an outage")
            return current().job_id

        parameter = source and f"{source}: str"
        code = f"async def {step}({parameter}) -> str: return await work({source or repr('')})"
        names: dict[str, Any] = {"__name__": __name__, "work": work}
        exec(compile(code, "shop.py", "exec", dont_inherit=True), names)
        return names[step]

    # -- callers -----------------------------------------------------------------------------------

    async def _use(self) -> None:
        rng = self._traffic_rng
        while self._callers:
            caller = rng.choice(self._callers)
            app = self._app(caller)
            async with self._deploying:
                match rng.choice(["run", "retry", "retry", "remind"]):
                    case "run":
                        flow = self._code[caller, WHOLE][1]
                        assert flow is not None
                        self._tell(f"{caller.name} submits run {(await flow.submit()).id}")
                    case "remind":
                        job = await app.tasks["remind"].submit(delay=rng.choice([None, DELAY_S]))
                        self._tell(f"{caller.name} submits job {job.id}")
                    case _:
                        await self._retry_a_run()
            await asyncio.sleep(rng.uniform(0.3, 2.5))

    async def _retry_a_run(self) -> None:
        failed = [each.id for each in await self._runs("failed") if each.id not in self._awaited]
        if failed and self._traffic_rng.random() < 0.6:
            run_id = self._traffic_rng.choice(failed)
            with suppress(Conflict):  # A run of the same time is still running.
                self._tell(
                    f"retry run {run_id}: {(await self.client.workflows.retry(run_id)).warnings}"
                )
                self.counts["retries"] += 1

    async def _runs(self, status: Any = None) -> list[Any]:
        return (await self.client.workflows.list(status=status, limit=500)).items

    async def _unfinished(self) -> set[str]:
        """Returns the ids of the unfinished runs, and of the jobs that belong to no run."""
        ids = {each.id for each in await self._runs("running")}
        for status in ("pending", "running", "pending"):
            jobs = await self.client.jobs.list(name="remind", status=status, limit=500)
            ids.update(each.job_id for each in jobs.items)
        return ids

    async def _still_unfinished(self, ids: set[str], seconds: float) -> set[str]:
        deadline_s = self.now_s + seconds
        while True:
            ids = ids & await self._unfinished()
            if not ids or self.now_s >= deadline_s:
                return ids
            await asyncio.sleep(2)

    # -- the pipeline ------------------------------------------------------------------------------

    async def _admit(self, release: Release) -> bool:
        """Returns whether the plan has passed without a flag."""
        self._tell(
            f"admit {release.name}: {release.graph} {release.continues_runs} {release.homes}"
        )
        app = self._app(release)
        admit = partial(deploy, app, self.client, release=release.name, canary=True)
        self._admitted.append(release)
        for _ in range(ADMISSIONS_MAX):
            try:
                await admit()
            except Conflict as error:
                self._tell(str(error))
                await asyncio.sleep(1)
            else:
                return True
        while True:
            plan = with_strict_findings(await plan_deploy(app, self.client, release=release.name))
            with suppress(Conflict):  # Further work has arrived since the plan.
                await admit(let_wait=True, accept=[each.id for each in plan.findings])
                return False

    async def _replace_workers(self, release: Release) -> None:
        for pool in self._rng.sample(POOLS, len(POOLS)):
            await self._pause()
            old = [each for each in self._live() if each.pool == pool]
            steps = [partial(self._start, release, pool), partial(self._end, old)]
            for step in self._rng.sample(steps, 2):
                await step()
        if self._rng.random() < 0.15:
            await change_leader(self._cluster, self._rng)

    async def _promote(self, release: Release) -> bool:
        """Returns whether `apps promote` would exit with 0."""
        async with self._deploying:
            promote = partial(self.client.apps.promote, NAME, release.name, timeout=20)
            try:
                done = await promote()
            except Conflict as refusal:
                if "--accept skipped:sales" not in str(refusal):
                    raise
                self._tell(str(refusal))
                self.counts["accepted skips"] += 1
                done = await promote(accept="skipped:sales")
            self._awaited = await self._unfinished()
        self._tell(f"promote {release.name}: {done.findings} {done.unfit}, with {self._awaited}")
        assert done.unfit is not None
        for finding in (each for each in done.unfit if each.id == "run:sales"):
            ids = finding.text.partition("(")[2].partition(")")[0].split(", ")
            for run_id in ids if finding.severity == "info" else ():
                assert not await self._fits(self._admitted[-2], run_id), finding
                self._awaited.discard(run_id)
                self.counts["unfit before"] += 1
        return not done.findings and not any(each.stops_deploy for each in done.unfit)

    async def _run_pipeline(self, old: Release, new: Release) -> None:
        self._callers = [old]
        traffic = asyncio.create_task(self._use())
        try:
            await asyncio.sleep(self._rng.uniform(0, 2 * PERIOD_S))
            is_admitted = await self._admit(new)
            self._callers = [old, new] if self._rng.random() < 0.3 else [old]
            await self._replace_workers(new)
            await self._pause()
            is_promoted = await self._promote(new)
            self._callers = [old, new]
            await asyncio.sleep(self._rng.uniform(0, 4))
        finally:
            self._callers = []
            await traffic
        outcome = "green" if is_promoted else "red promotion"
        self.counts[outcome if is_admitted else "admitted with flags"] += 1
        if is_promoted:  # The promotion alone must tell, whatever the admission has let pass.
            await self._check_that_work_ends(is_green=is_admitted)
        self._awaited = set()
        await self._check_problems(new)

    # -- checks ------------------------------------------------------------------------------------

    async def _check_that_work_ends(self, *, is_green: bool) -> None:
        self.counts["awaited after green"] += len(self._awaited) * is_green
        left = await self._still_unfinished(self._awaited, ENDS_WITHIN_S)
        assert not left, f"{left} did not end after a green promotion"
        before = {each.id for each in await self._runs()}
        deadline_s = self.now_s + ENDS_WITHIN_S
        while all(each.id in before for each in await self._runs("completed")):
            assert self.now_s < deadline_s, "the schedule has stopped"
            await asyncio.sleep(2)

    async def _check_problems(self, current_release: Release) -> None:
        left = await self._still_unfinished(await self._unfinished(), REPORTED_AFTER_S)
        deadline_s = self.now_s + ENDS_WITHIN_S
        while unreported := await self._unreported(left):
            assert self.now_s < deadline_s, f"{unreported} cannot end, and is no problem"
            left = await self._still_unfinished(left, 4)
        if not left:
            return
        self.counts["reported by problems"] += len(left)
        earlier = [each for each in self._admitted if each is not current_release]
        for release in earlier:
            await self._staff(release)
        left = await self._still_unfinished(left, ENDS_WITHIN_S)
        assert not left, f"{left} did not end on the workers of their own release"
        await self._end(self._live(*earlier), kill_chance=0)

    async def _unreported(self, ids: set[str]) -> set[str]:
        problems = str(await self.client.problems.list())
        waiting = (await self.client.jobs.list(status="pending", limit=500)).items
        reported = [each for each in waiting if each.name in problems]
        return {
            each
            for each in ids
            if not any(each == job.job_id or f"workflow:{each}" in job.tags for job in reported)
        }

    async def _fits(self, release: Release, run_id: str) -> bool:
        """Returns whether a run has the release's graph and queue."""
        run = await self.client.workflows.get(run_id)
        job = await self.client.jobs.get(run.steps[0].job_id or "")
        flow = self._code[release, WHOLE][1]
        assert flow is not None
        return (run.graph_version, job.queue) == (flow.version, release.homes[0])

    async def _check_inputs(self) -> None:
        flows = ((each, self._code[each, WHOLE][1]) for each in self._admitted)
        versions = {flow.version: dict(each.graph) for each, flow in flows if flow is not None}
        for listed in await self._runs("completed"):
            run = await self.client.workflows.get(listed.id)
            graph = versions[run.graph_version]
            jobs = {step.id: step.job_id for step in run.steps}
            assert jobs.keys() == graph.keys(), f"run {run.id} has mixed two graphs"
            for step, source in graph.items():
                got = self._inputs[jobs[step]]
                assert got == (source, jobs.get(source, "")), f"step {step} of {run.id} got {got}"
            ran_on = {e.life.release for e in self.attempts if e.job_id in jobs.values()}
            self.counts["continued"] += any(dict(each.graph) != graph for each in ran_on)
            self.counts["runs"] += 1

    # -- the history -------------------------------------------------------------------------------

    async def play(self) -> None:
        async with self._stack:
            await self._connect()
            release = first_release(self._rng)
            await self._admit(release)
            await self._staff(release)
            await self._promote(release)
            self._awaited = set()
            for number in range(2, PIPELINES + 2):
                old, release = release, changed_workflow(self._rng, release, f"v{number}")
                await self._run_pipeline(old, release)
            await self._check_inputs()
            await self._end(self._live(), kill_chance=0)
