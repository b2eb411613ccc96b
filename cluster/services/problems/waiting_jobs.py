"""Finds the jobs that do not start. Each group of jobs appears under its most specific reason."""

from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial

from cluster.actors.applications.stored_work import Lane
from cluster.actors.applications.stranded_work import STOPPED, Stranded, stranded_jobs
from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.workers.remembered_pools import is_or_was_served
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.applications.keeper import ALERT_AFTER_MS
from cluster.services.jobs.stopped_jobs import blocked_schedules
from cluster.services.problems.finding import Finding, Findings, counted, pending_jobs, stored
from cluster.services.problems.pauses import resume_text
from quorate.wire.bulk_operations import HeldJobs
from quorate.wire.workers import OPT_IN_TASKS

ROLLOUT_MS = ALERT_AFTER_MS  # how long jobs may lack their workers in a deploy or a restart
DELAYED_MS = 60_000
SCHEDULES_NAMED_MAX = 3
OPT_IN_FIX = (
    "Start a worker of this queue with `--{task}`, which turns on the built-in task {task}."
)
REQUIREMENTS_FIX = "`quorate why ID` says what a job requires. Start a worker that has it."


def _schedules_text(schedule_ids: list[str]) -> str:
    if not schedule_ids:
        return ""
    names = ", ".join(map(without_tenant, schedule_ids[:SCHEDULES_NAMED_MAX]))
    if len(schedule_ids) == 1:
        return f". Until then, the schedule {names} starts no run"
    return f". Until then, {len(schedule_ids):,} schedules start no run, including {names}"


class WaitingJobs:
    """`due_ms` has the due time of each queue's oldest ready job."""

    def __init__(self, node: NodeParts, due_ms: Mapping[str, int]) -> None:
        self._node = node
        self._state = node.raft.state
        self._now_ms = node.clock.now_ms()
        self._due_ms = due_ms
        self._listed = set[Lane]()
        self._tasks_in_rollout = set[str]()

    def problems(self, held: Iterable[HeldJobs]) -> Findings:
        yield from self._stopped()
        yield from self._stranded()
        yield from self._held(held)
        yield from self._delayed()

    def _stopped(self) -> Findings:
        tables = self._state.tables
        stopped = dict[Lane, list[int]]()
        schedules = dict[Lane, set[str]]()
        for job_id in [*tables.functions.declarations.diverged]:
            yield None
            if (job := tables.jobs.get(job_id)) is not None:
                lane = job.spec_row.spec.queue, job.spec_row.spec.name
                stopped.setdefault(lane, []).append(job_id)
                schedules.setdefault(lane, set()).update(blocked_schedules(self._state, job_id))
        for (queue, task), ids in stopped.items():
            self._listed.add((queue, task))
            facts = {
                "jobs": counted(len(ids), "job"),
                "queue": stored(queue),
                "job": str(min(ids)),
                "schedules": partial(_schedules_text, sorted(schedules[queue, task])),
            }
            link = pending_jobs(queue, task)
            yield Finding("functions_stopped", (queue, task), task, facts, link, queues=(queue,))

    def _stranded(self) -> Findings:
        node = self._node
        settled = []
        for row in [*self._state.tables.applications.rows()]:
            yield None
            if row.deploys and self._now_ms - row.deploys[-1].at_ms < ROLLOUT_MS:
                for version in self._state.tables.versions.of(row.name):
                    self._tasks_in_rollout.update(version.outline.tasks)
            else:
                settled.append(row.name)
        fit = node.registry.code_fit
        counts = Counter[tuple[str, str, str]]()
        for each in (yield from stranded_jobs(self._state, node.ready, fit, *settled)):
            if each.problem != STOPPED:  # Those jobs have their own entry.
                counts[each.queue, each.task, each.problem] += each.jobs
        for (queue, task, problem), jobs in counts.items():
            self._listed.add((queue, task))
            yield Finding(
                "work_stranded",
                (queue, task, problem),
                task,
                {"detail": Stranded(queue, task, jobs, problem).text, "queue": stored(queue)},
                link=pending_jobs(queue, task),
                queues=(queue,),
            )

    def _held(self, held: Iterable[HeldJobs]) -> Findings:
        counts = Counter[tuple[str, str, str]]()
        for each in held:
            counts[each.queue, each.name, each.reason] += each.ready
            yield None
        for (queue, task, reason), jobs in counts.items():
            yield None
            is_listed = (queue, task) in self._listed
            if reason == "stopped":
                continue  # Those jobs have their own entry.
            if reason == "no_worker" and (is_listed or self._expects_worker(queue, task)):
                continue
            fix = None
            lack = "serves this queue and runs this task"
            if reason != "no_worker":
                if not (pauses := self._state.tables.controls.pauses_holding((queue, task))):
                    continue  # It was resumed during the survey.
                fix = partial(resume_text, pauses)
            elif self._state.tables.workers.active.offers(queue, task):
                lack = "of this task has the required labels, resources or release"
                fix = partial(str, REQUIREMENTS_FIX)
            elif task in OPT_IN_TASKS:
                fix = partial(OPT_IN_FIX.format, task=task)
            self._listed.add((queue, task))
            facts = {"jobs": counted(jobs, "job"), "queue": stored(queue), "lack": lack}
            link = pending_jobs(queue, task)
            yield Finding(reason, (queue, task), task, facts, link, queues=(queue,), fix=fix)

    def _expects_worker(self, queue: str, task: str) -> bool:
        if (queue, task) == NOTIFICATION_LANE:
            return True  # The leader registers its own worker on demand.
        if self._now_ms - self._due_ms.get(queue, self._now_ms) >= ROLLOUT_MS:
            return False
        return task in self._tasks_in_rollout or is_or_was_served(self._state, queue, task)

    def _delayed(self) -> Findings:
        explained = {queue for queue, _ in self._listed}
        for queue, due_ms in self._due_ms.items():
            yield None
            if self._now_ms - due_ms > DELAYED_MS and queue not in explained:
                yield Finding(
                    "queue_delayed",
                    (queue,),
                    stored(queue),
                    link=pending_jobs(queue),
                    since_ms=due_ms,
                    queues=(queue,),
                )
