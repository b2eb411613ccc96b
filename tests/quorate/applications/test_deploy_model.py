"""Judges random histories of deploys by a model of what named applications promise.

* The current version is the pinned one, or else the newest one with a live worker.
* Each due run and each event starts one job, under the definition of the current version.
* No application runs another's work.
* Work stops or fails only because of a release that cannot run it. The plan of that release has
  named the work, unless the work was submitted after the plan.

The model knows only what the teams did. Around a start, a stop or an election, it allows several
current versions. A failure prints the history, whose times are seconds on the clock.
"""

import asyncio
import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from datetime import datetime
from itertools import groupby, pairwise
from random import Random
from typing import Any

import pytest

from quorate import Scheduler
from quorate.deploys.plan import plan_deploy
from tests.nightly import first
from tests.quorate.application_site import Site, site
from tests.quorate.applications.deploy_histories import (
    ACCEPTS,
    FLOW,
    GATE,
    SETTINGS,
    WORKER_TTL_S,
    Attempt,
    History,
    Life,
    Release,
    ScheduleCode,
    Team,
)
from tests.quorate.observed_nodes import ObservedCluster, simulation

__all__ = ["site"]  # a fixture

TICK_S = 0.1
RETURN_S = (
    2.2  # A return to an earlier version takes a second, and the leader polls before and after.
)
DETECTION_S = WORKER_TTL_S + 1.0  # until a killed worker counts as gone
RECONNECT_S = 1.5  # after an election
RUN_S = 9.0  # the longest that an undisturbed run takes


