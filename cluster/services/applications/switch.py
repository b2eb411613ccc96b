"""Works out how the stored definitions must change for a version to become current.

A definition is stored under the name that the code gives it. If that name is taken, it is stored as
`application:name`. A stored definition without an owner is adopted instead, with its history, if it
starts one of the application's tasks or workflows in the queue that the declaration uses.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from msgspec import json
from msgspec.structs import astuple, replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.command_encryption import queues_in
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import Rejected
from cluster.machine.base.schedule_timing_types import TimingPlan
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.deploys.versions import has_room_for, stamp_of
from cluster.machine.reducers.hooks.views import event_rule_table
from cluster.machine.reducers.templates.versions import templates
from cluster.machine.state import State
from cluster.machine.stored.applications.commands import Change, ReadRow, SwitchVersion
from cluster.machine.stored.applications.rows import Application, Owned, OwnedKind, Version
from cluster.machine.stored.cells import tables as cells_tables
from cluster.machine.stored.hooks.commands import DeleteRule, PutRule
from cluster.machine.stored.schedules.commands import PauseSchedule, PutSchedule, ResumeSchedule
from cluster.machine.stored.templates.commands import StoreTemplate
from cluster.machine.views import ScheduleView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import ANY, require_queue_access
from cluster.services.access.quota_enforcement import (
    TRIGGER_RESOURCES_MAX,
    require_below_count_limit,
    require_schedule_quota,
)
from cluster.services.access.role_permissions import DEFINE_TENANT
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.applications.manifest import Declared, acting_for, problems_of
from cluster.services.applications.other_pools import Pool
from cluster.services.applications.shard_declarations import require_same_sharding
from cluster.services.applications.task_defaults import default_changes, private_queues
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.hooks.event_rules import changed_rule, require_own_rule
from cluster.services.hooks.triggered_jobs import decode_triggered_job, decrypted, shown_job
from cluster.services.jobs.declared_task_defaults import DEFAULT_QUEUE, with_defaults
from cluster.services.manifests.stored_manifests import readable_manifest
from cluster.services.schedules import create_and_update
from cluster.services.schedules.inherited_task_options import (
    nothing_omitted,
    own_retries_of,
    with_omissions,
)
from cluster.services.schedules.render import field_changes, schedule_definition
from cluster.services.template_filling import filling
from cluster.services.template_filling.lookup import require_name_not_shared
from cluster.services.templates import validation
from cluster.services.templates.management import require_tenant_quota
from quorate.wire.applications import DECLARED, AffectedWorkView, PlannedChangeView
from quorate.wire.event_rules import RuleRequest
from quorate.wire.parsing.encoded_attributes import RULE_TAG
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from quorate.wire.parsing.schedule_fields import SCHEDULE_ID, SCHEDULE_ID_RULE
from quorate.wire.schedules import ScheduleRequest
from quorate.wire.template_digest import content_digest
from quorate.wire.templates import TemplateContent, kind_of

STOPPED_NOTE = "it is no longer in the code of its application"
OTHER_CELL_NOTE = "it runs only in the cell of its queue, which needs a worker of its application"
REASON = "deploy"
# The values of these fields are shown in a plan. Other fields may hold payloads.
SHOWN_FIELDS = frozenset(
    {
        "name",
        "queue",
        "schedule",
        "every_seconds",
        "timezone",
        "overlap",
        "priority",
        "max_retries",
        "timeout_seconds",
    }
)

# Returns the task or workflow, and the queue, of what a stored definition starts.
WorkOf = Callable[[str], Iterable[tuple[str, str]]]


def runs_in_this_cell(state: State, queue: str) -> bool:
    """A shared application has workers in every cell, and each schedule must run in only one."""
    return (directory.owner_of(state, queue) or cells_tables.HOME) == directory.own_cell(state)


class Switch:
    """The comparison of one version with what is stored. `described` has the changes for people,
    and `timings` the stored id and the timing of each changed schedule."""

    def __init__(self, node: NodeParts, row: Application, version: Version) -> None:
        self._node, self._row, self._version = node, row, version
        self._earlier = {(each.kind, each.name): each for each in row.owned}
        self._owned: dict[tuple[str, str], Owned] = {}  # by kind and stored name
        self._read: list[ReadRow] = []
        self._changes: list[Change] = []
        self._private: tuple[str, ...] = ()
        self._pools: Sequence[Pool] = ()
        self._source = version  # whose declarations are being compared
        self._for_other_cells: set[str] = set()  # names of schedules
        self.pool_problems: list[str] = []
        self.described: list[PlannedChangeView] = []
        self.timings: dict[str, tuple[str, TimingPlan]] = {}
        self.warnings: list[str] = []
        self.doubts: list[AffectedWorkView] = []  # definitions that may be stored twice

    @property
    def command(self) -> SwitchVersion:
        row, version = self._row, self._version
        return SwitchVersion(
            name=row.name,
            expected_version=row.version,
            to=version.name,
            served=version.served,
            owned=tuple(self._owned.values()),
            read=tuple(self._read),
            changes=tuple(self._changes),
            private=self._private,
            pools=tuple(pool.version.name for pool in self._pools),
        )

    async def build(
        self, declared: Declared, pools: Sequence[Pool] = (), *, keeps_newer_rules: bool = False
    ) -> None:
        """Compares every declaration. Raises ProblemError, which names the declaration."""
        self._pools = pools
        with acting_for(self._version, declared):
            await self._definitions(declared)
            for pool in pools:
                await self._add_pool(pool)
            if keeps_newer_rules:
                self._keep_newer_rules()
            for owned in self._row.owned:
                if (owned.kind, owned.stored_as) not in self._owned:
                    with problems_of(owned.kind, owned.name):
                        self._stop(replace(owned, kept_for=""))
            await self._own_defaults(declared)
            self._require_quotas()

    async def build_for_new_queues(self, declared: Declared, pools: Sequence[Pool]) -> None:
        """Extends the current version's task defaults to its workers' queues, and no more."""
        self._pools = pools
        self._owned = {(each.kind, each.stored_as): each for each in self._row.owned}
        with acting_for(self._version):
            await self._own_defaults(declared)

    async def require_allowed(self, declared: Declared) -> None:
        """Raises ProblemError unless the version's own API keys may store these declarations."""
        with acting_for(self._version):
            await self._definitions(declared)
            await self._defaults(declared, set(), None)

    async def _definitions(self, declared: Declared) -> None:
        slicer = TimeSlicer(self._node.clock)
        kinds: tuple[tuple[OwnedKind, dict[str, Any], Callable[[str, Any], Any]], ...] = (
            ("schedule", declared.schedules, self._schedule),
            ("rule", declared.rules, self._rule),
            ("template", declared.templates, self._template),
        )
        for kind, requests, compare in kinds:
            for name, request in requests.items():
                with problems_of(kind, name):
                    await compare(name, request)
                await slicer.step()

    async def _own_defaults(self, declared: Declared) -> None:
        self._private = private_queues(self._node, self._version, self._version.served)
        kept = {task for pool in self._pools for task in pool.declared.tasks}
        await self._defaults(declared, set(self._private), kept)

    async def _defaults(self, declared: Declared, private: set[str], kept: set[str] | None) -> None:
        for read, change in await default_changes(
            self._node, self._row, self._source, declared.tasks, private, kept
        ):
            self._read.append(read)
            self._changes.append(change)

    # -- what other versions declare -------------------------------------------------------------

    async def _add_pool(self, pool: Pool) -> None:
        """Adds a pool's declarations, with the rights of its own keys. If one is refused, the
        switch goes on, and what the pool has stored before stays as it is."""
        before = {**self._owned}, [*self._read], [*self._changes]
        self._source = pool.version
        try:
            manifest = readable_manifest(self._node, pool.version)
            require_same_sharding(self._node, self._row, manifest)
            with acting_for(pool.version, pool.declared):
                await self._definitions(pool.declared)
                await self._defaults(pool.declared, set(), None)
        except ProblemError as problem:
            self._owned, self._read, self._changes = before
            self.pool_problems.append(f"version {pool.version.id} was refused: {problem.detail}")
            for owned, source in self._leaving():
                if source.name == pool.version.name:
                    self._keep(owned, source)
        finally:
            self._source = self._version

    def _keep_newer_rules(self) -> None:
        """An event that meets no rule is lost, so the rules of a version that may be restarting
        stay. A rule is not kept if this switch brings back another one for the same event."""
        rules = event_rule_table(self._node.raft.state)
        handled = {each.row.event for each in self._changes if isinstance(each, PutRule)}
        for owned, source in self._leaving():
            rule = rules.find(owned.stored_as) if owned.kind == "rule" else None
            if rule is None or rule.event in handled:
                continue
            is_stray = self._version.release and not source.release
            if source.rank > self._version.rank and not is_stray:
                self._keep(owned, source)

    def _leaving(self) -> Iterator[tuple[Owned, Version]]:
        """Yields the definitions that would stop, with the versions that have declared them."""
        versions = self._node.raft.state.tables.versions
        for owned in self._row.owned:
            if owned.stopped_ms or (owned.kind, owned.stored_as) in self._owned:
                continue
            if (source := versions.find(owned.kept_for or self._row.current)) is not None:
                yield owned, source

    def _keep(self, owned: Owned, source: Version) -> None:
        self._owned[owned.kind, owned.stored_as] = replace(owned, kept_for=source.name)

    # -- names -----------------------------------------------------------------------------------

    def _take(self, kind: OwnedKind, name: str, queue: str, work_of: WorkOf) -> tuple[str, str]:
        """Chooses the stored name of a declaration that starts work in `queue`. Returns that name,
        and the action if the declaration is changed."""
        state, earlier = self._node.raft.state, self._earlier.get((kind, name))
        if earlier is not None:
            stored_as, action = earlier.stored_as, "restore" if earlier.stopped_ms else "change"
        else:
            stored_as = self._free_name(kind, name, queue, work_of)
            action = "adopt"
        stamp = stamp_of(state, kind, stored_as)
        self._read.append(ReadRow(kind, stored_as, stamp))
        kept_for = "" if self._source is self._version else self._source.name
        self._owned[kind, stored_as] = Owned(kind, name, stored_as, kept_for=kept_for)
        return stored_as, action if stamp else "add"

    def _free_name(self, kind: OwnedKind, name: str, queue: str, work_of: WorkOf) -> str:
        state, outline = self._node.raft.state, self._source.outline
        qualified = f"{without_tenant(self._row.name)}:{name}"
        for candidate in (name, qualified):
            key = kind, with_tenant(candidate)
            if key in state.tables.applications.owners or key in self._owned:
                continue
            if len(candidate) > LABEL_CHARACTERS_MAX - len(RULE_TAG) * (kind == "rule"):
                continue
            is_taken = bool(stamp_of(state, *key))
            work = work_of(key[1]) if is_taken else ()
            queues = [
                used for each, used in work if each in outline.tasks or each in outline.graphs
            ]
            if not is_taken or queue in queues:
                if candidate != name:
                    self.warnings.append(
                        f"another program has a {kind} named {name}, so this one is stored as "
                        f"{qualified}"
                    )
                return key[1]
            if queues and kind != "template":
                self._require_not_served(kind, queues[0])
                self._note_doubt(kind, candidate, without_tenant(queues[0]))
        raise ProblemError("conflict", "its name is taken or too long: give it another id")

    def _require_not_served(self, kind: OwnedKind, queue: str) -> None:
        """Workers that serve the queue of another service's definition would run its jobs."""
        if {queue, ANY, with_tenant(ANY)}.isdisjoint(
            self._source.served or self._source.outline.queues
        ):
            return
        raise ProblemError(
            "conflict",
            f"a stored {kind} of this name starts the same work in the queue "
            f"{without_tenant(queue)}, so these workers would run its jobs too. If it is another "
            "service's, leave that queue out with --queues. If it is this application's, add the "
            "application's name in a deploy that changes no queue",
        )

    def _note_doubt(self, kind: OwnedKind, name: str, queue: str) -> None:
        """A definition of the same work in another queue is either another service's, or this
        application's from before it renamed the queue. Only a person can tell."""
        problem = (
            f"the stored {kind} starts the same work in the queue {queue}, and would run beside "
            f"the new one. If the stored {kind} is this application's, delete it, or add the "
            "application's name in a deploy that renames no queue"
        )
        self.doubts.append(AffectedWorkView(kind, name, problem, [name]))
        self.warnings.append(f"{kind} {name}: {problem}")

    def _describe(self, kind: OwnedKind, name: str, action: str, detail: str = "") -> None:
        self.described.append(PlannedChangeView(kind, name, action, detail))

    # -- schedules -------------------------------------------------------------------------------

    async def _schedule(self, name: str, request: ScheduleRequest) -> None:
        node, rows = self._node, self._node.raft.state.tables.schedules
        if not re.match(SCHEDULE_ID, name):
            raise ProblemError("validation", f"its id is not valid: write {SCHEDULE_ID_RULE}")
        if await self._is_for_another_cell(request):
            self._for_other_cells.add(name)
            self.warnings.append(
                f"the schedule {name} does not run in this cell, but in its queue's cell"
            )
            return
        queue = ""
        if ("schedule", name) not in self._earlier:  # Only a new declaration needs a name.
            spec, _, _ = await create_and_update.work_of(node, request, None)
            queue = spec.queue
        stored_as, action = self._take(
            "schedule", name, queue, lambda each: [(rows[each].spec.name, rows[each].spec.queue)]
        )
        before = create_and_update.find_or_none(node, stored_as)
        marked = with_defaults(node, request)  # It only marks the schedule's own retries.
        draft = await create_and_update.draft_command(node, marked, stored_as, before)
        put = replace(with_omissions(draft, nothing_omitted(request)), reason=REASON)
        is_changed = before is None or not create_and_update.is_unchanged(before, put)
        if not is_changed and action == "change":
            if before is not None and own_retries_of(before) != own_retries_of(put):
                self._changes.append(put)  # An earlier release has stored it, for example.
            return
        if before is not None:
            require_queue_access(before.spec.queue)
        if is_changed or action == "adopt":
            self._changes.append(put)
        earlier = self._earlier.get(("schedule", name))
        resumes = earlier is not None and earlier.was_running and not request.paused
        own_notes = STOPPED_NOTE, OTHER_CELL_NOTE
        if resumes and before is not None and before.paused and before.note in own_notes:
            self._changes.append(await self._resumption(before, put))
        assert put.plan is not None
        self.timings[name] = stored_as, put.plan
        self._describe(
            "schedule", name, action, "" if before is None else _changed_fields(before, put)
        )

    async def _is_for_another_cell(self, request: ScheduleRequest) -> bool:
        state = self._node.raft.state
        if directory.identity(state) is None or prefix_owner(self._row.name):
            return False
        spec, _, _ = await create_and_update.work_of(self._node, request, None)
        return not runs_in_this_cell(state, spec.queue)

    async def _resumption(self, before: ScheduleView, put: PutSchedule) -> ResumeSchedule:
        if before.plan == put.plan:
            return await create_and_update.resume_command(self._node, before)
        return ResumeSchedule(before.id, put.next_fire_ms, put.next_nominal_ms)

    # -- rules -----------------------------------------------------------------------------------

    async def _rule(self, name: str, request: RuleRequest) -> None:
        node, table = self._node, event_rule_table(self._node.raft.state)

        def work_of(stored_as: str) -> list[tuple[str, str]]:
            row = table.find(stored_as)
            assert row is not None
            job, _ = shown_job(decrypted(node, row))
            queue = with_tenant(job.get("queue", DEFAULT_QUEUE))
            return [(job.get("name", ""), queue)] if row.tenant == PRINCIPAL.get().tenant else []

        queue = with_tenant(request.job.queue or DEFAULT_QUEUE)
        stored_as, action = self._take("rule", name, queue, work_of)
        require_own_rule(node, stored_as, table.find(stored_as))
        if (row := changed_rule(node, stored_as, request)) is not None:
            self._changes.append(PutRule(row))
        if row is not None or action != "change":
            self._describe("rule", name, action, f"{request.event} starts {request.job.name}")

    # -- templates -------------------------------------------------------------------------------

    async def _template(self, name: str, request: TemplateContent) -> None:
        node, table = self._node, templates(self._node.raft.state)
        content = validation.stored_template(request)
        _, queue = _work_of_content(filling.read_content(content))
        stored_as, action = self._take("template", name, queue, self._work_of_template)
        digest = await filling.run_off_loop(len(content), content_digest, content)
        source, old = DECLARED + without_tenant(self._row.name), table.find(stored_as)
        last_declared = None if old is None else old.version(old.tags.get(source, 0))
        is_changed = last_declared is None or last_declared.digest != digest
        if is_changed:
            if not PRINCIPAL.get().may(DEFINE_TENANT):
                raise ProblemError("forbidden", "a key for some queues cannot store templates")
            require_name_not_shared(node, without_tenant(stored_as))
            await validation.validate_template(node, filling.read_content(content))
            author = self._source.created_by
            self._changes.append(StoreTemplate(stored_as, digest, content, author, source=source))
        if is_changed or action != "change":
            self._describe("template", name, action)

    def _work_of_template(self, stored_as: str) -> Iterator[tuple[str, str]]:
        row = templates(self._node.raft.state).find(stored_as)
        assert row is not None
        for tag, number in row.tags.items():
            if tag.startswith(DECLARED) and (version := row.version(number)) is not None:
                content = filling.decrypted_content(self._node, row, version)
                yield _work_of_content(content)

    # -- what has left the code ------------------------------------------------------------------

    def _stop(self, owned: Owned) -> None:
        """Pauses a schedule, so that it keeps its history, and deletes a rule. A template stays.
        A deleted rule keeps its owner until a later deploy finds that its jobs have ended."""
        state, kind, stored_as = self._node.raft.state, owned.kind, owned.stored_as
        if not (stamp := stamp_of(state, kind, stored_as)):
            tag, specs = RULE_TAG + without_tenant(stored_as), state.tables.specs.values()
            if kind == "rule" and any(tag in each.spec.tags for each in specs):
                self._owned[kind, stored_as] = owned
            return
        if owned.stopped_ms:
            self._owned[kind, stored_as] = owned
            return
        self._read.append(ReadRow(kind, stored_as, stamp))
        self._describe(kind, owned.name, "remove" if kind == "template" else "stop")
        if kind == "rule":
            rule = event_rule_table(state).find(stored_as)
            assert rule is not None
            for queue in queues_in(decode_triggered_job(decrypted(self._node, rule)).definition):
                require_queue_access(with_tenant(queue))
            self._changes.append(DeleteRule(stored_as))
        was_running = False
        if kind == "schedule":
            schedule = state.tables.schedules[stored_as]
            require_queue_access(schedule.spec.queue)
            if was_running := not schedule.paused:
                note = OTHER_CELL_NOTE if owned.name in self._for_other_cells else STOPPED_NOTE
                self._changes.append(PauseSchedule(stored_as, note))
        now_ms = max(self._node.clock.now_ms(), 1)
        self._owned[kind, stored_as] = replace(owned, stopped_ms=now_ms, was_running=was_running)

    # -- quotas ----------------------------------------------------------------------------------

    def _require_quotas(self) -> None:
        state = self._node.raft.state
        require_schedule_quota(self._node, len([*self._new("schedule")]))
        tables: tuple[tuple[OwnedKind, Any], ...] = (
            ("rule", event_rule_table(state)),
            ("template", templates(state)),
        )
        for kind, table in tables:
            if new := [*self._new(kind)]:
                names = [*table.by_name, *new[1:]]
                require_below_count_limit(f"{kind}s", new[0], names, TRIGGER_RESOURCES_MAX)
        if size := sum(
            len(each.content) for each in self._changes if isinstance(each, StoreTemplate)
        ):
            require_tenant_quota(templates(state), size)
        if not has_room_for(state, self._changes):
            raise problem_from_rejection(Rejected.FULL, about=self.command)

    def _new(self, kind: OwnedKind) -> Iterator[str]:
        return (each.name for each in self._read if each.kind == kind and not each.stamp)


def _work_of_content(content: TemplateContent) -> tuple[str, str]:
    """Returns the task or workflow that a template starts, and its first queue."""
    work = getattr(content, kind_of(content))
    first = next(iter(work.get("steps") or ()), work)
    queue = first.get("queue", DEFAULT_QUEUE) if isinstance(first, dict) else None
    return str(work.get("name")), with_tenant(str(queue))


def _changed_fields(before: ScheduleView, put: PutSchedule) -> str:
    texts = []
    for change in field_changes(schedule_definition(before), schedule_definition(put)):
        name, old, new = astuple(change)
        if name == "tags" and [tag for tag in old if not tag.startswith(DECLARED)] == new:
            continue
        values = f": {json.encode(old).decode()} -> {json.encode(new).decode()}"
        texts.append(name + values * (name in SHOWN_FIELDS))
    return ", ".join(texts)
