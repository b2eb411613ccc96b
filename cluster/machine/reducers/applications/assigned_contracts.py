"""Gives a contract to a job that comes without one, such as a job from an HTTP caller.

The job gets its task's contract in the version that is current when the job is submitted. A later
release must fit that contract, like the contract of a job from the SDK.

A follow-up job has the contract of the code that called `task.job(...)`, if there is one. A step
that reads earlier results must fit each release that has run one of those steps, or that was
current when an awaited event arrived.
"""

from msgspec.structs import replace

from cluster.machine.state import State
from cluster.machine.stored.applications.rows import LaneOwner, Version, application_of
from cluster.machine.stored.applications.standing import current_versions
from cluster.machine.stored.jobs.rows import Callback, JobGroup, JobSpec
from quorate.wire.contracts import assigned_text

LANES_CACHED = 10_000
NO_ARGUMENTS = b"{"


def lane_owner(state: State, spec: JobSpec) -> LaneOwner:
    """The result is empty if no application has the task, or if several disagree about it."""
    tables = state.tables
    known = tables.applications.lane_owners
    if tables.applications.lane_owners_basis != tables.versions.writes or len(known) > LANES_CACHED:
        tables.applications.lane_owners_basis = tables.versions.writes
        known.clear()
    lane = spec.queue, spec.name
    if lane not in known:
        known[lane] = _find_owner(state, *lane)
    return known[lane]


def lane_application(state: State, spec: JobSpec) -> str:
    """Return the application of `lane_owner`, or else one whose first canary has the task in that
    queue, or ""."""
    if version := lane_owner(state, spec).version:
        return application_of(version)
    tables = state.tables
    new_names = (row.name for row in tables.applications.rows() if not row.current)
    canaries = (each for name in new_names for each in tables.versions.of(name))
    return next((each.application for each in canaries if each.has_lane(spec.queue, spec.name)), "")


def _find_owner(state: State, queue: str, task: str) -> LaneOwner:
    found = (
        _current_with_lane(state, each, queue, task) for each in state.tables.applications.by_name
    )
    versions = [*filter(None, found)]
    at_home = [each for each in versions if each.outline.tasks[task].queue == queue]
    versions = sorted(at_home or versions, key=lambda each: each.name)
    contracts = {each.outline.tasks[task].contract for each in versions}
    if len(contracts) != 1:
        return LaneOwner()
    return LaneOwner(versions[0].name, assigned_text(contracts))


def _current_with_lane(state: State, application: str, queue: str, task: str) -> Version | None:
    versions = filter(None, map(state.tables.versions.find, current_versions(state, application)))
    return next((each for each in versions if each.has_lane(queue, task)), None)


def with_current_contract(state: State, spec: JobSpec) -> JobSpec:
    if spec.contract or not state.tables.applications.by_name:
        return spec
    contract = lane_owner(state, spec).contract
    return replace(spec, contract=contract) if contract else spec


def group_with_contract(state: State, group: JobGroup) -> JobGroup:
    spec = with_current_contract(state, group.spec)
    return group if spec is group.spec else replace(group, spec=spec)


def callback_with_contracts(state: State, callback: Callback | None) -> Callback | None:
    """Assign contracts to a chain of follow-up jobs, as far as they have arguments."""
    if callback is None or not state.tables.applications.by_name:
        return callback
    has_arguments = callback.opening != NO_ARGUMENTS
    return replace(
        callback,
        spec=with_current_contract(state, callback.spec) if has_arguments else callback.spec,
        on_success=callback_with_contracts(state, callback.on_success),
        on_failure=callback_with_contracts(state, callback.on_failure),
    )