class Model:
    """What must hold for one team."""

    def __init__(self, history: History, team: Team) -> None:
        self.history, self.team = history, team
        self._possible = [*self._possibly_current()]
        self.attempts = defaultdict[str, list[Attempt]](list)
        for attempt in history.attempts:
            self.attempts[attempt.job_id].append(attempt)
        self.jobs = {each.job_id: each for each in history.jobs if team.label in each.tags}
        self.runs = [each for each in history.runs if each.steps[0].job_id in self.jobs]
        self.single_jobs = [
            each for each in self.jobs.values() if not any("workflow:" in tag for tag in each.tags)
        ]
        # With one task name in one queue, either application may run a submitted job.
        is_shared = history.has_equal_names and history.shares_queues
        self.sharing = [
            each for each in history.teams
            if each is team or (is_shared and each.tenant == team.tenant)
        ]  # fmt: skip

    def seconds(self, time: datetime) -> float:
        return (time - self.history.start).total_seconds()

    # -- the current version -----------------------------------------------------------------------

    def _after(self, at_s: float, wait_s: float) -> float:
        """Returns when a wait of the leader is over. A new leader begins it again."""
        until_s = at_s + wait_s
        for from_s, elected_s in self.history.elections:
            if from_s <= until_s and at_s <= elected_s + RECONNECT_S:
                until_s = elected_s + RECONNECT_S + wait_s
        return until_s

    def gone_s(self, life: Life) -> float:
        return self._after(life.ended_s, DETECTION_S if life.was_killed else TICK_S)

    def _possibly_current(self) -> Iterator[set[int]]:
        """Yields the numbers of the releases that may be current, for each tick."""
        team, until_s = self.team, dict[int, float]()
        for tick in range(int(self.history.end_s / TICK_S) + 10):
            from_s, to_s = tick * TICK_S, (tick + 1) * TICK_S
            lives = [each for each in team.lives if each.starting_s <= to_s]
            maybe = {each.release.number for each in lives if from_s <= self.gone_s(each)}
            surely = [
                e.release.number for e in lives if e.started_s <= from_s < e.ending_s - TICK_S
            ]
            wanted = {each for each in maybe if each >= max(surely, default=0)}
            if not surely:  # A time without workers changes nothing.
                wanted |= {*until_s}
            pins = [None, *(each.release for each in team.pins if each.answered_s < from_s)][-1:]
            pins += [e.release for e in team.pins if e.asked_s <= to_s and from_s <= e.answered_s]
            wanted = {n for pin in pins for n in (wanted if pin is None else [pin.number])}
            until_s = {number: end_s for number, end_s in until_s.items() if end_s > from_s}
            until_s |= dict.fromkeys(wanted, self._after(to_s, RETURN_S))
            if len(wanted) == 1 and (None not in pins or max(until_s) in wanted):
                until_s = {number: until_s[number] for number in wanted}  # That takes no time.
            yield {*until_s}

    def current(self, from_s: float, to_s: float) -> list[Release]:
        """Returns the releases that may have been current at some time in this period."""
        ticks = self._possible[max(int(from_s / TICK_S) - 1, 0) : int(to_s / TICK_S) + 2]
        return [each for each in self.team.releases if any(each.number in t for t in ticks)]

    def check_current_version(self) -> None:
        for team, at_s, number in self.history.seen_current:
            if team is self.team:
                expected = [each.number for each in self.current(at_s, at_s)]
                assert number in expected, f"release {number} is current at {at_s}: {expected}"

    # -- attempts ----------------------------------------------------------------------------------

    def check_attempts(self) -> None:
        for job_id, job in self.jobs.items():
            attempts = self.attempts[job_id]
            allowed = self.sharing if job_id in self.history.submitted else [self.team]
            for each in attempts:
                assert each.team in allowed, f"{each.team.label} has run job {job_id}"
            for each in attempts[:-1]:
                was_handed_back = not each.has_returned and each.life.ending_s < math.inf
                assert each.life.was_killed or was_handed_back, f"job {job_id} has run twice"
            if job.status == "completed" and job.name != "refund":
                assert attempts and attempts[-1].has_returned, f"job {job_id} has not run"
            assert job.name != "refund", f"a deploy has undone a step, in job {job_id}"

    # -- schedules ---------------------------------------------------------------------------------

    def schedule_of(self, work: Any) -> str:
        return re.split("[.:]", work.schedule_id or "")[-1].removesuffix(self.team.suffix)

    def check_due_runs(self, name: str) -> None:
        runs = [each for each in (*self.single_jobs, *self.runs) if self.schedule_of(each) == name]
        times = sorted(self.seconds(each.nominal_at) for each in runs)
        assert len({*times}) == len(times), f"{name} has run twice for one time: {times}"
        for each in runs:
            releases = self.current(self.seconds(each.nominal_at), self.seconds(each.created_at))
            assert any(name in r.schedules for r in releases), f"{name} is not in the code: {each}"

        def period_at(tick: int) -> int | None:
            codes = [self.team.releases[n - 1].schedules.get(name) for n in self._possible[tick]]
            periods = {code and code.every_s for code in codes}
            return periods.pop() if len(periods) == 1 else None

        first_tick = int(self.team.lives[0].started_s / TICK_S) + 1
        for every_s, group in groupby(
            range(first_tick, int(self.history.end_s / TICK_S)), period_at
        ):
            ticks = [*group]
            from_s, to_s = ticks[0] * TICK_S, ticks[-1] * TICK_S
            inside = [from_s, *(each for each in times if from_s <= each <= to_s), to_s]
            for earlier, later in pairwise(inside) if every_s else ():
                assert every_s
                for count in range(1, math.ceil((later - earlier - 0.01) / every_s)):
                    due_s = earlier + count * every_s
                    is_skipped = self._may_skip(
                        name, runs, due_s - every_s * (earlier == from_s), due_s
                    )
                    assert is_skipped, f"{name} has missed its run at {due_s}: {times}"
            for earlier, later in pairwise(inside[1:-1]) if every_s else ():
                assert later - earlier > (every_s or 0) - 0.01, f"{name} runs too often: {times}"

    def _may_skip(self, name: str, runs: list[Any], from_s: float, to_s: float) -> bool:
        to_s = self._after(to_s, 0)
        codes = (each.schedules.get(name) for each in self.current(from_s, to_s))
        return any(code and code.overlap == "skip" for code in codes) and any(
            self.seconds(each.created_at) <= to_s and from_s <= self.ended_s(each) for each in runs
        )

    def _call(self, release: Release, name: str) -> tuple[str, str] | None:
        """Returns the task and the token of a schedule's job."""
        code = release.schedules.get(name)
        if code is None or code.role == FLOW:
            return None
        return release.tasks[code.role].name, self.team.token(name, code.revision)

    def check_scheduled_job(self, job: Any, name: str) -> None:
        for attempt in self.attempts[job.job_id]:
            calls = [self._call(each, name) for each in self.current(attempt.at_s, attempt.at_s)]
            if None in calls:  # A run that had started may finish after its schedule has gone.
                continue
            call = attempt.task, attempt.token
            assert call in calls, f"job {job.job_id} ran as {call}, and not as one of {calls}"
            assert call == self._call(attempt.life.release, name), f"job {job.job_id}: other code"
        self.check_outcome(job, job.job_id, lambda release: self._call(release, name) is None)

    # -- rules -------------------------------------------------------------------------------------

    def check_events(self) -> None:
        for event in self.history.events:
            jobs = [j for j in self.single_jobs if event.token in repr(j.payload).split("'")]
            releases = self.current(event.sent_s, event.answered_s)
            is_seen = event.tenant == self.team.tenant
            counts = {int(is_seen and each.rule_event == event.name) for each in releases}
            assert len(jobs) in counts, f"{event} has started {len(jobs)} jobs"

    # -- workflows ---------------------------------------------------------------------------------

    def check_run(self, run: Any) -> None:
        ids = [step.id for step in run.steps]
        for index, step in enumerate(run.steps):
            for attempt in self.attempts[step.job_id]:
                code, where = attempt.life.release.steps, f"step {step.id} of run {run.id}"
                assert attempt.token == self.team.token(step.id, code.get(step.id, -1)), where
                rest = [*code][max([*code].index(step.id) - 1, 0) :]
                assert rest == ids[max(index - 1, 0) :], f"{where} ran in another graph"
            if run.status == "completed" and step.id != GATE:
                assert self.attempts[step.job_id], f"run {run.id} has left out {step.id}"
        name, created_s = self.schedule_of(run), self.seconds(run.created_at)
        if name:
            origins = self.current(created_s, self.ended_s(run))
            for attempt in self.attempts[run.steps[0].job_id][:1]:
                graphs = [each.steps for each in self.current(created_s, attempt.at_s)]
                assert ids in [[*each] for each in graphs], f"run {run.id}: old graph"
        else:
            origins = [self.history.submitted[run.id]]
            for attempt in self.attempts[run.steps[0].job_id][:1]:  # It may have taken a new graph.
                origins.append(attempt.life.release)

        def cannot_run(release: Release) -> bool:
            is_gone = name and release.schedules.get(name, ScheduleCode("", 0)).role != FLOW
            code = release.steps, release.tasks["load"]
            return bool(is_gone) or any((e.steps, e.tasks["load"]) != code for e in origins)

        self.check_outcome(run, run.id, cannot_run)

    # -- plans -------------------------------------------------------------------------------------

    def ended_s(self, work: Any) -> float:
        return self.history.end_s if work.finished_at is None else self.seconds(work.finished_at)

    def check_job(self, job: Any) -> None:
        """Checks a job that was submitted, or that a rule has started."""
        origin = self.history.submitted.get(job.job_id)
        shape = origin and ACCEPTS[origin.tasks["mail"].signature][0]

        def cannot_run(release: Release) -> bool:
            task = release.task_named(job.name)
            if task is None or job.queue.rpartition(".")[2] not in release.queues:
                return True
            return shape is not None and shape not in ACCEPTS[task.signature]

        self.check_outcome(job, job.job_id, cannot_run, self.sharing if origin else None)

    def check_outcome(
        self,
        work: Any,
        work_id: str,
        cannot_run: Callable[[Release], bool],
        teams: list[Team] | None = None,
    ) -> None:
        """Requires that work has completed, or that a plan has accounted for it."""
        created_s, ended_s = self.seconds(work.created_at), self.ended_s(work)
        if work.status == "completed" or created_s > self.history.end_s - RUN_S:
            return
        # A plan cannot see a submission that the cluster has not acknowledged yet.
        submitted_s = self.history.acknowledged_s.get(work_id, created_s)
        for team in teams or [self.team]:
            suspects = [
                each.release for each in team.lives
                if each.starting_s <= ended_s <= self._after(self.gone_s(each), RETURN_S)
            ]  # fmt: skip
            if team is self.team:
                suspects += self.current(ended_s - 1, ended_s)
            for release in filter(cannot_run, suspects):
                plans = [p for p in team.plans if p.release is release and p.at_s <= ended_s]
                if any(work_id in plan.named or plan.at_s <= submitted_s for plan in plans[-1:]):
                    return
        raise AssertionError(f"no plan has named {work_id}, which is {work.status}")

    def check_stranded_work(self) -> None:
        """Requires that the cluster reports stranded work, and only to its application."""
        history, reported = self.history, self.team.stranded
        waiting = [each for each in history.jobs if each.status == "pending"]
        for job in waiting:
            if job.job_id in self.jobs and self.seconds(job.created_at) < history.end_s - RUN_S:
                teams = self.sharing if job.job_id in history.submitted else [self.team]
                texts = [text for team in teams for text in team.stranded]
                assert any(f" {job.name}:" in each for each in texts), f"{job.job_id} is stranded"
        # A lane that both have used is reported to both, if no worker at all serves it.
        if len(self.sharing) == 1 or any("differs" in each for each in reported):
            assert not reported or any(each.job_id in self.jobs for each in waiting), reported

    def check(self) -> None:
        self.check_stranded_work()
        self.check_current_version()
        self.check_attempts()
        self.check_events()
        for name in ("cleanup", "nightly"):
            self.check_due_runs(name)
        for job in self.single_jobs:
            if name := self.schedule_of(job):
                self.check_scheduled_job(job, name)
            else:
                self.check_job(job)
        for run in self.runs:
            self.check_run(run)


