"""Migrates waiting jobs, dead letters and schedules to a chosen version of their template.

Jobs are migrated in batches, starting with those that run next. Each job changes atomically, and
repeating the request continues with the remaining jobs.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import TenantsMixed, tenant_of
from cluster.actors.proposals.audit_context import single_audit_entry
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import PerJobCodes, Rejected
from cluster.machine.reducers.jobs.edit_pending_jobs import (
    CurrentDefinition,
    current_definition,
    spec_of,
)
from cluster.machine.stored.jobs.commands import HoldJobs, Remade, RemakeJobs
from cluster.machine.stored.jobs.rows import Callback, JobSpec, KeySet, Needs
from cluster.machine.stored.jobs.tables.notes import decode_notes
from cluster.machine.stored.templates.rows import Template, TemplateVersion
from cluster.machine.views import JobFilter, ScheduleView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.queue_scope import queue_access_error, restrict_to_visible
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.jobs.admission import reserve_job_quota
from cluster.services.jobs.declared_task_defaults import needs_payload, with_defaults
from cluster.services.jobs.description_and_metadata import notes_of
from cluster.services.jobs.job_options import PRIORITIES, request_fields
from cluster.services.jobs.keys_and_worker_requirements import keys_of
from cluster.services.jobs.lookup_and_listing import live_ids, matching_specs
from cluster.services.jobs.request_to_job_groups import check_payload, single_job_group
from cluster.services.jobs.shard_placement import require_unsharded
from cluster.services.jobs.submitting_job import with_parent_of
from cluster.services.schedules.callback_and_lock_conversion import decrypt_schedule
from cluster.services.schedules.create_and_update import VersionPrecondition, partial_update, update
from cluster.services.schedules.inherited_task_options import changed_options
from cluster.services.schedules.render import schedule_definition
from cluster.services.template_filling.filling import (
    check_expanded_size,
    decrypted_content,
    decrypted_text,
    filled_request,
    read_content,
    template_tag,
)
from cluster.services.templates.replay_checks import ReplayChecks
from cluster.services.templates.validation import decode_request
from cluster.settings import Settings
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.parsing.encoded_attributes import (
    argument_mark_of,
    parse_unique_key,
    split_traceparent,
    with_argument_mark,
)
from quorate.wire.parsing.stored_secret_references import TEXT
from quorate.wire.template_parameters import (
    PARAM,
    VALUE,
    Unfit,
    extract_parameters,
    fill_parameters,
    find_placeholders,
    resolve_parameters,
)
from quorate.wire.templates import LeftAlone, TemplateContent, kind_of

PART_JOBS, HELD_JOBS = 500, 2_000  # The most jobs changed, or held, per log entry.
JOBS_MAX = 50_000  # The most jobs that one request changes.
# Jobs are held for at most HOLD_MS plus their number divided by JOBS_PER_MS, which allows for a
# busy leader.
HOLD_MS, JOBS_PER_MS = 5_000, 2
SCANNED_MAX = 1_000_000
SKIPPED_REPORTED_MAX = 100
SCHEDULES_AT_ONCE = 500
YIELD_EVERY = 8  # The jobs processed between chances to yield to the event loop.
# These rejections mean that the job changed concurrently. They are not reported.
CONCURRENT_CHANGE_REJECTIONS = frozenset(
    (Rejected.FINISHED, Rejected.UNKNOWN_JOB, Rejected.NOT_READY, Rejected.STALE_VERSION)
)


class MigrationResult:
    """The counts of what a migration changed, and the items that it had to skip."""

    def __init__(self) -> None:
        self.pending = self.replayed = self.schedules = self.skipped_count = self.running = 0
        self.skipped: list[LeftAlone] = []
        self.more = False

    def skip(self, kind: str, name: str, reason: str) -> None:
        self.skipped_count += 1
        if len(self.skipped) < SKIPPED_REPORTED_MAX:
            self.skipped.append(LeftAlone(kind, name, reason))


class MigrationTarget(NamedTuple):
    """The target version of a migration. `label` is the template's name as the caller knows it."""

    row: Template
    version: TemplateVersion
    label: str


