"""Builds the commands that store a version's task defaults, beside those of other applications.

Most workers serve `default`, so two applications with a task of one name meet there. A queue
belongs to the application that declares it as the task's own queue, or else to the first one.

A *private* queue is one that workers serve and the code does not name, such as a queue for each
machine. The application lists these queues once. A task lists them too only if another program has
a task of its name.
"""

from collections.abc import Iterable, Iterator, Mapping, Set

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.deploys.versions import is_in_use, is_switched_to, stamp_of
from cluster.machine.stored.applications.commands import Change, ReadRow
from cluster.machine.stored.applications.rows import Application, Version
from cluster.machine.stored.tasks.commands import DeleteDeclaration, PutDeclaration
from cluster.machine.stored.tasks.rows import DEFINITION_BYTES_MAX
from cluster.machine.stored.tasks.tables import row_name
from cluster.services.access.principals import PRINCIPAL, prefix_for_tenant
from cluster.services.access.queue_scope import ANY
from cluster.services.applications.manifest import acting_for, problems_of
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    DeclaredVariant,
    DeclaredVariants,
    declared_variants,
    stored_variants,
)
from cluster.services.tasks import declarations as unnamed
from quorate.wire.parsing.job_fields import TaskOptions
from quorate.wire.tasks import DeclareRequest, NotDeclared


class AnnouncedOptions:
    """Turns a version's task options into variants. Use it inside `acting_for`."""

    def __init__(self, node: NodeParts, version: Version, tasks: Mapping[str, TaskOptions]) -> None:
        principal = PRINCIPAL.get()
        visible = dict.fromkeys(filter(principal.sees, (*version.served, *version.outline.queues)))
        queues = [name.removeprefix(principal.prefix) for name in visible] or [DEFAULT_QUEUE]
        self._node = node
        self._version = version
        self._request = DeclareRequest({**tasks}, queues, version.release or None)
        self._queues_by_tenant = unnamed.queues_by_tenant(node, queues) if visible else {}

    def variants(self, task: str) -> Iterator[tuple[str, DeclaredVariant]]:
        """Yields a variant for each tenant whose queues the version has. Raises ProblemError."""
        if not self._queues_by_tenant:
            return
        node, request = self._node, self._request
        with problems_of("task", task):
            refused = list[NotDeclared]()
            given = _without_key_limits(request.tasks[task])
            options = unnamed.validated_options(node, request, task, given, refused)
            if refused:
                raise ProblemError(refused[0].code, refused[0].detail)
        for tenant, names in self._queues_by_tenant.items():
            keeps_default = options.queue is None or _serves_default(self._version, tenant)
            claimed = tuple(name for name in names if keeps_default or name != DEFAULT_QUEUE)
            yield tenant, unnamed.variant_of(node, request, tenant, claimed, options)


def _without_key_limits(options: TaskOptions) -> TaskOptions:
    """The version's outline has the key limits."""
    return replace(options, limits=[each for each in options.limits or () if not each.key] or None)


async def default_changes(
    node: NodeParts,
    row: Application,
    version: Version,
    tasks: Mapping[str, TaskOptions],
    private: Set[str],
    kept: Set[str] | None,
) -> list[tuple[ReadRow, Change]]:
    """Returns the changes from the current version's defaults to this one's. The defaults of other
    tasks are deleted, unless they are in `kept`, or `kept` is None. Call it inside
    `acting_for`. Raises ProblemError."""
    state, slicer = node.raft.state, TimeSlicer(node.clock)
    announced = AnnouncedOptions(node, version, tasks)
    obsolete = (
        [] if kept is None else [key for key in _declared_now(node, row) if key[1] not in kept]
    )
    new = dict[tuple[str, str], DeclaredVariant | None].fromkeys(obsolete)
    for task in tasks:
        for tenant, variant in announced.variants(task):
            new[tenant, task] = replace(variant, application=row.name)
        await slicer.step()
    changes = list[tuple[ReadRow, Change]]()
    for (tenant, task), own in new.items():
        name, old = row_name(tenant, task), declared_variants(node, tenant, task)
        merged = _merged(node, row.name, tenant, task, old, own)
        if own is not None and private and _is_uncontested(node, row, tenant, task, merged):
            listed = tuple(queue for queue in merged[0].queues if queue not in private)
            merged = (replace(merged[0], queues=listed, in_private_queues=True),)
        if _comparable(merged) != _comparable(stored_variants(node, tenant, task)):
            with problems_of("task", task):
                change = _command(tenant, task, merged)
            changes.append((ReadRow("task", name, stamp_of(state, "task", name)), change))
        await slicer.step()
    return changes


def private_queues(node: NodeParts, version: Version, served: Iterable[str]) -> tuple[str, ...]:
    """Returns the private queues among `served`, without their tenant. Call it inside
    `acting_for`."""
    principal = PRINCIPAL.get()
    in_code = {*version.outline.queues, *(task.queue for task in version.outline.tasks.values())}
    names = [
        queue.removeprefix(principal.prefix)
        for queue in served
        if queue not in in_code and principal.sees(queue)
    ]
    own = unnamed.queues_by_tenant(node, names).get(principal.tenant, ())
    return tuple(name for name in own if name not in (DEFAULT_QUEUE, ANY))