@pytest.mark.oracle
@pytest.mark.usefixtures("may_share_tasks")  # Both teams may be in one tenant.
@pytest.mark.parametrize("seed", first(6, range(1_000)))
@simulation(nodes=3, **SETTINGS)
async def test_a_history_of_deploys(cluster: ObservedCluster, seed: int) -> None:
    history = History(cluster, Random(seed))
    try:
        await history.play()
        models = [Model(history, team) for team in history.teams]
        assert sum(len(each.jobs) for each in models) == len(history.jobs), "a job has no owner"
        assert sum(len(each.runs) for each in models) == len(history.runs), "a run has no owner"
        assert {*history.submitted} <= {
            *(each.job_id for each in history.jobs), *(each.id for each in history.runs)
        }, "work is lost"  # fmt: skip
        for model in models:
            model.check()
    except BaseException:
        print(history.tenants, f"from {history.start}", *cluster.world.story, sep="\n")
        raise


# -- faults that the model has found ---------------------------------------------------------------


async def named_by_plan(site: Site, app: Scheduler) -> set[str]:
    return {each for work in (await plan_deploy(app, site.client)).affected for each in work.ids}


def scheduling(site: Site, kind: str | None) -> Scheduler:
    """Returns a release whose schedule starts a job or a workflow, or that has no schedule."""
    app = site.app()

    @app.task()
    async def load() -> None:
        await asyncio.sleep(3600)

    site.ran.append(flow := app.workflow("sales"))  # The application holds it only weakly.
    flow.add(load)
    if kind == "job":
        app.every("1h", id="nightly")(load)
    elif kind == "workflow":
        app.every("1h", id="nightly")(flow)
    return app


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize(
    ("old", "new"), [("job", "workflow"), ("workflow", "job"), ("job", None), ("workflow", None)]
)
async def test_a_plan_names_each_scheduled_run_that_the_deploy_cancels(
    site: Site, old: str, new: str | None, is_running: bool
) -> None:
    worker = await site.start(scheduling(site, old), grace=0)
    if not is_running:
        await site.stop(worker)
    run_id = str(await site.client.schedules.trigger("nightly"))
    await asyncio.sleep(1)
    app = scheduling(site, new)
    assert await named_by_plan(site, app) == {run_id}
    if is_running:
        await site.stop(worker)
    await site.start(app)
    await asyncio.sleep(1)
    runs = site.client.jobs if old == "job" else site.client.workflows
    assert (await runs.get(run_id)).status == "cancelled"


