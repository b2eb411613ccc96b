"""Decides whether a version of an application may run a job that the cluster has started.

* A scheduled job goes to a version that calls its task as the current version does.
* A workflow's step goes to a version in which the rest of the run's graph is unchanged. With
  `continue_runs`, the current release may also have added steps: see `continued_runs`.
* A spare release writes no input for a step with other parameters: see `mixed_inputs`.
* The workers of a deployed release run the payloads of its deploy, even if they declare others.
* The job of a schedule, rule or workflow stays with its application, even if another one has a task
  of the same name in the same queue.
* A job stays away from a version that has refused its arguments: see `unfit_arguments`.

The dispatcher does not know these rules. The sender takes an assignment back if it breaks one, and
the job then avoids that version. So other jobs cost nothing. `why`, the monitor of stuck steps and
the plan of a deploy ask the same questions.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from cluster.actors.applications import continued_runs
from cluster.actors.applications.equivalent_steps import is_equivalent
from cluster.actors.applications.graph_differences import (
    Differences,
    Graph,
    compare,
    expects_other_inputs,
    without_payloads,
)
from cluster.actors.applications.mixed_inputs import changed_reader, is_spare
from cluster.actors.applications.outdated_graphs import awaits_current_graph, outdated_graph
from cluster.actors.applications.unfit_arguments import UNFIT, ArgumentChecks
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing, DataKeys
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.applications.assigned_contracts import lane_owner
from cluster.machine.reducers.applications.standing import declaring_version, is_deployed
from cluster.machine.reducers.schedules.following_runs import has_no_results, has_progress
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Owned, Version
from cluster.machine.stored.applications.standing import Standing, standing_of
from cluster.machine.stored.applications.tables import ChosenGraphs
from cluster.machine.stored.workers.capability_labels import VALUE, version_label
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Job
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.parsing.encoded_attributes import RULE_TAG

COMPARISONS_CACHED = 4_096
OUTDATED = "it is about to get its schedule's new definition"


class _Index(NamedTuple):
    """What is derived from all applications. `basis` tells when it is out of date."""

    basis: object
    declarers: dict[tuple[str, str], list[str]]  # applications by tenant and workflow
    checks_every_job: bool
    shared_tasks: frozenset[str]  # the names that several applications without a tenant have
    run_owners: dict[int, list[str]]  # of the submitted runs that several applications declare


class CodeFit:
    """Answers with the reason why a version must not run a job, or with "" if it may. With
    `as_current`, it answers as if the version's release were the current one."""

    def __init__(
        self,
        state: Callable[[], State],
        data_keys: DataKeys,
        is_connected: Callable[[int], bool] | None = None,
        *,
        as_current: bool = False,
    ) -> None:
        self.is_connected = is_connected
        self._as_current = as_current
        self._state, self._data_keys = state, data_keys
        self._comparisons: dict[tuple[int, str], tuple[tuple[StepPlan, ...], Differences]] = {}
        self._cached_index = _Index(None, {}, False, frozenset(), {})
        self.arguments = ArgumentChecks(state)
        self.kept_graphs: dict[int, str] = {}  # by run, the version whose graph it cannot take

    def _index(self) -> _Index:
        tables = self._state().tables
        basis = tables.applications, tables.applications.writes
        if basis != self._cached_index.basis:
            declarers, homes = dict[tuple[str, str], list[str]](), Counter[tuple[str, str]]()
            for row in tables.applications.rows():
                outlines = [each.outline for each in tables.versions.of(row.name)]
                for name in dict.fromkeys(name for each in outlines for name in each.graphs):
                    declarers.setdefault((prefix_owner(row.name), name), []).append(row.name)
                homes.update({(prefix_owner(row.name), t) for each in outlines for t in each.tasks})
            owned = (each for _, each in tables.applications.owners.values())
            has_kept_rule = any(each.kind == "rule" and each.kept_for for each in owned)
            has_shared_task = max(homes.values(), default=0) > 1
            shared = frozenset(task for (tenant, task), n in homes.items() if n > 1 and not tenant)
            checks_every_job = has_kept_rule or has_shared_task
            self._cached_index = _Index(basis, declarers, checks_every_job, shared, {})
        return self._cached_index

    @property
    def checks_every_job(self) -> bool:
        """Whether the job of a rule could reach the wrong code: two applications of one tenant have
        a task of the same name, or a current version lacks a rule that still applies."""
        return self._index().checks_every_job

    def is_shared_name(self, task: str) -> bool:
        """Return whether several applications without a tenant have a task of this name."""
        return task in self._index().shared_tasks

    def version_of_worker(self, worker_id: int) -> Version | None:
        tables = self._state().tables
        worker = tables.workers.get(worker_id)
        name = "" if worker is None else worker.spec.labels.get(VERSION_LABEL, "")
        return tables.versions.find(name)

    def current_version(self, application: str) -> Version | None:
        tables = self._state().tables
        row = tables.applications.find(application)
        return None if row is None else tables.versions.find(row.current)

    def _deployed_instead_of(self, version: Version) -> Version | None:
        """Return the version that was deployed for a worker's release, if it is another one."""
        tables = self._state().tables
        row = tables.applications.find(version.application)
        if row is None or not row.releases or not version.release:
            return None
        if tables.versions.find(version.name) is not version:  # A plan asks about its own deploy.
            return None
        ids = (each.version_id for each in reversed(row.deploys) if each.release == version.release)
        deployed = tables.versions.find(f"{row.name}@{next(ids, version.id)}")
        return None if deployed is version else deployed

    # -- any job ---------------------------------------------------------------------------------

    def job_problem(self, version: Version, job: Job) -> str:
        if job.attempt and self._avoids(version, job) and self.arguments.keeps_away(version, job):
            return UNFIT
        if job.extra is not None and job.extra.schedule_id:
            return self._scheduled_job_problem(version, job, job.extra.schedule_id)
        for flow, index in self.steps_of(job.id):
            return self._step_job_problem(version, flow, index)
        owner, rule = self._rule_of(prefix_owner(version.name), job.spec_row.spec.tags)
        if rule is not None and rule.kept_for and owner == version.application:
            return self._kept_rule_problem(version, rule)
        return owner and self._foreign_problem(version, owner, *job.spec_row.lane)

    def _avoids(self, version: Version, job: Job) -> bool:
        wants = self._state().tables.job_keys.wants(job.id)
        return wants is not None and (version_label(version.name), VALUE) in wants.avoids

    def is_bound_to(self, application: str, job: Job) -> bool:
        """Return whether a job belongs to a schedule, workflow or rule of the application."""
        if job.extra is not None and job.extra.schedule_id:
            owners = self._state().tables.applications.owners
            return owners.get(("schedule", job.extra.schedule_id), ("",))[0] == application
        for flow, _ in self.steps_of(job.id):
            return application in self.owners_of(flow)
        return self._rule_of(prefix_owner(application), job.spec_row.spec.tags)[0] == application

    def _rule_of(self, tenant: str, tags: Iterable[str]) -> tuple[str, Owned | None]:
        """Return the application and its rule that has started a job with these tags, if any."""
        for tag in tags:
            if tag.startswith(RULE_TAG):
                rule = "rule", (tenant and f"{tenant}.") + tag.removeprefix(RULE_TAG)
                return self._state().tables.applications.owners.get(rule, ("", None))
        return "", None

    def _kept_rule_problem(self, version: Version, rule: Owned) -> str:
        """A rule outlasts a fallback so that no event is lost, but older code must not run it."""
        tables = self._state().tables
        declaring = tables.versions.find(rule.kept_for)
        if declaring is None or version.rank >= declaring.rank:
            return ""
        is_pool = declaring.name in tables.applications.by_name[version.application].pools
        return "" if is_pool else f"only the newer version {declaring.id} has the rule {rule.name}"

    def unfit_steps(self, version: Version, job_ids: Iterable[int]) -> Iterator[int]:
        """Yield those of the jobs that are steps which this version must not run."""
        problems = dict[tuple[int, int], str]()
        for job_id in job_ids:
            for flow, index in self.steps_of(job_id):
                if (flow.id, index) not in problems:
                    problems[flow.id, index] = self._step_job_problem(version, flow, index)
                if problems[flow.id, index]:
                    yield job_id

    def steps_of(self, job_id: int) -> Iterator[tuple[Workflow, int]]:
        """Yield the run and the index of the step to which a job belongs, if there is one."""
        tables = self._state().tables
        for watcher in tables.watched.of(job_id):
            if watcher.kind == WORKFLOWS and watcher.place >= 0:
                yield tables.workflows.by_id[watcher.id], watcher.place

    def _foreign_problem(self, version: Version, owner: str, queue: str, task: str) -> str:
        """Another application's workers get an owner's job only if no version of the owner runs
        such jobs itself, as when a separate pool runs all commands."""
        if owner == version.application or self.current_version(owner) is None:
            return ""
        tables = self._state().tables
        versions = tables.versions.of(owner)
        workers = (
            tables.workers[worker_id].spec
            for each in versions
            for worker_id in tables.workers.labels.values(VERSION_LABEL).get(each.name, ())
        )
        is_own = any(task in each.outline.tasks for each in versions) or any(
            task in spec.tasks and (queue in spec.queues or "*" in spec.queues) for spec in workers
        )
        return f"it belongs to the application {_shown(owner)}" if is_own else ""

    # -- scheduled jobs --------------------------------------------------------------------------

    def _scheduled_job_problem(self, version: Version, job: Job, schedule_id: str) -> str:
        state = self._state()
        owner, owned = state.tables.applications.owners.get(("schedule", schedule_id), ("", None))
        if owned is None or owner != version.application:
            return self._foreign_problem(version, owner, *job.spec_row.lane)
        if has_progress(state, job.id):
            return ""
        if job.id in state.tables.outdated_runs.by_id:
            return OUTDATED
        current = declaring_version(state, "schedule", schedule_id)
        wanted = current and current.outline.schedules.get(owned.name)
        if not wanted or version.outline.schedules.get(owned.name) == wanted:
            return ""
        deployed, task = self._deployed_instead_of(version), job.spec_row.spec.name
        if deployed is not None and _has_same_parameters(version, deployed, task):
            return self._scheduled_job_problem(deployed, job, schedule_id)
        return f"the current version has changed the task or the payload of schedule {owned.name}"

    # -- workflows -------------------------------------------------------------------------------

    def owners_of(self, flow: Workflow) -> list[str]:
        """Return the application of a run's schedule, or else those that declare its workflow. A
        submission does not name its application, so among several, the run belongs to those whose
        code it resembles most."""
        owners = self._state().tables.applications.owners
        if flow.schedule_id:
            found = owners.get(("schedule", flow.schedule_id))
            return [] if found is None else [found[0]]
        index = self._index()
        declarers = index.declarers
        known = index.run_owners
        names = declarers.get((flow.owner, flow.name)) or declarers.get(("", flow.name), [])
        if len(names) < 2:
            return names
        if flow.id not in known:
            if len(known) >= COMPARISONS_CACHED:
                del known[next(iter(known))]
            versions = self._state().tables.versions
            scores = {
                name: max((self._likeness(each, flow) for each in versions.of(name)), default=())
                for name in names
            }
            known[flow.id] = [name for name in names if scores[name] == max(scores.values())]
        return known[flow.id]

    def _likeness(self, version: Version, flow: Workflow) -> tuple[bool, ...]:
        """Return whether a version has a run's queues, its graph, and its tasks in those queues."""
        outline, specs = version.outline, [plan.spec for plan in flow.plans if plan.has_job]
        if (graph := outline.graphs.get(flow.name)) is None:
            return ()
        tasks = outline.tasks
        return (
            all(each.queue in outline.queues for each in specs),
            not self.differences(version, flow, graph),
            all(tasks[each.name].queue == each.queue for each in specs if each.name in tasks),
        )

    def _step_job_problem(self, version: Version, flow: Workflow, index: int) -> str:
        state, problem = self._state(), self.step_problem(version, flow, index)
        if problem or not is_spare(state, version):
            return problem
        current, spec = self.current_version(version.application), flow.plans[index].spec
        if current is None or not lane_owner(state, spec).version:
            return ""
        reader = changed_reader(state, version, current, flow, index)
        if reader is None or self.step_problem(current, flow, index):
            return ""
        return f"the current release has other parameters for step {reader.id}, which reads it"

    def step_problem(
        self, version: Version, flow: Workflow, index: int, *, is_chosen: bool = False
    ) -> str:
        """With `is_chosen`, answer as if an operator had chosen the run's graph."""
        owners, plan = self.owners_of(flow), flow.plans[index]
        if version.application not in owners:
            lane = plan.spec.queue, plan.spec.name
            problems = (self._foreign_problem(version, owner, *lane) for owner in owners)
            return next(filter(None, problems), "")
        if awaits_current_graph(self._state(), self, version, flow):
            return "its run is about to get the current graph"
        is_chosen |= flow.id in self._state().tables[ChosenGraphs].by_id
        if plan.teardown_of is None and not is_chosen:
            other = continued_runs.overtaking_version(self._state(), self, version, flow, index)
            if other is not None:
                return f"release {other.release_name} has continued the run without this step"
            continued = self.continued_differences(version, flow)
            if continued is not None and not self._may_take_graph(flow):
                return continued.changed.get(index) or self.rest_problem(continued, flow, index)
            return self._whole_run_problem(version, flow)
        graph = version.outline.graphs.get(flow.name)  # A teardown is owed, whatever else changes.
        if graph is None or (is_chosen and not expects_other_inputs(graph, flow.plans, plan)):
            return ""
        return self.release_differences(version, flow).changed.get(index, "")

    def rest_problem(self, differences: Differences, flow: Workflow, index: int) -> str:
        """Return why continuing code must not run a step that it has not changed."""
        problem = differences.in_unfinished_steps(flow)
        if problem and continued_runs.may_finish_fan_out(self._state(), self, flow, index):
            return ""
        return problem

    def run_problem(self, version: Version, flow: Workflow) -> str:
        """Compare the rest of a run with the graph in a version of its own application."""
        if flow.id in self._state().tables[ChosenGraphs].by_id:
            return ""
        if (continued := self.continued_differences(version, flow)) is not None:
            return continued.in_unfinished_steps(flow)
        return self._whole_run_problem(version, flow)

    def continued_differences(self, version: Version, flow: Workflow) -> Differences | None:
        """Return how a run differs from a version, if that version may continue the run."""
        state = self._state()
        declaring = version
        if flow.name not in version.outline.graphs:  # Another pool may declare the workflow.
            current = self.current_version(version.application)
            if current is not None and current.release_name == version.release_name:
                declaring = current
        outline = declaring.outline
        if flow.name not in outline.graphs or flow.name not in outline.continuing:
            return None
        is_current = standing_of(state, {VERSION_LABEL: version.name}) is Standing.CURRENT
        if not (is_current or self._as_current):
            return None
        found = self.release_differences(declaring, flow)
        if found and not continued_runs.is_inherited(state, self, declaring, flow):
            return None
        return found if not found.added or self.may_skip_steps(version.application) else None

    def may_skip_steps(self, application: str) -> bool:
        """Only a deploy shows which runs would skip a new step, and asks for a yes."""
        return self._as_current or is_deployed(self._state(), application)

    def _may_take_graph(self, flow: Workflow) -> bool:
        """A run that has not started gets the new steps, instead of skipping them."""
        state = self._state()
        if flow.id in state.tables.outdated_runs.by_id:
            return has_no_results(state, flow.id)
        return outdated_graph(state, self, flow) is not None

    def _whole_run_problem(self, version: Version, flow: Workflow) -> str:
        if (graph := version.outline.graphs.get(flow.name)) is None:
            # A later run may come from another program, to which the workflow has moved.
            is_removed = flow.schedule_id or flow.created_ms <= version.created_ms
            return f"the code has no workflow {flow.name}" if is_removed else ""
        return self.release_differences(version, flow).in_rest_of(flow, graph)

    def declares(self, version: Version, flow: Workflow) -> bool:
        """Return whether a version has exactly the graph of a run."""
        graph = version.outline.graphs.get(flow.name)
        return graph is not None and not self.differences(version, flow, graph)

    def release_differences(self, version: Version, flow: Workflow) -> Differences:
        """Like `differences`, but a step may also have the payload of the release's deploy."""
        graph = version.outline.graphs.get(flow.name, {})
        own = self.differences(version, flow, graph)
        deployed = self._deployed_instead_of(version) if own else None
        if deployed is None:
            return own
        deployed_graph = deployed.outline.graphs.get(flow.name, {})
        if without_payloads(deployed_graph) != without_payloads(graph):
            return own
        changed = self.differences(deployed, flow, deployed_graph).changed
        return own._replace(changed={i: text for i, text in own.changed.items() if i in changed})

    def differences(self, version: Version, flow: Workflow, graph: Graph) -> Differences:
        key = flow.id, version.name
        plans, found = self._comparisons.get(key, ((), None))
        if found is None or plans is not flow.plans:
            try:
                found = self._compare(version, flow, graph)
            except DataKeyMissing:
                return Differences({}, [])  # Its jobs cannot be sent either.
            if len(self._comparisons) >= COMPARISONS_CACHED:
                del self._comparisons[next(iter(self._comparisons))]
            self._comparisons[key] = flow.plans, found
        return found

    def _compare(self, version: Version, flow: Workflow, graph: Graph) -> Differences:
        found = compare(flow.plans, graph, self._decrypt)
        changed = {
            index: text
            for index, text in found.changed.items()
            if not is_equivalent(self._state(), version, flow, graph, index, self._decrypt)
        }
        return found._replace(changed=changed)

    def _decrypt(self, text: bytes) -> bytes:
        return self._data_keys.decrypt(text) if self._data_keys.is_on else text


def _has_same_parameters(one: Version, other: Version, task: str) -> bool:
    first, second = one.outline.tasks.get(task), other.outline.tasks.get(task)
    return first is not None and second is not None and first.parameters == second.parameters


def _shown(application: str) -> str:
    return application.rpartition(".")[2]
