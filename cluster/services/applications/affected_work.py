"""Finds the stored work that a new version does not fit, and says whether that harm is new.

Harm counts as new unless there is evidence that no running release can run the work. The running
releases are the current one, canaries with a live worker, and a release whose workers have replaced
the current ones. An earlier release that only drains does not count. For a canary without a worker,
the plan protects the stored work, but does not check the callers.

It is evidence if the current release also lacks the task or queue, cannot continue the run, or has
refused the arguments or stopped the replay, or if the job requires another release.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import UNSET

from cluster.actors.applications.before_contracts import implied_contract
from cluster.actors.applications.call_comparison import are_comparable, reads_bytes_as_text
from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.fit_verdicts import Answer, Judge, Tasks, Verdict
from cluster.actors.applications.footprint import ANY_QUEUE, Footprint
from cluster.actors.applications.live_versions import has_workers
from cluster.actors.applications.outdated_graphs import has_graph, origins_of
from cluster.actors.applications.recent_calls import Call, call_of
from cluster.actors.applications.stored_work import (
    Kind,
    Lane,
    Work,
    jobs_by_lane,
    stored_work,
)
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.applications.standing import is_deployed
from cluster.machine.reducers.hooks.views import event_rule_table, hooks
from cluster.machine.reducers.schedules.following_runs import (
    has_no_results,
    has_progress,
    is_unstarted,
    may_take_graph,
    would_be_undone,
)
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.applications.standing import current_versions
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.hooks.rows import Hook, Rule
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.rows import Workflow
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.applications.future_calls import (
    FutureCall,
    FutureCalls,
    callback_call,
    step_call,
)
from cluster.services.applications.unstarted_runs import Graphs
from cluster.services.hooks.triggered_jobs import decrypted, shown_job
from cluster.services.manifests.stored_manifests import readable_manifest
from quorate.wire import applications as wire
from quorate.wire.applications import AffectedWorkView
from quorate.wire.contracts import Contract
from quorate.wire.schedules import ScheduleRequest

IDS_MAX = 10_000  # of the jobs with follow-ups, for each problem

Found = dict[tuple[str, str, str], list[str]]  # ids by kind, name and problem


class Survey:
    """Looks at the application's stored work, with the rules that would apply after the deploy."""

    def __init__(
        self,
        node: NodeParts,
        row: Application,
        version: Version,
        *,
        tasks: Tasks,
        schedules: Mapping[str, ScheduleRequest],
        calls: FutureCalls,
        callers: Sequence[Version],
        also_running: Sequence[Version],
    ) -> None:
        self._node = node
        self._state = node.raft.state
        self._row = row
        self._version = version
        self._tasks = tasks
        current = map(self._state.tables.versions.find, current_versions(self._state, row.name))
        self._running = [[*filter(None, current)], *([each] for each in also_running)]
        # A canary that has never had a worker has had no chance to refuse a job.
        last_worker_id = self._state.tables[WorkerVersions].last_worker_id
        started = ([each] for each in also_running if last_worker_id(each.name))
        self._able_to_refuse = [self._running[0], *started]
        self._fit = CodeFit(lambda: self._state, node.data_keys, as_current=True)
        footprint = Footprint(self._state, row.name, version.outline)
        # The new version may have the current one's name and other queues, so it has its own judge.
        self._after = Judge(self._state, self._fit, footprint, self._tasks_of, callers)
        self._before = Judge(self._state, self._fit, footprint, self._after.tasks_of, callers)
        stored_as = {each.name: each.stored_as for each in row.owned if each.kind == "schedule"}
        # The schedules whose runs follow, with their tasks. A job cannot follow as a workflow, nor
        # the reverse.
        self._kept_schedules = {
            stored: request.name
            for name, request in schedules.items()
            if (stored := stored_as.get(name) or with_tenant(name))
            if (request.name is UNSET) == bool(self._state.tables.schedule_workflows.find(stored))
        }
        self._calls = calls
        self._moving_runs: set[int] = set()
        self._open_runs: dict[int, bool] = {}  # whether each run without a finding is our own
        self._new_harm: Found = {}
        self._old_harm: Found = {}
        self._lanes: dict[Lane, wire.PlannedLaneView] = {}
        self.refused: list[str] = []
        self.following: list[str] = []
        self.moving: list[str] = []

    @property
    def affected(self) -> list[AffectedWorkView]:
        return [AffectedWorkView(*key, ids) for key, ids in self._new_harm.items()]

    @property
    def already_unfit(self) -> list[AffectedWorkView]:
        return [AffectedWorkView(*key, ids) for key, ids in self._old_harm.items()]

    @property
    def lanes(self) -> list[wire.PlannedLaneView]:
        return [self._lanes[lane] for lane in sorted(self._lanes)]

    def _tasks_of(self, version: Version) -> Tasks:
        if version is self._version:
            return self._tasks
        return readable_manifest(self._node, version).tasks

    async def find_moving_runs(self, graphs: Graphs) -> None:
        """Finds the submitted runs that will take the new graph, because no worker can start them
        before the deploy."""
        state = self._state
        name = self._row.name
        version = self._version
        if has_workers(state, name):
            return
        if state.tables.versions.find(version.name) and not is_deployed(state, name):
            return  # An automatic rollback moves no run.
        slicer = TimeSlicer(self._node.clock)
        declared = version.outline.graphs
        for work in stored_work(state, self._node.ready, Kind.RUN, workflows=declared):
            await slicer.step()
            if work is None or work.run is None:
                continue
            flow = work.run
            is_own = self._fit.owners_of(flow) == [name]
            if not is_own or not may_take_graph(state, flow) or has_graph(self._fit, version, flow):
                continue
            if await graphs.moved(flow, origins_of(state, self._fit, flow, name), version):
                self._moving_runs.add(flow.id)

    def run(self) -> Yielding[None]:
        for work in stored_work(self._state, self._node.ready, matters=lambda wants: False):
            if work is not None:
                yield from self._look_at(work)
            yield
        yield from self._schedules()
        yield from self._rules()
        yield from self._bound_jobs()

    def _look_at(self, work: Work) -> Yielding[None]:
        if work.kind is Kind.JOBS:
            self._check_lane(work)
        elif work.job is not None:
            if self._is_refused_now(work) and self._is_served(work.call.lane[0]):
                self.refused.append(str(work.job.id))
        elif work.run is None:
            yield from self._check_follow_up(work)
        elif work.kind is Kind.RUN:
            self._check_run(work, work.run)
        elif work.run.id in self._open_runs:
            self._check_step(work, work.run)

    # -- verdicts ----------------------------------------------------------------------------------

    def _problem(self, work: Work) -> str:
        if work.kind is not Kind.RUN and not PRINCIPAL.get().sees(work.call.lane[0]):
            return ""
        return self._after.verdict([self._version], work).problem

    def _verdicts_now(self, work: Work) -> list[Verdict]:
        return [self._before.verdict(release, work) for release in self._running]

    def _is_unfit_now(self, work: Work) -> bool:
        return all(each.problem for each in self._verdicts_now(work))

    def _is_refused_now(self, work: Work) -> bool:
        verdicts = [self._before.verdict(release, work) for release in self._able_to_refuse]
        was_tried = any(each.answer in (Answer.REFUSED, Answer.STOPPED) for each in verdicts)
        return was_tried and all(each.is_unfit for each in verdicts)

    def _has_new_doubt(self, work: Work) -> bool:
        """Returns whether arguments that the plan cannot read may fit only a running release."""
        task = work.call.lane[1]
        names = self._after.verdict([self._version], work).writers
        able = [each for each in self._verdicts_now(work) if each.answer is not Answer.NO_CODE]
        if able:
            names -= names.intersection(*(each.writers for each in able))
        writers = filter(None, map(self._state.tables.versions.find, names))
        declared = filter(None, (self._after.tasks_of(each).get(task) for each in writers))
        return any(are_comparable(self._tasks[task], each) for each in declared)

    def _check(self, work: Work, about: AffectedWorkView, call: FutureCall | None = None) -> bool:
        """Notes why the work would suffer, after `about.problem`. Returns whether that is new."""
        queue, task = work.call.lane
        problem = self._problem(work)
        if call is not None and task in self._calls.changed and self._is_served(queue):
            is_decoded = self._calls.hand_over(call, about)
            if not is_decoded and self._has_new_doubt(work):
                problem = f"its arguments may be incompatible with the new parameters of {task}"
        if not problem:
            return False
        is_new = not self._is_unfit_now(work)
        found = self._new_harm if is_new else self._old_harm
        found.setdefault((about.kind, about.name, about.problem + problem), []).extend(about.ids)
        return is_new

    def _check_calls(self, about: AffectedWorkView, calls: Iterable[FutureCall]) -> None:
        for call in calls:
            if self._check(Work(Kind.NEW_JOB, call_of(call.spec)), about, call):
                return

    # -- jobs and runs -----------------------------------------------------------------------------

    def _check_lane(self, work: Work) -> None:
        """The SDK lists the jobs of these lanes, and decodes their payloads."""
        lane = work.call.lane
        queue, task = lane
        problem = self._problem(work)
        if not problem and not (task in self._tasks and self._is_served(queue)):
            return
        contract = self._calls.current_contract(task)
        if not contract:
            contract = implied_contract(self._state, self._version, lane)
        had_doubt = lane in self._lanes and self._lanes[lane].may_not_fit
        self._lanes[lane] = wire.PlannedLaneView(
            queue=without_tenant(queue),
            task=task,
            problem=problem or None,
            may_not_fit=had_doubt or self._has_new_doubt(work),
            contract=contract,
            is_unchanged=self._calls.is_unchanged(task),
            is_unfit_now=self._is_unfit_now(work),
            misread_digests=self._misread_digests(task),
        )

    def _misread_digests(self, task: str) -> list[str]:
        """A job records only the digest of its types, so the stored versions supply them."""
        if task not in self._tasks or self._calls.is_unchanged(task):
            return []
        versions = self._state.tables.versions.of(self._row.name)
        declared = filter(None, (self._after.tasks_of(each).get(task) for each in versions))
        by_digest = {Contract.parse(each.contract).digest: each for each in declared}
        new = self._tasks[task]
        return [key for key, old in by_digest.items() if key and reads_bytes_as_text(new, old)]

    def _is_served(self, queue: str) -> bool:
        """A worker takes every submitted job of its tasks in its queues, even one that is meant for
        another application."""
        queues = {*self._version.outline.queues, *self._version.served}
        return PRINCIPAL.get().sees(queue) and (queue in queues or ANY_QUEUE in queues)

    def _check_run(self, work: Work, flow: Workflow) -> None:
        if not PRINCIPAL.get().sees(flow.plans[0].spec.queue):
            return
        state = self._state
        version = self._version
        owners = self._fit.owners_of(flow)
        is_kept = flow.schedule_id in self._kept_schedules
        # Without a worker, the run cannot start before the deploy, and then follows its schedule.
        is_waiting = self._row.name in owners and not has_workers(state, self._row.name)
        if flow.id in self._moving_runs or (
            is_kept and is_waiting and is_unstarted(state, flow.id)
        ):
            self.following += [str(step.job_id) for step in flow.steps if step.job_id]
            return
        is_own = self._row.name in owners or is_kept
        is_own |= not owners and not flow.schedule_id and flow.name in version.outline.graphs
        if is_own and self._problem(work):
            self._check(work, AffectedWorkView("run", flow.name, ids=[str(flow.id)]))
        else:
            self._open_runs[flow.id] = is_own

    def _check_step(self, work: Work, flow: Workflow) -> None:
        plan = flow.plans[work.step_index]
        is_own = self._open_runs[flow.id]
        action = "run"
        call = None
        if work.callback is None:
            work = work._replace(is_bound=is_own)
            if is_own and not flow.steps[work.step_index].job_id:
                call = step_call(plan)
        elif work.kind is Kind.UNDO:
            action = "be undone"
            call = FutureCall(work.callback.spec)  # An undo may read the step's result.
        else:
            call = callback_call(work.callback)
        text = f"step {plan.id} could not {action}: "
        if self._check(work, AffectedWorkView("run", flow.name, text, [str(flow.id)]), call):
            del self._open_runs[flow.id]

    def _check_follow_up(self, work: Work) -> Yielding[None]:
        assert work.callback is not None
        if work.call.lane[1] not in self._calls.changed and not self._problem(work):
            return
        call = callback_call(work.callback)
        text = "their follow-up job could not run: "
        for job in filter(None, map(self._state.tables.jobs.get, work.job_ids[:IDS_MAX])):
            if not (job.extra and job.extra.schedule_id in self._kept_schedules):
                about = AffectedWorkView("jobs", job.spec_row.spec.name, text, [str(job.id)])
                self._check(work, about, call)
            yield

    # -- schedules, rules and webhooks -------------------------------------------------------------

    def _schedules(self) -> Yielding[None]:
        """Finds the runs that will follow their schedule, and the schedules that other programs
        have created for the application's tasks."""
        tables = self._state.tables
        for row in [*tables.schedules.values()]:
            owner, owned = tables.applications.owners.get(("schedule", row.id), ("", None))
            runs = [each for each in tables.runs.get(row.id, ()) if each in tables.jobs]
            if row.id in self._kept_schedules and owner in ("", self._row.name):
                for job_id in runs:
                    self._note_move(row.id, job_id)
            elif owner == self._row.name:
                for run_id in sorted(tables.runs.get(row.id, ())):
                    kind = "jobs" if run_id in tables.jobs else "run"
                    if problem := self._cancellation(row.id, run_id):
                        is_stopped = owned is not None and owned.stopped_ms
                        found = self._old_harm if is_stopped else self._new_harm
                        found.setdefault((kind, row.spec.name, problem), []).append(str(run_id))
            elif not row.paused and not row.ended:
                scheduled = tables.schedule_workflows.find(row.id)
                calls = [FutureCall(row.spec, row.payload)]
                if scheduled is not None:
                    calls = [step_call(each) for each in scheduled.steps if each.has_job]
                name = without_tenant(row.id)
                self._check_calls(AffectedWorkView("schedule", name, ids=[name]), calls)
            yield

    def _note_move(self, schedule_id: str, job_id: int) -> None:
        """Records how a job would follow its schedule, as `following_runs.next_move` decides."""
        if not has_progress(self._state, job_id) and not self._is_custom(schedule_id, job_id):
            self.following.append(str(job_id))
        elif (
            self._state.tables.jobs[job_id].spec_row.spec.name == self._kept_schedules[schedule_id]
        ):
            self.moving.append(str(job_id))

    def _cancellation(self, schedule_id: str, run_id: int) -> str:
        """Returns why a run that cannot follow its schedule would be cancelled, or ""."""
        if not has_no_results(self._state, run_id) or would_be_undone(self._state, run_id):
            return ""
        problem = f"the schedule {without_tenant(schedule_id)} would no longer start this work"
        if is_unstarted(self._state, run_id):
            return f"{problem}, so it would be cancelled"
        return f"{problem}, so it would be cancelled if its worker stopped first"

    def _bound_jobs(self) -> Yielding[None]:
        """Finds the jobs of the application's rules and schedules in the lanes that only another
        application would serve. `lanes` leaves those lanes out, because of their other jobs."""
        following = {*self.following, *self.moving}
        lanes = set()
        for lane in jobs_by_lane(self._state):
            group = Work(Kind.JOBS, Call(lane, "", None))
            if self._problem(group._replace(is_bound=True)) and not self._problem(group):
                lanes.add(lane)
        for work in stored_work(self._state, self._node.ready, Kind.JOB, lanes=lanes):
            if work is not None and (job := work.job) is not None:
                is_checked = str(job.id) in following or any(self._fit.steps_of(job.id))
                if not is_checked and self._fit.is_bound_to(self._row.name, job):
                    about = AffectedWorkView("jobs", job.spec_row.spec.name, ids=[str(job.id)])
                    self._check(work._replace(is_bound=True), about)
            yield

    def _is_custom(self, schedule_id: str, job_id: int) -> bool:
        tables = self._state.tables
        if (outdated := tables.outdated_runs.by_id.get(job_id)) is not None:
            return outdated.is_custom
        return bool(bytes(tables.jobs[job_id].payload) != tables.schedules[schedule_id].payload)

    def _rules(self) -> Yielding[None]:
        owners = self._state.tables.applications.owners
        for rule in [*event_rule_table(self._state).rows()]:
            if rule.tenant == PRINCIPAL.get().tenant and ("rule", rule.name) not in owners:
                self._note_trigger("rule", decrypted(self._node, rule))
            yield
        for hook in [*hooks(self._state).rows()]:
            if hook.tenant == PRINCIPAL.get().tenant:
                self._note_trigger("hook", decrypted(self._node, hook))
            yield

    def _note_trigger(self, kind: str, row: Rule | Hook) -> None:
        job, _ = shown_job(row)
        task = job.get("name", "")
        name = without_tenant(row.name)
        declared = self._version.outline.tasks.get(task)
        usual_queue = with_tenant("default") if declared is None else declared.queue
        queue = with_tenant(job["queue"]) if "queue" in job else usual_queue
        call = FutureCall(JobSpec(task, queue))
        self._check_calls(AffectedWorkView(kind, name, ids=[name]), [call])