@pytest.mark.parametrize("new", ["job", None])
async def test_a_deploy_does_not_undo_a_scheduled_step_that_was_handed_back(
    site: Site, new: str | None
) -> None:
    def release(kind: str | None) -> Scheduler:
        app = site.app()

        @app.task()
        async def charge() -> None:
            await asyncio.sleep(5)

        flow = app.workflow("sales")
        flow.add(charge).undo_task = site.task(app, "refund", "refund")
        if kind is not None:
            app.every("1h", id="nightly")(flow if kind == "workflow" else charge)
        return app

    worker = await site.start(release("workflow"), grace=0)
    run_id = str(await site.client.schedules.trigger("nightly"))
    await asyncio.sleep(1)
    await site.stop(worker)
    app = release(new)
    named = await named_by_plan(site, app)
    await site.start(app)
    await asyncio.sleep(10)
    assert not site.ran and not named
    assert (await site.client.workflows.get(run_id)).status == "completed"


@pytest.mark.parametrize("queue", ["default", "bank"])
@pytest.mark.usefixtures("may_share_tasks")
async def test_a_deploy_leaves_the_runs_of_another_applications_workflow_of_the_same_name(
    site: Site, queue: str
) -> None:
    def release(name: str, payload: str, queue: str = "default") -> tuple[Scheduler, Any]:
        flow = (app := site.app(name)).workflow("sales")
        flow.add(site.task(app, "load", name, queue=queue), payload=payload)
        return app, flow

    (shop, _kept), (bank, flow) = release("shop", "a"), release("bank", "b", queue)
    await site.start(shop)
    await site.stop(await site.start(bank))
    run = await flow.submit()
    assert not await named_by_plan(site, shop)
    await asyncio.sleep(10)
    assert not (await site.client.apps.get("shop")).stranded
    await site.start(bank)
    assert (await run.wait(60)).status == "completed" and site.ran == [("bank", "b")]


