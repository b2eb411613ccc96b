"""Decides what happens to a job whose arguments do not fit a version.

Only the code can tell whether arguments fit. A worker refuses such a job before its function
starts, and the job then avoids that version, as a stopped function does. When no other live version
is left, the job waits if some release can be expected to fit it, unless a deploy has accepted the
harm. Any other job goes to a worker that may not refuse it, where it runs with a warning or fails.

A job that is invalid under its own contract fails. After a rollback, such a job waits until the
next deploy, because the withdrawn release may accept it.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from cluster.actors.applications.before_contracts import implied_contract, last_without_contract
from cluster.actors.applications.live_versions import active_workers
from cluster.machine.reducers.applications.standing import has_accepted
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.applications.standing import Standing, current_versions, standing_of
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.jobs.requirements import Wants, meets_requirements, release_of
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.capability_labels import version_label
from cluster.machine.tables import Job
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.contracts import ARGUMENTS_DO_NOT_FIT, Contract, FitCheck

CHECKS_CACHED = 4_096
# The reason is not repeated here, because it may quote the payload.
UNFIT = "its arguments are incompatible with the code, as the job's timeline explains"


def refusing_versions(state: State, job: Job | None) -> set[str]:
    """Return the names of the versions that have refused a job's arguments."""
    if job is None or job.extra is None or not job.extra.attempts:
        return set()
    refusals = (each for each in job.extra.attempts if each.error_type == ARGUMENTS_DO_NOT_FIT)
    workers = state.tables[WorkerVersions]
    return {worker.version for each in refusals if (worker := workers.find(each.worker_id))}


def has_worker_to_try(state: State, job: Job) -> bool:
    """Return whether a version that the job does not avoid has a worker for it."""
    live = frozenset(state.tables.workers.labels.values(VERSION_LABEL))
    return _may_try(state, live, job.spec_row.spec, job)


class _TaskFacts(Struct, frozen=True):
    """What the stored versions say about the jobs with one task and contract on one version."""

    refusing: FitCheck | None = None
    last_resort: FitCheck | None = None
    must_wait: bool = False
    others: frozenset[str] = frozenset()  # the other versions that have the task
    awaited: frozenset[str] = frozenset()  # releases that must try the job before it may fail


class ArgumentChecks:
    """Tells the workers of a version how to check the arguments of their jobs."""

    def __init__(self, state: Callable[[], State]) -> None:
        self._state = state
        self._basis: object = None
        self._by_version: dict[str, Callable[[JobSpec, Job | None], FitCheck | None]] = {}

    def of(
        self, state: State, version_name: str
    ) -> Callable[[JobSpec, Job | None], FitCheck | None]:
        """Return the function that gives the check for an assignment to this version. Its job may
        be None for a first attempt. The function is valid until the state changes."""
        tables = state.tables
        basis = tables.applications, tables.applications.writes, tables.versions.writes
        if basis != self._basis:
            self._basis = basis
            self._by_version.clear()
        if version_name not in self._by_version:
            self._by_version[version_name] = partial(self._check, version_name, {})
        return self._by_version[version_name]

    def _check(
        self,
        version_name: str,
        known: dict[tuple[str, str, str], _TaskFacts],
        spec: JobSpec,
        job: Job | None,
    ) -> FitCheck | None:
        key = spec.queue, spec.name, spec.contract
        if key not in known:
            if len(known) >= CHECKS_CACHED:
                known.clear()
            known[key] = _derive_facts(self._state(), version_name, spec)
        facts, state = known[key], self._state()
        if facts.must_wait or facts.refusing is None:
            return facts.refusing
        live = state.tables.workers.active.by_label.get(VERSION_LABEL, ())
        if not facts.awaited and facts.others.isdisjoint(live):  # Only this version can try.
            return facts.last_resort
        unable = refusing_versions(state, job)
        if _awaits(state, facts.awaited, unable):
            return facts.refusing
        may_pass_on = _may_try(state, facts.others - unable, spec, job)
        return facts.refusing if may_pass_on else facts.last_resort

    def keeps_away(self, version: Version, job: Job) -> bool:
        """Return whether a job must go on avoiding a version because of its arguments."""
        if version.name not in refusing_versions(self._state(), job):
            return False
        check = self.of(self._state(), version.name)(job.spec_row.spec, job)
        return check is not None and check.may_refuse

    def lasting_labels(self, job: Job) -> set[str]:
        """Return the labels that a job avoids even while no worker has them. A retired release gets
        the job only while it avoids the current one."""
        state = self._state()
        versions = filter(None, map(state.tables.versions.find, refusing_versions(state, job)))
        return {
            version_label(each.name)
            for each in versions
            if each.name in current_versions(state, each.application) and self.keeps_away(each, job)
        }


