"""Finds what one cell stores that a new shard map would affect: work, definitions and limits."""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterator
from datetime import UTC, datetime

import msgspec
from msgspec import Struct

from cluster.actors.applications.live_versions import active_workers
from cluster.actors.applications.stored_work import Kind, jobs_by_lane, stored_work
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import SubmitJobs
from cluster.machine.reducers.access.secrets import tasks_bound_to
from cluster.machine.reducers.jobs.keys.dead_holders import is_free
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.reducers.templates.versions import templates
from cluster.machine.stored.access.tables import Secrets
from cluster.machine.stored.cells.tables import HOME
from cluster.machine.stored.hooks.tables import Hooks, Rules
from cluster.machine.stored.jobs.rows import Callback, JobSpec
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.shards.rows import ShardMap
from cluster.machine.stored.shards.tables import ShardChanges
from cluster.services.access.proposing import propose
from cluster.services.applications.shard_declarations import shard_key_of, sharding_change
from cluster.services.jobs.shard_placement import Shards
from cluster.services.limits.shard_limits import declared_with_shards, sharded_subjects
from cluster.services.manifests.sharded_tasks import is_sharded_in_some_version
from cluster.services.manifests.stored_manifests import readable_manifest
from quorate.wire import shard_rules as rules
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR, given_key, is_cache_key
from quorate.wire.shard_rules import SHARDED
from quorate.wire.shards import StoredWorkView, value_in_unique_key

ITEMS_PER_STEP = 200


class Survey(Struct):
    """`tasks` has the paths to the value in each sharded task's payloads. `forbidden` describes the
    definitions and workers that would cross a shard. `limited` names the sharded tasks and queues
    with a rate or concurrency limit, and `key_limits` is a digest of the shard key's limits.
    `needs` and `alerts` name the pauses, secrets and alerts that concern sharded tasks.
    `ticket` is that of the change whose keys the cell was holding back, or 0.
    `moving_budgets` has the values that have spent from a budget here, and would move."""

    tasks: dict[str, list[list[str]]]
    forbidden: list[str]
    limited: list[str]
    key_limits: bytes
    stored_work: list[StoredWorkView]
    needs: list[str]
    alerts: list[str]
    ticket: int = 0
    moving_budgets: list[str] = []


async def survey_cell(node: NodeParts, new_map: ShardMap) -> Survey:
    change = node.raft.state.tables[ShardChanges].current
    if change is not None:  # This waits for the submissions that were admitted before the change.
        await propose(node, SubmitJobs([]))
    survey = await TimeSlicer(node.clock).run(_survey(node, new_map))
    survey.ticket = 0 if change is None else change.ticket
    return survey


def _survey(node: NodeParts, new_map: ShardMap) -> Yielding[Survey]:
    shards = Shards(node, new_map)
    state = node.raft.state
    tasks = {
        task: [[*path] for path in paths]
        for task, variant in declared_with_shards(node, shards.key)
        if (paths := rules.sharded_paths(variant.options, shards.key))
    }
    forbidden = []
    for subject, fault in _faults_of_definitions(node, shards):
        if fault:
            forbidden.append(f"{subject}: {fault}")
        yield
    forbidden += _workers_without_shards(node, shards)
    forbidden += _releases_that_disagree(node, shards)
    limits = (views.limit(state, each) for each in sorted(sharded_subjects(node, shards.key)))
    limited = [f"{each.kind} {each.name}" for each in limits if each.concurrency or each.rate.count]
    key_limits = yield from _digest_of_key_limits(node, shards.key)
    work = yield from _stored_work(node, shards, sorted(tasks))
    needs = [*_pauses(node, shards, tasks), *_secrets(node, tasks)]
    alerts = [*_alerts(node, shards)]
    budgets = yield from _moving_budgets(node, shards)
    return Survey(
        tasks=tasks,
        forbidden=forbidden,
        limited=limited,
        key_limits=key_limits,
        stored_work=work,
        needs=needs,
        alerts=alerts,
        ticket=0,
        moving_budgets=budgets,
    )


def _moving_budgets(node: NodeParts, shards: Shards) -> Yielding[list[str]]:
    state = node.raft.state
    old = shard_map(state)
    values = set[str]()
    for count, row in enumerate([*state.tables.budget_spending.rows()], 1):
        if row.name == shards.key and any(row.units.values()):
            was_here = old is None or old.cell_of(row.value) == shards.own_cell
            if was_here and shards.map.cell_of(row.value) != shards.own_cell:
                values.add(row.value)
        if count % ITEMS_PER_STEP == 0:
            yield
    return sorted(values)