@pytest.mark.parametrize("keeps_rule", [True, False])
@pytest.mark.usefixtures("may_share_tasks")
async def test_the_job_of_a_rule_stays_with_an_application_that_has_renamed_its_task(
    site: Site, keeps_rule: bool
) -> None:
    def release(name: str, task: str, has_rule: bool) -> Scheduler:
        async def forget(event: str, body: Any) -> None:
            site.ran.append(name)

        declared = (app := site.app(name)).task(task)(forget)
        if has_rule:
            app.on("deleted", id="forget")(declared)
        return app

    await site.stop(await site.start(release("shop", "forget", True)))
    await site.start(release("bank", "forget", False))
    await site.client.events.send("deleted")
    await asyncio.sleep(1)
    (job,) = (await site.client.jobs.list(status="pending")).items
    new = release("shop", "erase", keeps_rule)
    assert await named_by_plan(site, new) == {job.job_id}
    for number in "23":
        await site.start(new, release=number)
        await asyncio.sleep(2)
    assert not site.ran and not (await site.client.apps.get("bank")).stranded
    (text,) = (await site.client.apps.get("shop")).stranded
    assert "the code has no task forget" in text


@pytest.mark.parametrize("old_queue", ["default", "low"])
@pytest.mark.usefixtures("may_share_tasks")
async def test_a_plan_checks_the_arguments_in_every_queue_that_the_workers_serve(
    site: Site, old_queue: str
) -> None:
    await site.start(bank := site.ticking("bank", "bank"))
    await site.start(site.ticking("shop", queue=old_queue))
    job = await bank.tasks["cleanup"].submit("text", delay="1h")

    @(new := site.app()).task(queue="low")
    async def cleanup(value: int) -> None: ...

    assert job.id in await named_by_plan(site, new)