def failed_since_ms(row: Template, number: int) -> int:
    """Returns the time from which a rollback to template version `number` replays dead letters:
    when that version last stopped being active. If it never was active before, returns when the
    most recent other version was activated.
    """
    activations = [*row.activations]
    while activations and activations[-1].number == number:
        activations.pop()  # Ignore the activation that is being requested.
    since_ms = activations[-1].at_ms if activations else 0
    for position, each in enumerate(activations):
        if each.number == number:
            since_ms = activations[position + 1].at_ms
    return since_ms


class TemplateMigration:
    """Migrates jobs and schedules to the chosen version, for one request."""

    def __init__(self, node: NodeParts, target: MigrationTarget, checks: ReplayChecks) -> None:
        self._node, self._target, self._checks = node, target, checks
        self._slicer = TimeSlicer(node.clock)
        last, number = target.row.versions[-1].number, target.version.number
        self._tag = template_tag(target.label, number)
        others = (n for n in range(1, last + 1) if n != number)
        self._tags = {template_tag(target.label, n): n for n in others}
        self._text = decrypted_text(node, target.row, target.version)
        self._content = read_content(self._text)
        self._converters: dict[int, VersionConverter | str] = {}
        # Cache by spec, because thousands of jobs share a few specs.
        self._numbers: dict[JobSpec, int] = {}
        self._specs: dict[tuple[JobSpec, JobSpec], JobSpec] = {}
        self._held, self._held_until_ms = set[int](), 0
        self.done = MigrationResult()

    async def pending(self) -> None:
        """Migrates the pending jobs and the schedules."""
        if not self._tags:
            return
        job_filter = restrict_to_visible(JobFilter("pending", tags=frozenset(self._tags)))
        kinds = await matching_specs(self._node, job_filter)
        ids = await live_ids(self._node, job_filter, kinds, 0, SCANNED_MAX)
        ids = ids[::-1]
        if len(ids) > PART_JOBS:
            await self._hold(ids[:JOBS_MAX])
        self.done.pending += await self._migrate_jobs(ids)
        await self._release()
        if kind_of(self._content) == "schedule":
            await self._migrate_schedules()

    async def preview_failed(self) -> None:
        """Adds the durable functions that `failed` would replay to the preview of the checks."""
        functions = self._node.raft.state.tables.functions.by_job
        ids = [each for each in await self._dead_letters() if each in functions]
        for start in range(0, len(ids), PART_JOBS):
            await self._command(ids[start : start + PART_JOBS], self._checks.add_to_preview)

    async def _dead_letters(self) -> list[int]:
        since_ms = failed_since_ms(self._target.row, self._target.version.number)
        job_filter, ids = (
            restrict_to_visible(JobFilter("failed", tags=frozenset(self._tags))),
            list[int](),
        )
        for part in (
            views.scan_dead_letters(self._node.raft.state, job_filter) if self._tags else ()
        ):
            ids += [each.id for each in part if each.finished_ms >= since_ms]
            await self._slicer.step()
        return ids[::-1]

    async def failed(self) -> None:
        """Migrates and replays the dead letters that failed while another version was active."""
        ids = await self._dead_letters()
        for start in range(0, len(ids), PART_JOBS):
            part_ids = ids[start : start + PART_JOBS]
            try:
                async with reserve_job_quota(self._node, len(part_ids)):
                    self.done.replayed += await self._migrate_jobs(part_ids)
            except ProblemError as problem:
                if problem.code != "quota_exceeded":
                    raise
                for job_id in part_ids:
                    self.done.skip("job", str(job_id), problem.detail)

    async def running(self) -> None:
        """Counts the running jobs of other versions. They keep their version even when retried,
        which a user who rolls back needs to know."""
        if not self._tags:
            return
        job_filter = restrict_to_visible(JobFilter("running", tags=frozenset(self._tags)))
        kinds, state = await matching_specs(self._node, job_filter), self._node.raft.state
        ids = await live_ids(self._node, job_filter, kinds, 0, SCANNED_MAX)
        specs = [spec_of(state, job_id) for job_id in ids]
        self.done.running = sum(spec is not None and self._is_same_tenant(spec) for spec in specs)

    async def _hold(self, ids: list[int]) -> None:
        """Keeps these jobs from starting with the old version while thousands are being
        migrated."""
        self._held_until_ms = self._node.clock.now_ms() + HOLD_MS + len(ids) // JOBS_PER_MS
        state = self._node.raft.state
        for start in range(0, len(ids), HELD_JOBS):
            part = ids[start : start + HELD_JOBS]
            if not PRINCIPAL.get().tenant:
                part = [
                    i for i in part if (spec := spec_of(state, i)) and self._is_same_tenant(spec)
                ]
            result: PerJobCodes = await propose(self._node, HoldJobs(part, self._held_until_ms))
            self._held.update(i for i, code in zip(part, result.codes, strict=True) if not code)

    async def _release(self) -> None:
        """Releases the held jobs that could not be migrated."""
        still_held = sorted(self._held)
        for start in range(0, len(still_held), HELD_JOBS):
            part = still_held[start : start + HELD_JOBS]
            await propose(self._node, HoldJobs(part, 0, self._held_until_ms))

    # -- jobs ------------------------------------------------------------------------------------

    async def _migrate_jobs(self, ids: list[int]) -> int:
        """Migrates these jobs in batches, and returns how many were changed."""
        changed = 0
        multipart_count = len(ids) if len(ids) > PART_JOBS else 0
        with single_audit_entry(multipart_count) as report_count:
            for start in range(0, len(ids), PART_JOBS):
                if self.done.pending + self.done.replayed + changed >= JOBS_MAX:
                    self.done.more = True
                    break
                part = ids[start : start + PART_JOBS]
                command = await self._command(part, self._checks.require_confirmed)
                if not command.jobs:
                    continue
                # After a failover, the request starts again on the new leader.
                result: PerJobCodes = await propose(self._node, command)
                report_count(result.codes)
                changed += result.codes.count(0)
                for job_id, code in zip(command.job_ids, result.codes, strict=True):
                    if not code:
                        self._held.discard(job_id)
                    elif code not in CONCURRENT_CHANGE_REJECTIONS:
                        why = problem_from_rejection(Rejected(code)).detail
                        self.done.skip("job", str(job_id), why)
        return changed

    async def _command(self, ids: list[int], on_replay: Callable[[Remade], None]) -> RemakeJobs:
        jobs, specs = list[Remade](), dict[JobSpec, int]()
        now_ms = self._node.clock.now_ms()
        for count, job_id in enumerate(ids):
            if count % YIELD_EVERY == 0:
                await self._slicer.step()
            job = current_definition(self._node.raft.state, job_id)
            if job is None or not self._is_same_tenant(job.spec):
                continue
            try:
                remade = self._new_definition(job_id, job, specs, now_ms)
                if job_id in self._node.raft.state.tables.dead:
                    self._checks.require_served([*specs][remade.spec])
                    on_replay(remade)
                jobs.append(remade)
            except (Unfit, ProblemError) as error:
                self.done.skip("job", str(job_id), _reason_of(error))
        return RemakeJobs(jobs, [*specs])

    def _new_definition(
        self, job_id: int, job: CurrentDefinition, specs: dict[JobSpec, int], now_ms: int
    ) -> Remade:
        before = decrypt_payload(self._node, job.payload)
        migrated = self._converter_for(job.spec).job(job, before, now_ms, self._node)
        spec = self._specs.get((migrated.spec, job.spec))
        if spec is None:
            spec = self._specs[migrated.spec, job.spec] = _migrated_spec(migrated.spec, job.spec)
        text, _ = split_traceparent(before)
        payload: bytes | None = (
            with_argument_mark(migrated.payload, argument_mark_of(text)) + before[len(text) :]
        )
        if spec.name == job.spec.name and _is_same(migrated.payload, text):
            payload = None
        spec_index = specs.setdefault(spec, len(specs))
        notes = migrated.notes
        if notes is not None:
            notes = with_parent_of(notes, decode_notes(job.notes))
        return Remade(
            job_id=job_id,
            before=job.version,
            spec=spec_index,
            payload=payload,
            keys=migrated.keys,
            unique_key=_new_unique_key(job, spec),
            is_held=job_id in self._held,
            notes=notes,
        )

    def _converter_for(self, spec: JobSpec) -> VersionConverter:
        """Returns the converter for the version that created this spec. Raises ProblemError if that
        version cannot be migrated."""
        number = self._numbers.get(spec)
        if number is None:
            number = next(self._tags[tag] for tag in spec.tags if tag in self._tags)
            self._numbers[spec] = number
        converter = self._converters.get(number)
        if converter is None:
            version = self._target.row.version(number)
            old_tag = template_tag(self._target.label, number)
            converter = f"{old_tag} is no longer kept, so its parameters are not known"
            if version is not None:
                content = decrypted_content(self._node, self._target.row, version)
                new_converter = VersionConverter(
                    MigrationVersions(content, self._content, (old_tag, self._tag), self._text)
                )
                converter = new_converter.problem or new_converter
            self._converters[number] = converter
        if isinstance(converter, str):
            raise ProblemError("conflict", converter)
        return converter

    def _is_same_tenant(self, spec: JobSpec) -> bool:
        """Returns whether the job is of the same tenant as the template. Operators see the jobs of
        all tenants, and a tenant may have a template of the same name or use this one itself."""
        if PRINCIPAL.get().tenant:
            return True
        template_queue = getattr(self._content, kind_of(self._content)).get("queue") or "default"
        return not isinstance(template_queue, str) or tenant_of(spec.queue) == tenant_of(
            template_queue
        )

    # -- schedules -------------------------------------------------------------------------------

    async def _migrate_schedules(self) -> None:
        after_id, visible_queues = "", PRINCIPAL.get().visible_queues
        while found := views.schedules(
            self._node.raft.state, after_id, SCHEDULES_AT_ONCE, visible_queues
        ):
            for view in found:
                await self._slicer.step()
                if not self._tags.keys().isdisjoint(view.spec.tags) and self._is_same_tenant(
                    view.spec
                ):
                    await self._migrate_schedule(view)
            after_id = found[-1].id

    async def _migrate_schedule(self, view: ScheduleView) -> None:
        try:
            definition = decode_value(
                encode_json(schedule_definition(decrypt_schedule(self._node, view)))
            )
            request = self._converter_for(view.spec).schedule(definition, self._node.settings)
            names = changed_options(view, request) | {*(self._content.schedule or ())}
            requested = partial_update(self._node, view, request, names)
            await update(
                self._node,
                view.id,
                lambda _: requested,
                VersionPrecondition(view.version, True),
            )
            self.done.schedules += 1
        except (Unfit, ProblemError) as error:
            self.done.skip("schedule", without_tenant(view.id), _reason_of(error))
        except TenantsMixed as error:
            self.done.skip("schedule", without_tenant(view.id), str(error))