def _derive_facts(state: State, version_name: str, spec: JobSpec) -> _TaskFacts:
    version = state.tables.versions.find(version_name)
    code = None if version is None else version.outline.tasks.get(spec.name)
    if version is None or code is None or not code.contract:
        return _TaskFacts()
    application = version.application
    others = tuple(
        each
        for each in state.tables.versions.of(application)
        if each is not version and spec.name in each.outline.tasks
    )
    own = Contract.parse(code.contract)
    alike = {each.name for each in others if _contract(each, spec).agrees_with(own)}
    contracts = Contract.parse_all(spec.contract) if spec.contract else []
    is_for_other_code = not all(map(own.agrees_with, contracts))
    is_validated = bool(contracts) and not contracts[0].is_assigned
    # A finding is about the code that was deployed, so no other release may use its acceptance.
    is_current = version_name in current_versions(state, application)
    is_accepted = is_current and has_accepted(state, application, f"arguments:{spec.name}")
    names = frozenset(each.name for each in others)
    lane = spec.queue, spec.name
    contract = spec.contract or implied_contract(state, version, lane)
    refusing = FitCheck(may_refuse=True, is_changed=True, contract=contract)
    last_resort = replace(refusing, may_refuse=False, is_accepted=is_accepted)
    if is_for_other_code:
        return _TaskFacts(refusing, last_resort, must_wait=not is_accepted, others=names)
    rivals = [each for each in others if each.release_name != version.release_name]
    if is_accepted:
        awaited = []
    elif is_validated:
        # The payload is invalid, unless newer code with the same schemas has validated it.
        leading = [each for each in rivals if _is_current_or_newer(state, each)]
        awaited = [each for each in leading if each.name in alike]
    else:  # The payload may be invalid, so other releases get it only while they have workers.
        current = [each for each in rivals if _standing(state, each) is Standing.CURRENT]
        awaited = [each for each in current if each.name not in alike]
        writer = None if contracts else last_without_contract(state, application, lane)
        if writer is not None and _standing(state, writer) is Standing.EARLIER:
            awaited.append(writer)
    if not is_validated and alike != names:
        return _TaskFacts(refusing, last_resort, others=names, awaited=_releases(awaited))
    return _TaskFacts(FitCheck(may_refuse=True), others=names, awaited=_releases(awaited))


def _contract(version: Version, spec: JobSpec) -> Contract:
    return Contract.parse(version.outline.tasks[spec.name].contract)


def _standing(state: State, version: Version) -> Standing:
    return standing_of(state, {VERSION_LABEL: version.name})


def _is_current_or_newer(state: State, version: Version) -> bool:
    """A newer version is a canary, or was rolled back."""
    standing = _standing(state, version)
    if standing in (Standing.CURRENT, Standing.UNDEPLOYED):
        return standing is Standing.CURRENT
    tables = state.tables
    current = tables.versions.find(tables.applications.by_name[version.application].current)
    return current is not None and version.rank > current.rank


def _releases(versions: Iterable[Version | None]) -> frozenset[str]:
    return frozenset(each.release_name for each in versions if each is not None)


def _awaits(state: State, releases: frozenset[str], refusing: set[str]) -> bool:
    """Return whether one of the releases has not refused the job yet."""
    return bool(releases) and not releases <= _releases(map(state.tables.versions.find, refusing))


def _may_try(state: State, names: frozenset[str], spec: JobSpec, job: Job | None) -> bool:
    return bool(names) and any(_candidates(state, names, spec, job))


def _candidates(
    state: State, names: frozenset[str], spec: JobSpec, job: Job | None
) -> Iterator[int]:
    """Yield the workers of these versions that may still try the job."""
    live = state.tables.workers.labels.values(VERSION_LABEL)
    if names.isdisjoint(live):
        return
    versions = filter(None, map(state.tables.versions.find, names.intersection(live)))
    wants = (None if job is None else state.tables.job_keys.wants(job.id)) or Wants()
    for version in versions:
        for worker_id in active_workers(state, version):
            worker = state.tables.workers[worker_id].spec
            if spec.queue not in worker.queues and "*" not in worker.queues:
                continue
            if spec.name not in worker.tasks or not meets_requirements(worker.labels, wants):
                continue
            if release_of(wants) or standing_of(state, worker.labels) is not Standing.UNDEPLOYED:
                yield worker_id
