"""Judges whether a release fits a piece of stored work, as far as a node can know."""

from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from cluster.actors.applications.before_contracts import last_without_contract
from cluster.actors.applications.call_comparison import are_comparable, call_problem
from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.footprint import Footprint
from cluster.actors.applications.recent_calls import Call
from cluster.actors.applications.stopped_functions import stopped_attempts
from cluster.actors.applications.stored_work import Kind, Lane, Work
from cluster.actors.applications.unfit_arguments import refusing_versions
from cluster.machine.reducers.deploys.versions import workers_of
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import TaskCode, Version
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.jobs.requirements import release_of
from cluster.machine.stored.workers.capability_labels import VALUE, version_label
from quorate.wire.applications import DeclaredTaskRequest
from quorate.wire.contracts import Contract

Tasks = Mapping[str, DeclaredTaskRequest]


class Answer(Enum):
    FITS = auto()
    UNKNOWN = auto()  # Only decoding or a replay can tell.
    # The other answers say why the release does not fit.
    NO_CODE = auto()  # It lacks the task or the queue.
    OTHER_RELEASE = auto()  # The job names another release.
    OTHER_GRAPH = auto()
    REFUSED = auto()  # One of its workers has refused the job's arguments.
    STOPPED = auto()  # The job's replay has stopped on one of its workers.
    AVOIDED = auto()  # The job avoids it for another reason, or the work is not a single job.


class Verdict(NamedTuple):
    """`problem` explains `NO_CODE` and `OTHER_GRAPH`. It is empty if another program runs the work.
    `writers` names the versions that may have written the work in a form that does not fit."""

    answer: Answer
    problem: str = ""
    writers: frozenset[str] = frozenset()

    @property
    def is_unfit(self) -> bool:
        return self.answer not in (Answer.FITS, Answer.UNKNOWN)


class Judge:
    """Judges the work of one application. It caches, so each report needs a new judge.

    Args:
        tasks_of: Reads a version's manifest. Without it, no schemas are compared.
        callers: The versions that may have written any call, whichever contract the call has.
    """

    def __init__(
        self,
        state: State,
        fit: CodeFit,
        footprint: Footprint,
        tasks_of: Callable[[Version], Tasks] = lambda version: {},
        callers: Sequence[Version] = (),
    ) -> None:
        self._state = state
        self._fit = fit
        self._footprint = footprint
        self._tasks_of = tasks_of
        self._callers = {each.name for each in callers}
        self._tasks: dict[str, Tasks] = {}
        self._lane_problems: dict[tuple[str, Lane, bool], str] = {}
        self._on_arguments: dict[tuple[str, Lane, str], Verdict] = {}

    def verdict(self, release: Sequence[Version], work: Work) -> Verdict:
        """`release` has a version for each pool, beginning with the one whose definitions apply."""
        if work.kind is Kind.RUN and work.run is not None and release:
            problem = self._fit.run_problem(release[0], work.run)
            return Verdict(Answer.OTHER_GRAPH if problem else Answer.FITS, problem)
        able = next((each for each in release if each.has_lane(*work.call.lane)), None)
        if able is None:
            problems = [self._lane_problem(each, work) for each in release]
            return Verdict(Answer.NO_CODE, problems[0] if problems and all(problems) else "")
        if release_of(work.call.wants) not in ("", *(each.release for each in release)):
            return Verdict(Answer.OTHER_RELEASE)
        names = {each.name for each in release}
        if work.kind is Kind.FUNCTION and work.job is not None:
            last = self._version_of(work.job.worker_id)
            verdict = Verdict(Answer.FITS)
            if last not in names:
                verdict = Verdict(Answer.UNKNOWN, writers=frozenset([last]))
        else:
            verdict = self._judge_arguments(able, work.call)
        return verdict._replace(answer=self._rejection(names, work) or verdict.answer)

    def _lane_problem(self, version: Version, work: Work) -> str:
        key = version.name, work.call.lane, work.is_bound
        if key not in self._lane_problems:
            self._lane_problems[key] = self._footprint.problem(
                version.outline, version.served, *work.call.lane, work.is_bound
            )
        return self._lane_problems[key]

    def _rejection(self, names: set[str], work: Work) -> Answer | None:
        """One version answers for its release, because the others may have no worker."""
        job = work.job
        if job is not None and job.id in self._state.tables.functions.declarations.diverged:
            stopped_on = {self._version_of(each.worker_id) for each in stopped_attempts(job)}
            if names & stopped_on:
                return Answer.STOPPED
        avoids = () if work.call.wants is None else work.call.wants.avoids
        if not any((version_label(name), VALUE) in avoids for name in names):
            return None
        return Answer.REFUSED if names & refusing_versions(self._state, job) else Answer.AVOIDED

    def _version_of(self, worker_id: int) -> str:
        worker = self._state.tables[WorkerVersions].find(worker_id)
        return "" if worker is None else worker.version

    # -- arguments ---------------------------------------------------------------------------------

    def _judge_arguments(self, reader: Version, call: Call) -> Verdict:
        key = reader.name, call.lane, call.contract
        if key not in self._on_arguments:
            self._on_arguments[key] = self._compare_with_writers(reader, call)
        return self._on_arguments[key]

    def _compare_with_writers(self, reader: Version, call: Call) -> Verdict:
        task = call.lane[1]
        own = Contract.parse(reader.outline.tasks[task].contract)
        foreign = [each for each in Contract.parse_all(call.contract) if not each.agrees_with(own)]
        writers = [
            each
            for each in self._state.tables.versions.of(reader.application)
            if each.name != reader.name and task in each.outline.tasks
            if each.name in self._callers or self._may_have_written(each, call.lane, foreign)
        ]
        doubtful = {each.name for each in writers if not self._takes_all_calls(reader, each, task)}
        is_unknown = doubtful or (foreign and not writers)
        return Verdict(Answer.UNKNOWN if is_unknown else Answer.FITS, writers=frozenset(doubtful))

    def _may_have_written(self, version: Version, lane: Lane, contracts: list[Contract]) -> bool:
        if not contracts or not version.has_lane(*lane):
            return False
        declared = version.outline.tasks[lane[1]].contract
        if not declared:  # It cannot be compared, so it counts while it has workers.
            return bool(workers_of(self._state, version.name))
        if not all(each.digest for each in contracts):
            # The release may have declared its contracts after the job was stored.
            writer = last_without_contract(self._state, version.application, lane)
            return writer is not None and writer.release_name == version.release_name
        return any(map(Contract.parse(declared).agrees_with, contracts))

    def _takes_all_calls(self, reader: Version, writer: Version, task: str) -> bool:
        new = self.tasks_of(reader).get(task)
        old = self.tasks_of(writer).get(task)
        if new is None or old is None or not are_comparable(new, old):
            return _only_adds_optional(reader.outline.tasks[task], writer.outline.tasks[task])
        return not call_problem(new, old)

    def tasks_of(self, version: Version) -> Tasks:
        if version.name not in self._tasks:
            self._tasks[version.name] = self._tasks_of(version)
        return self._tasks[version.name]


def _only_adds_optional(new: TaskCode, old: TaskCode) -> bool:
    before = {*old.parameters}
    after = {*new.parameters}
    return before <= after and all(each.is_optional for each in after - before)