def _pauses(node: NodeParts, shards: Shards, tasks: Collection[str]) -> Iterator[str]:
    controls = node.raft.state.tables.controls
    for task in sorted(controls.paused_tasks.intersection(tasks)):
        yield f"the pause of the task {task}"
    for queue in sorted(controls.paused_queues):
        if any(shards.placement_of(task, queue) == SHARDED for task in tasks):
            yield f"the pause of the queue {queue}"


def _secrets(node: NodeParts, tasks: Collection[str]) -> Iterator[str]:
    state = node.raft.state
    for name in sorted(state.tables[Secrets].by_name):
        bound = tasks_bound_to(state, name)
        if not prefix_owner(name) and any(bound is None or task in bound for task in tasks):
            yield f"the secret {name}"


def _alerts(node: NodeParts, shards: Shards) -> Iterator[str]:
    subjects = {("", ""), ("task", "*"), ("queue", "*")}
    subjects.update((each.kind, each.name) for each in sharded_subjects(node, shards.key))
    for alert in node.raft.state.tables.alerts.rows():
        if not prefix_owner(alert.name) and (alert.scope, alert.subject) in subjects:
            yield f"the alert {alert.name}"


def _faults_of_definitions(node: NodeParts, shards: Shards) -> Iterator[tuple[str, str]]:
    tables = node.raft.state.tables

    def fault_of(definition: object) -> str:
        return rules.definition_fault(definition, shards.key, shards.placement_of)

    def decoded(text: bytes) -> object:
        return rules.decoded_definition(node.data_keys.decrypt(text, ""))

    for task, variant in declared_with_shards(node, shards.key):
        if rules.sharded_paths(variant.options, shards.key):
            yield f"the task {task}", rules.task_fault(task, variant.options, shards.key)
        else:
            yield f"the task {task}", fault_of(variant.options)
    for schedule in [*tables.schedules.values()]:
        if not schedule.ended:
            yield f"the schedule {schedule.id}", fault_of([*_scheduled(node, schedule.id)])
    for kind, rows in (("rule", [*tables[Rules].rows()]), ("webhook", [*tables[Hooks].rows()])):
        for row in rows:
            if not row.tenant:
                yield f"the {kind} {row.name}", fault_of(decoded(row.job))
    for template in [*templates(node.raft.state).rows()]:
        if (version := template.version(template.active)) is not None:
            yield f"the template {template.name}", fault_of(decoded(version.content))


def _scheduled(node: NodeParts, schedule_id: str) -> Iterator[JobSpec]:
    """Yields the jobs that a schedule starts."""
    tables = node.raft.state.tables
    if (schedule := tables.schedules.get(schedule_id)) is None:
        return
    workflow = tables.schedule_workflows.find(schedule_id)
    if workflow is None:
        yield schedule.spec
    for step in () if workflow is None else workflow.steps:
        if step.has_job:
            yield step.spec
            yield from _follow_ups(step.undo, step.on_success, step.on_failure)
    if (links := tables.schedule_links.find(schedule_id)) is not None:
        yield from _follow_ups(links.on_success, links.on_failure)


def _follow_ups(*callbacks: Callback | None) -> Iterator[JobSpec]:
    for each in filter(None, callbacks):
        yield each.spec
        yield from _follow_ups(each.on_success, each.on_failure)


def _workers_without_shards(node: NodeParts, shards: Shards) -> Iterator[str]:
    if shards.own_cell == HOME or shards.own_cell not in shards.map.cells:
        return
    state = node.raft.state
    owners = {variant.application for _, variant in declared_with_shards(node, shards.key)}
    for application in sorted(owners):
        for version in state.tables.versions.of(application):
            is_live = any(active_workers(state, version))
            if is_live and shard_key_of(readable_manifest(node, version)) != shards.key:
                yield (
                    f"the workers of {application}, release {version.release_name}: Their code "
                    "lacks shard_by. Stop them."
                )


def _releases_that_disagree(node: NodeParts, shards: Shards) -> Iterator[str]:
    if shards.map.cells == (HOME,):
        return
    state = node.raft.state
    for row in state.tables.applications.rows():
        for version in () if prefix_owner(row.name) else state.tables.versions.of(row.name):
            is_canary = row.state_of(version.release_name) == "canary"
            if not (is_canary or any(active_workers(state, version))):
                continue
            manifest = readable_manifest(node, version)
            is_sharded = shard_key_of(manifest) == shards.key
            if is_sharded and (change := sharding_change(node, row, manifest, shards.key)):
                yield (
                    f"the release {version.release_name} of {row.name}: {change}. Promote that "
                    "release, or retire it and stop its workers."
                )