def _migrated_spec(spec: JobSpec, before: JobSpec) -> JobSpec:
    """Checks a job's new queue, and returns the new spec with the old creator. Raises
    ProblemError."""
    if (problem := queue_access_error(spec.queue)) is not None:
        raise problem
    if tenant_of(spec.queue) != tenant_of(before.queue):
        raise ProblemError(
            "conflict",
            "the job cannot move to the new template version, because that version's queue "
            "belongs to another tenant",
        )
    return spec.with_creator(before.created_by)


def _reason_of(error: Unfit | ProblemError) -> str:
    return f"{error.name:.64}: {error}" if isinstance(error, Unfit) else error.detail


def _is_same(payload: bytes, before: bytes) -> bool:
    return payload == before or decode_value(payload) == decode_value(before or b"null")


def _new_unique_key(job: CurrentDefinition, spec: JobSpec) -> str:
    """Returns the job's new stored unique key, or "" if it is unchanged. The stored key includes
    the task and, for queue-scoped API keys, the queue."""
    if not job.unique_key:
        return ""
    parts = parse_unique_key(job.unique_key, job.spec.queue)
    stored = parts._replace(task=spec.name, scope=parts.scope and spec.queue).stored
    return stored if stored != job.unique_key else ""


# -- convert job between versions ------------------------------------------------------------------
# Converts a job or schedule from one version of its template to another.
#
# Jobs do not store their parameter values. The values are read back from the fields where the old
# version's placeholders were.

