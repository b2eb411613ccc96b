"""Applies the commands that store versions, and switch an application from one to another."""

from collections.abc import Collection, Sequence
from typing import Any

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_15, LEVEL_16, LEVEL_17
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.applications import releases
from cluster.machine.reducers.applications.own_calls import follow_versions
from cluster.machine.reducers.applications.resource_type import forget_application
from cluster.machine.reducers.registry import REDUCERS, reduces
from cluster.machine.reducers.schedules.definition_reducers import put_refusal
from cluster.machine.reducers.schedules.following_runs import (
    note_changed_contract,
    note_stopped_schedule,
)
from cluster.machine.state import State
from cluster.machine.stored.applications.commands import (
    AdmitCanary,
    Change,
    ChooseGraphs,
    CountAttempts,
    DeleteApplication,
    DeployRelease,
    PinVersion,
    PromoteRelease,
    ReadKind,
    RetireReleases,
    StoreVersion,
    SwitchVersion,
)
from cluster.machine.stored.applications.rows import (
    RANKS_REMEMBERED,
    Application,
    ChosenGraph,
    Deploy,
    Version,
)
from cluster.machine.stored.applications.standing import current_versions
from cluster.machine.stored.applications.tables import (
    BYTES_MAX,
    BYTES_SHARE,
    DEPLOYS_MAX,
    IDLE_VERSIONS_MAX,
    ChosenGraphs,
)
from cluster.machine.stored.hooks.commands import PutRule
from cluster.machine.stored.hooks.tables import Rules
from cluster.machine.stored.schedules.commands import PutSchedule
from cluster.machine.stored.tasks.commands import PutDeclaration
from cluster.machine.stored.tasks.tables import Declarations
from cluster.machine.stored.templates import rows as templates_rows
from cluster.machine.stored.templates import tables as templates_tables
from cluster.machine.stored.templates.commands import StoreTemplate
from cluster.machine.stored.templates.tables import Templates
from quorate.wire.applications import VERSION_LABEL

CHANGES_PER_YIELD = 16
QUEUES_MAX = 2_000  # in `served` and `allowed`; some programs name a queue after each machine


def workers_of(state: State, version_name: str) -> Collection[int]:
    """Return the ids of a version's registered workers, including those that are draining."""
    return state.tables.workers.labels.values(VERSION_LABEL).get(version_name, ())


def is_in_use(state: State, application: str) -> bool:
    return any(workers_of(state, each.name) for each in state.tables.versions.of(application))


def widened(old: Version, new: Version) -> Version:
    """Return a stored version with the queues of another worker that has announced it."""
    allowed = _merged(old.allowed, new.allowed) if old.allowed and new.allowed else ()
    return replace(old, served=_merged(old.served, new.served), allowed=allowed)