def _digest_of_key_limits(node: NodeParts, key: str) -> Yielding[bytes]:
    digest = 0
    for count, row in enumerate([*node.raft.state.tables.limits.rows()], 1):
        if row.kind == "key" and row.name == key:
            settings = msgspec.structs.replace(row, paused_ms=min(row.paused_ms, 1), note="")
            digest ^= int.from_bytes(hashlib.sha256(msgspec.msgpack.encode(settings)).digest())
        if count % ITEMS_PER_STEP == 0:
            yield
    return digest.to_bytes(32)


def _stored_work(
    node: NodeParts, shards: Shards, tasks: list[str]
) -> Yielding[list[StoredWorkView]]:
    state = node.raft.state

    def is_sharded(queue: str, task: str) -> bool:
        return shards.placement_of(task, queue) == SHARDED

    jobs = Counter[str]()
    for (queue, task), count in jobs_by_lane(state).items():
        jobs[task] += count * is_sharded(queue, task)
    for work in stored_work(state, node.ready, Kind.RUN, Kind.STEP, Kind.FOLLOW_UP):
        if work is not None and work.kind is not Kind.RUN and is_sharded(*work.call.lane):
            jobs[work.call.lane[1]] += len(work.job_ids) or 1
        yield
    dead = Counter[str]()
    for count, letter in enumerate([*state.tables.dead.values()], 1):
        spec = letter.job.spec_row.spec
        dead[spec.name] += is_sharded(spec.queue, spec.name)
        if count % ITEMS_PER_STEP == 0:
            yield
    kept_keys, kept_until = yield from _kept_keys(node, shards, {*tasks})
    stranded = yield from _stranded_jobs(node, shards)
    found = (
        StoredWorkView(
            task=task,
            unfinished_jobs=jobs[task],
            dead_letters=dead[task],
            kept_keys=kept_keys[task],
            stranded=stranded[task],
            kept_until=kept_until.get(task),
        )
        for task in sorted({*tasks, *stranded})
    )
    return [each for each in found if each != StoredWorkView(each.task)]


def _kept_keys(
    node: NodeParts, shards: Shards, tasks: set[str]
) -> Yielding[tuple[Counter[str], dict[str, datetime]]]:
    """Counts the unique keys that have outlived their jobs and would move, and finds when each
    task's last one expires."""
    counts, until_ms = Counter[str](), Counter[str]()
    for part in node.raft.state.tables.uniques.items_in_parts() if tasks else ():
        for stored, record in part:
            key, _, task = stored.rpartition("\n")
            if not record.expires_ms or task not in tasks or is_cache_key(stored):
                continue
            if is_free(node.raft.state, record):
                continue
            queue, is_scoped, in_queue = key.partition(SCOPE_SEPARATOR)
            if is_scoped and node.data_keys.owner_of(queue) != NO_TENANT:
                continue
            if shards.map.cell_of(value_in_unique_key(in_queue or key)) != shards.own_cell:
                counts[task] += 1
                until_ms[task] = max(until_ms[task], record.expires_ms)
        yield
    return counts, {task: datetime.fromtimestamp(ms / 1000, UTC) for task, ms in until_ms.items()}


def _stranded_jobs(node: NodeParts, shards: Shards) -> Yielding[Counter[str]]:
    """Counts the unfinished jobs that their unique key would no longer find. A task that a rollback
    has removed counts too, because its release may return."""
    state = node.raft.state
    lanes = {
        (queue, task)
        for queue, task in jobs_by_lane(state)
        if shards.placement_of(task, queue) == SHARDED
        or is_sharded_in_some_version(node, task, shards.key)
    }
    counts = Counter[str]()
    for work in stored_work(state, node.ready, Kind.JOB, lanes=lanes):
        if work is not None and work.job is not None and _is_stranded(node, shards, work.job):
            counts[work.call.lane[1]] += 1
        yield
    return counts


def _is_stranded(node: NodeParts, shards: Shards, job: Job) -> bool:
    stored = "" if job.extra is None else job.extra.unique_key
    if not stored or is_cache_key(stored):
        return False
    spec = job.spec_row.spec
    if node.data_keys.owner_of(spec.queue) != NO_TENANT:
        return False
    placement, value = shards.of_stored(spec, node.raft.state.tables.job_keys.of(job.id))
    if placement != SHARDED and not value:
        return False
    is_refused = rules.value_fault(spec.name, shards.key, value, given_key(spec.queue, stored))
    return bool(is_refused) or shards.map.cell_of(value) != shards.own_cell