# The start time and deadlines, which a waiting job keeps.
TIME_FIELDS = frozenset(
    ("run_at", "delay_seconds", "expires_at", "queue_timeout_seconds", "total_timeout_seconds")
)
# The fields that link a job to other jobs. A migration cannot change them.
LINK_FIELDS = frozenset(
    (
        *("unique_key", "on_conflict", "delay_max_seconds", "unique_ttl_seconds", "depends_on"),
        *("locks", "on_success", "on_failure"),
    )
)
JOB_FIELDS = frozenset(JobRequest.__struct_fields__) - {
    "schedule",
    "timezone",
    "traceparent",
    "logical_time",
}
NOTE_FIELDS = frozenset(("description", "metadata"))
CACHED_DEFINITIONS_MAX = 1_000
RESUBMIT_ADVICE = "if it has not started, cancel it and submit it again"
PRIORITY_NAMES = {number: name for name, number in PRIORITIES.items()}
decode_value = msgspec.json.Decoder().decode


class MigratedDefinition(NamedTuple):
    """A job's definition after the migration."""

    spec: JobSpec
    payload: bytes
    keys: KeySet | None
    notes: bytes | None  # None leaves the description and metadata unchanged.


class RequestConverter:
    """Reads parameter values from a request of the old version and fills the new version with them.
    The placeholders are located once, however many jobs there are."""

    def __init__(self, versions: MigrationVersions, kind: str, before: Any, after: Any) -> None:
        self._versions, self._kind = versions, kind
        self._old_placeholders, self._new_placeholders = (
            [*find_placeholders(before)],
            [*find_placeholders(after)],
        )
        used_parameters = {
            name: versions.new.parameters[name] for name, _ in self._new_placeholders
        }
        self._content = TemplateContent("", used_parameters, **{kind: after})
        payload = after.get("payload")
        # Parameters outside the payload usually have few distinct values, so they are the cache
        # key.
        self._option_parameters = sorted(
            {name for name, path in self._new_placeholders if path[0] != "payload"}
        )
        self._payload = (
            payload if isinstance(payload, dict | list) and PARAM not in payload else None
        )
        self._repeats = len(self._new_placeholders) > len(
            used_parameters
        )  # A parameter has several placeholders.
        self._has_notes = not NOTE_FIELDS.isdisjoint({*before, *after})
        self._cache: dict[bytes, MigratedDefinition] = {}

    def convert_request(self, fields: dict[str, Any], settings: Settings) -> Any:
        """Returns the new version's request for the old request. Raises Unfit and ProblemError."""
        return filled_request(
            self._content,
            self._versions.new_text,
            self._values(fields),
            self._versions.names[1],
            settings,
        )

    def job(self, fields: dict[str, Any], now_ms: int, node: NodeParts) -> MigratedDefinition:
        """Returns the job's new definition. Raises Unfit and ProblemError."""
        old_values, settings = self._values(fields), node.settings
        if self._payload is not None:
            values = resolve_parameters(self._content.parameters, old_values)
            option_values = encode_json([values[name] for name in self._option_parameters])
            if (cached := self._cache.get(option_values)) is not None:
                if self._repeats:
                    check_expanded_size(self._new_placeholders, values, settings)
                payload = encode_json(fill_parameters(self._payload, values))
                check_payload(payload, settings)
                # References to secrets need the full path through `filled_request`.
                if TEXT not in payload:
                    return cached._replace(payload=payload)
        given: JobRequest = decode_request("job", self.convert_request(fields, settings))
        require_unsharded(node, given, is_template=True)
        request = with_defaults(node, given)
        group = single_job_group(request, now_ms, settings)
        notes = notes_of(request) if self._has_notes else None
        migrated = MigratedDefinition(group.spec, group.payloads[0], keys_of(request), notes)
        is_shared = self._payload is not None and not needs_payload(node, given)
        if is_shared and len(self._cache) < CACHED_DEFINITIONS_MAX:
            self._cache[option_values] = migrated
        return migrated

    def _values(self, fields: dict[str, Any]) -> dict[str, Any]:
        old, names = self._versions.old, self._versions.names
        own_tags = [tag for tag in fields.get("tags") or () if tag != names[0]]
        found = extract_parameters(self._old_placeholders, fields | {"tags": own_tags})
        values = {}
        for name, path in self._new_placeholders:
            new = self._content.parameters[name]
            if name not in found and name in old.parameters:
                raise Unfit(
                    name,
                    f"{names[0]} did not put this parameter into the job, so its value is not "
                    "known",
                )
            value = found.get(name, UNSET)
            if path == ("priority",) and new.type == "string" and isinstance(value, int):
                value = PRIORITY_NAMES.get(value, value)
            if value is UNSET or (value is None and new.default is None):
                continue  # the default, if there is one
            values[name] = _as_integer(value) if new.type == "integer" else value
        return values