def _merged(old: Sequence[str], new: Sequence[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys((*old, *new)))[-QUEUES_MAX:]


@reduces(StoreVersion)
def store_version(state: State, command: StoreVersion, effects: Effects) -> Result:
    applications, versions, new = state.tables.applications, state.tables.versions, command.row
    if (old := versions.find(new.name)) is not None:
        wider = widened(old, new)
        versions.put(wider)
        if command.private:
            _add_private_queues(state, old, wider.served, command.private)
        return DONE
    if not new.application or not new.manifest:
        return Rejected.UNKNOWN
    has_room = applications.has_room(state, new.application) and versions.has_room(state, new.name)
    if not has_room or not versions.bytes.has_room(
        state, prefix_owner(new.name), new.size, limit=BYTES_MAX, share=BYTES_SHARE
    ):
        return Rejected.FULL
    row = applications.find(new.application) or Application(new.application)
    ranks = dict(row.dropped_ranks)
    rank = ranks.pop(new.id, row.last_rank + 1)
    before = versions.of(row.name)
    for dropped in _versions_to_drop(state, row):
        versions.drop(dropped.name)
        if state.level >= LEVEL_15:
            ranks[dropped.id] = dropped.rank
    versions.put(replace(new, rank=rank, created_ms=state.now_ms))
    if state.level >= LEVEL_17:
        follow_versions(state, before, versions.of(row.name))
    row = replace(row, dropped_ranks=tuple(ranks.items())[-RANKS_REMEMBERED:])
    applications.put(replace(row, last_rank=max(rank, row.last_rank), version=row.version + 1))
    return DONE


def is_switched_to(row: Application, version: Version) -> bool:
    """Return whether the version is current, with task defaults in all its workers' queues."""
    return (version.name, version.served) == (row.current, row.served)


def _add_private_queues(
    state: State, old: Version, served: tuple[str, ...], private: Sequence[str]
) -> None:
    row = state.tables.applications.find(old.application)
    if row is None or not is_switched_to(row, old):
        return
    prefix = f"{prefix_owner(row.name)}."
    dropped = {queue.removeprefix(prefix) for queue in set(old.served).difference(served)}
    kept = [queue for queue in row.private if queue not in dropped]
    row = replace(row, served=served, private=_merged(kept, private), version=row.version + 1)
    state.tables.applications.put(row)


def _versions_to_drop(state: State, row: Application) -> list[Version]:
    """Return the oldest idle versions, except the last that knows an unfinished job's task."""
    versions = state.tables.versions.of(row.name)
    in_use = {row.current, row.pinned, *row.pools, *(each.kept_for for each in row.owned)}
    idle = [
        each for each in versions if each.name not in in_use and not workers_of(state, each.name)
    ]
    oldest = idle[IDLE_VERSIONS_MAX:]
    if not oldest or state.level < LEVEL_15:
        return oldest
    lanes = {each.lane for each in state.tables.specs.values() if each.jobs}
    needed = {next((each.name for each in versions if each.has_lane(*lane)), "") for lane in lanes}
    if state.level >= LEVEL_16:
        needed |= _fullest_versions(row, versions)
        if row.releases:  # The pools' versions show whether their workers have been replaced.
            needed.update(current_versions(state, row.name)[: 1 + IDLE_VERSIONS_MAX])
    return [each for each in oldest if each.name not in needed]


def _fullest_versions(row: Application, versions: Sequence[Version]) -> set[str]:
    """Return a version of each recent release. A release may have one for each pool and for the CI
    runner, and those must not crowd out what is known about the releases before it."""
    recent = {each.name for each in row.releases[-IDLE_VERSIONS_MAX:]}
    by_size = sorted(versions, key=lambda each: (len(each.outline.tasks), each.rank))
    fullest = {each.release_name: each.name for each in by_size if each.release_name in recent}
    return {*fullest.values()}


@reduces(PinVersion)
def pin_version(state: State, command: PinVersion, effects: Effects) -> Result:
    row = state.tables.applications.find(command.name)
    if row is None or (command.to and _version_of(state, row, command.to) is None):
        return Rejected.UNKNOWN
    if row.releases and command.to:
        return Rejected.CONFLICT
    state.tables.applications.put(replace(row, pinned=command.to, version=row.version + 1))
    return DONE


def _version_of(state: State, row: Application, name: str) -> Version | None:
    version = state.tables.versions.find(name)
    return version if version is not None and version.application == row.name else None


@reduces(DeleteApplication)
def delete_application(state: State, command: DeleteApplication, effects: Effects) -> Result:
    if state.tables.applications.find(command.name) is None:
        return Rejected.UNKNOWN
    if is_in_use(state, command.name):
        return Rejected.IN_USE
    forget_application(state, command.name)
    return DONE


@reduces(CountAttempts)
def count_attempts(state: State, command: CountAttempts, effects: Effects) -> Result:
    if (row := state.tables.versions.find(command.name)) is not None:
        completed, failed = row.completed + command.completed, row.failed + command.failed
        state.tables.versions.put(replace(row, completed=completed, failed=failed))
    return DONE


@reduces(ChooseGraphs)
def choose_graphs(state: State, command: ChooseGraphs, effects: Effects) -> Result:
    """Record the choice, and forget the choices for runs that are no longer kept."""
    table, workflows = state.tables[ChosenGraphs], state.tables.workflows.by_id
    table.load(map(ChosenGraph, command.workflow_ids))
    withdrawn = set[int]() if command.is_chosen else {*command.workflow_ids}
    for workflow_id in [*table.by_id]:
        if workflow_id in withdrawn or workflow_id not in workflows:
            del table.by_id[workflow_id]
    return DONE


# -- releases --------------------------------------------------------------------------------------


@reduces(PromoteRelease)
@reduces(DeployRelease)
def deploy_release(state: State, command: DeployRelease, effects: Effects) -> Yielding[Result]:
    applications = state.tables.applications
    row = applications.find(command.name)
    version = state.tables.versions.find(command.switch.to)
    if row is None or version is None:
        return Rejected.UNKNOWN
    before = _release_states(state, row)
    if isinstance(command, PromoteRelease):
        states = releases.after_promotion(before, version.release_name)
    else:
        states = releases.after_deploy(before, version.release_name)
    result = yield from switch_version(state, command.switch, effects)
    if isinstance(result, Rejected):
        return result
    row = replace(applications.by_name[row.name], accepted=command.accepted)
    return _record_releases(state, row, states)


@reduces(AdmitCanary)
def admit_canary(state: State, command: AdmitCanary, effects: Effects) -> Result:
    if (row := state.tables.applications.find(command.name)) is None:
        return Rejected.UNKNOWN
    states = _release_states(state, row)
    if states.get(command.release) == "current" or (not states and state.level < LEVEL_16):
        return Rejected.CONFLICT
    return _record_releases(state, row, releases.after_canary(states, command.release))


@reduces(RetireReleases)
def retire_releases(state: State, command: RetireReleases, effects: Effects) -> Result:
    row = state.tables.applications.find(command.name)
    if row is None or not row.releases:
        return Rejected.UNKNOWN
    states = _release_states(state, row)
    for release in command.releases:
        if states.get(release) in (None, "current"):
            return Rejected.CONFLICT
        states[release] = "retired"
    return _record_releases(state, row, states)


def _release_states(state: State, row: Application) -> releases.States:
    return releases.recorded_states(row, state.tables.versions.of(row.name))


def _record_releases(state: State, row: Application, states: releases.States) -> Result:
    listed = releases.as_releases(states, state.tables.versions.of(row.name))
    state.tables.applications.put(replace(row, releases=listed, pinned="", version=row.version + 1))
    return DONE


# -- switching -------------------------------------------------------------------------------------


def stamp_of(state: State, kind: ReadKind, name: str) -> int:
    """Return a number that changes when this row does, or 0 if the row does not exist."""
    tables = state.tables
    if kind == "template":
        template = tables[Templates].find(name)
        return 0 if template is None else 1 + template.changed_ms + template.active
    if kind == "schedule":
        schedule = tables.schedules.get(name)
        return 0 if schedule is None else 2 * int(schedule.version) + bool(schedule.paused)
    row = tables[Rules].find(name) if kind == "rule" else tables[Declarations].find(name)
    return 0 if row is None else row.version


@reduces(SwitchVersion)
def switch_version(state: State, command: SwitchVersion, effects: Effects) -> Yielding[Result]:
    """Check everything that could refuse a change first, so that no change is refused later."""
    row = state.tables.applications.find(command.name)
    version = None if row is None else _version_of(state, row, command.to)
    if row is None or version is None:
        return Rejected.UNKNOWN
    changes = [_with_next_occurrence(state, each) for each in command.changes]
    if refusal := _refusal(state, row, command, changes):
        return refusal
    deploys = row.deploys
    if version.name != row.current:
        deploys = (*deploys, Deploy(version.id, version.release, state.now_ms))[-DEPLOYS_MAX:]
    state.tables.applications.put(
        replace(
            row,
            current=version.name,
            served=command.served,
            owned=command.owned,
            deploys=deploys,
            version=row.version + 1,
            private=command.private,
            pools=command.pools,
        )
    )
    for count, change in enumerate(changes, 1):
        REDUCERS[type(change)](state, change, effects)
        if count % CHANGES_PER_YIELD == 0:
            yield
    declared = {
        each.stored_as for each in row.owned if each.kind == "schedule" and not each.stopped_ms
    }
    for each in command.owned:
        if each.kind == "schedule" and each.stopped_ms and each.stored_as in declared:
            note_stopped_schedule(state, each.stored_as)
        elif each.kind == "schedule" and not each.stopped_ms:
            note_changed_contract(state, each.stored_as)
    return DONE


def _with_next_occurrence(state: State, change: Change) -> Change:
    """Let a schedule whose timing is unchanged continue where it is now. It may have fired since
    the leader read it, and with many schedules one always has."""
    if isinstance(change, PutSchedule):
        old = state.tables.schedules.get(change.schedule_id)
        if old is not None and old.plan == change.plan and old.next_nominal_ms:
            fire_ms, nominal_ms = old.next_fire_ms, old.next_nominal_ms
            return replace(change, next_fire_ms=fire_ms, next_nominal_ms=nominal_ms)
    return change


def _refusal(
    state: State, row: Application, command: SwitchVersion, changes: Sequence[Change]
) -> Rejected | None:
    tables = state.tables
    if command.expected_version != row.version:
        return Rejected.STALE_VERSION
    if any(stamp_of(state, each.kind, each.name) != each.stamp for each in command.read):
        return Rejected.STALE_VERSION
    claimed = {(each.kind, each.stored_as) for each in command.owned}
    owners = {tables.applications.owners.get(each, (row.name,))[0] for each in claimed}
    if len(claimed) < len(command.owned) or owners - {row.name}:
        return Rejected.CONFLICT
    for put in (each for each in changes if isinstance(each, PutSchedule)):
        if refusal := put_refusal(state, put, tables.schedules.get(put.schedule_id)):
            return refusal
    return None if has_room_for(state, changes) else Rejected.FULL


def has_room_for(state: State, changes: Sequence[Change]) -> bool:
    tables = state.tables
    stored = [each for each in changes if isinstance(each, StoreTemplate)]
    size = sum(len(each.content) + 2 * templates_rows.ROW_BYTES for each in stored)
    limit, share = templates_tables.BYTES_MAX, templates_tables.BYTES_SHARE
    for each in stored:
        old = tables[Templates].find(each.name)
        if old and each.source not in old.tags and len(old.tags) >= templates_tables.TAGS_MAX:
            return False
        owner = prefix_owner(each.name)
        if not tables[Templates].bytes.has_room(state, owner, size, limit=limit, share=share):
            return False
    rules = [each.name for each in changes if isinstance(each, PutRule)]
    tasks = [each.name for each in changes if isinstance(each, PutDeclaration)]
    return (
        _has_rows_for(state, tables[Templates], [each.name for each in stored])
        and _has_rows_for(state, tables[Rules], rules)
        and _has_rows_for(state, tables[Declarations], tasks)
    )


def _has_rows_for(state: State, table: NamedTable[Any], names: Sequence[str]) -> bool:
    new = [name for name in names if table.find(name) is None]
    return all(
        table.usage.has_room(state, owner, len(new), limit=table.rows_max, share=table.rows_share)
        for owner in dict.fromkeys(map(prefix_owner, new))
    )