def queues_to_record(node: NodeParts, old: Version, wider: Version) -> tuple[str, ...]:
    """Returns the new queues of a version if recording them as private queues has the same result
    as a switch. Otherwise returns ()."""
    applications = node.raft.state.tables.applications
    row = applications.find(old.application)
    if row is None or not row.private or not is_switched_to(row, old):
        return ()
    if wider.allowed != old.allowed:
        return ()
    changed = set(wider.served).symmetric_difference(old.served)  # The oldest may have made room.
    with acting_for(wider):
        if len(private_queues(node, wider, changed)) < len(changed):
            return ()
        added = private_queues(node, wider, changed.difference(old.served))
    tenant = prefix_owner(row.name)
    for task in old.outline.tasks:
        for variant in stored_variants(node, tenant, task):
            if not variant.in_private_queues or variant.application != row.name:
                return ()
    return added


async def list_private_queues(node: NodeParts, row: Application) -> list[PutDeclaration]:
    """Returns the commands that make each task list the private queues itself, as many as fit, so
    that its defaults there outlast the application. Returns none if it cannot be deleted."""
    current = node.raft.state.tables.versions.find(row.current)
    if current is None or not row.private or is_in_use(node.raft.state, row.name):
        return []
    tenant = prefix_owner(row.name)
    slicer = TimeSlicer(node.clock)
    commands = []
    for task in current.outline.tasks:
        stored = stored_variants(node, tenant, task)
        if stored and stored[0].in_private_queues:
            variants = declared_variants(node, tenant, task)
            variants = unnamed.within_limit(variants, tenant, stored[0].queues)
            commands.append(PutDeclaration(unnamed.declaration_of(tenant, task, variants)))
        await slicer.step()
    return commands


def _is_uncontested(
    node: NodeParts, row: Application, tenant: str, task: str, variants: DeclaredVariants
) -> bool:
    """Returns whether no other program can claim a private queue for this task."""
    if tenant != prefix_owner(row.name) or len(variants) != 1:
        return False
    if variants[0].application != row.name:
        return False
    homes = unnamed.home_queues(node.raft.state, task, row.name)
    return not any(home.startswith(prefix_for_tenant(tenant)) for home in homes)


def _serves_default(version: Version, tenant: str) -> bool:
    """Without workers there, `default` may be another service's queue for a task of this name."""
    prefix = prefix_for_tenant(tenant)
    names = {prefix + DEFAULT_QUEUE, prefix + ANY, ANY}
    return not version.served or not names.isdisjoint(version.served)


def _declared_now(node: NodeParts, row: Application) -> Iterator[tuple[str, str]]:
    """Yields the tenants and tasks for which the application may have stored defaults. Those of an
    earlier version remain in the queues that the keys of later versions could not use."""
    for version in node.raft.state.tables.versions.of(row.name) if row.current else ():
        queues = (*version.served, *version.outline.queues)
        for tenant in sorted({prefix_owner(row.name), *map(prefix_owner, queues)}):
            yield from ((tenant, task) for task in version.outline.tasks)


def _merged(
    node: NodeParts,
    application: str,
    tenant: str,
    task: str,
    old: DeclaredVariants,
    own: DeclaredVariant | None,
) -> DeclaredVariants:
    state, prefix, sees = node.raft.state, prefix_for_tenant(tenant), PRINCIPAL.get().sees
    others = [each for each in old if each.application != application]
    others += [
        replace(each, queues=unseen)
        for each in old
        if each.application == application
        if (unseen := tuple(queue for queue in each.queues if not sees(prefix + queue)))
    ]
    if own is None:
        return tuple(others)
    others = [each for each in others if each.canary_of != application]
    home = own.options.queue or DEFAULT_QUEUE
    homes = {each.removeprefix(prefix) for each in unnamed.home_queues(state, task, application)}
    held = unnamed.queues_of_applications(state, others)
    is_kept_home = home not in homes or home not in held
    queues = {*own.queues} - homes - held | ({home} & {*own.queues} if is_kept_home else set())
    others = [
        replace(each, queues=left)
        for each in others
        if (left := tuple(queue for queue in each.queues if queue not in queues))
    ]
    if not queues or (own.options == unnamed.NO_OPTIONS and not others):
        return tuple(others)
    return (*others, replace(own, queues=tuple(sorted(queues))))


def _comparable(variants: DeclaredVariants) -> set[bytes]:
    return {unnamed.encode(replace(each, release="", declared_ms=0)) for each in variants}


def _command(tenant: str, task: str, variants: DeclaredVariants) -> Change:
    row = unnamed.declaration_of(tenant, task, variants)
    if not variants:
        return DeleteDeclaration(row.name)
    if len(row.definition) > DEFINITION_BYTES_MAX:
        raise ProblemError(
            "payload_too_large",
            f"its options and the names of its queues exceed {DEFINITION_BYTES_MAX:,} bytes: "
            "declare smaller options",
        )
    return PutDeclaration(row)