class MigrationVersions(NamedTuple):
    """The template versions from and to which jobs are migrated. `names` holds their job tags, such
    as `template:report@2`. `new_text` is the stored JSON of the new version.
    """

    old: TemplateContent
    new: TemplateContent
    names: tuple[str, str]
    new_text: bytes


class VersionConverter:
    """Converts jobs and schedules between two versions. If no conversion is possible, `problem`
    says why."""

    def __init__(self, versions: MigrationVersions) -> None:
        old, new, names, _ = versions
        kind, self.problem = kind_of(new), ""
        if kind_of(old) != kind:
            self.problem = f"{names[0]} is for a {kind_of(old)}, and {names[1]} for a {kind}"
            return
        trees: tuple[Any, Any] = getattr(old, kind), getattr(new, kind)
        if any(PARAM in tree or VALUE in tree for tree in trees):
            self.problem = (
                f"one of the versions has a placeholder for the whole {kind}: {RESUBMIT_ADVICE}"
            )
            return
        before, after = ({k: v for k, v in t.items() if k in JOB_FIELDS} for t in trees)
        if differing := sorted(f for f in LINK_FIELDS if before.get(f) != after.get(f)):
            detail = (
                f"the versions differ in {', '.join(differing)}, which cannot be changed for "
                "a waiting job"
            )
            self.problem = f"{detail}: {RESUBMIT_ADVICE}"
        after = {k: v for k, v in after.items() if k not in LINK_FIELDS | TIME_FIELDS}
        self._job = RequestConverter(versions, "job", before, after)
        costs = before.get("costs")
        self._keys_with_costs = set(costs) if isinstance(costs, dict) else set()
        self._schedule = RequestConverter(versions, kind, *trees) if kind == "schedule" else None

    def job(
        self, current: CurrentDefinition, payload: bytes, now_ms: int, node: NodeParts
    ) -> MigratedDefinition:
        """Returns the job's definition under the new version. Raises Unfit and ProblemError."""
        fields = _placeholder_fields(current, payload, self._keys_with_costs)
        return self._job.job(fields, now_ms, node)

    def schedule(self, fields: dict[str, Any], settings: Settings) -> Any:
        """Returns the schedule's request under the new version. Raises Unfit and ProblemError."""
        assert self._schedule is not None
        converted = self._schedule.convert_request(fields, settings)
        converted.pop("id", None)
        return decode_request("schedule", converted)


def _as_integer(value: Any) -> Any:
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _placeholder_fields(
    current: CurrentDefinition, payload: bytes, keys_with_costs: set[str]
) -> dict[str, Any]:
    """Returns a job's request with the values that it implies, because the template may have a
    placeholder in their place. A cost of 1 is implied only for the keys that the template gives a
    cost, since a given cost counts against a budget."""
    needs = Needs((), KeySet(current.keys, current.wants), current.notes)
    fields: dict[str, Any] = dict.fromkeys(JOB_FIELDS - LINK_FIELDS - TIME_FIELDS)
    fields |= msgspec.to_builtins(request_fields(Callback(current.spec, needs=needs)))
    fields["payload"] = value = decode_value(payload or b"null")
    if current.spec.name == "command" and isinstance(value, dict):
        fields["command"] = value.get("command")
    if current.keys:
        implied = dict.fromkeys(keys_with_costs.intersection(fields["keys"]), 1)
        fields["costs"] = implied | (fields["costs"] or {})
    if requires := fields["requires"]:
        fields["release"] = requires.pop(RELEASE_LABEL, None)
        fields["requires"] = requires or None
    return fields
