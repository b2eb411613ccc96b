"""Stores the options that workers declare for their tasks, and shows them.

`cluster.services.jobs.declared_task_defaults` explains what a declaration means and applies it. For
each queue, the worker that declared last wins, unless an application owns the task's options there.
"""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import asdict, replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import Rejected
from cluster.machine.state import State
from cluster.machine.stored.tasks.commands import PutDeclaration
from cluster.machine.stored.tasks.rows import DEFINITION_BYTES_MAX, Declaration
from cluster.machine.stored.tasks.tables import row_name
from cluster.services.access.principals import PRINCIPAL, prefix_for_tenant
from cluster.services.access.queue_scope import ANY, served_queues
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.decoding import escape_pointer_segment
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.base.times import time_field
from cluster.services.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    FOLLOW_UPS,
    NO_JOB_OPTIONS,
    DeclaredVariant,
    DeclaredVariants,
    declared_variants,
    default_queue,
    tenant_and_queue,
)
from cluster.services.jobs.request_to_job_groups import callback_of
from cluster.services.limits.declared_limits import check_declared_limits, limit_scopes
from cluster.services.schedules.task_defaults_sync import sync_schedules_now
from quorate.wire import tasks as wire
from quorate.wire.parsing.job_fields import CallbackRequest, TaskOptions
from quorate.wire.parsing.nesting_depth import NESTED_MAX, is_too_deep

TASKS_AT_ONCE = 50
NO_OPTIONS = TaskOptions()
encode = msgspec.json.Encoder(order="deterministic").encode


class DeclarationLock(asyncio.Lock):
    """The lock that serializes updates of task declarations. Each update reads, merges and writes
    rows, and many workers may start at the same time.
    """


async def declare_tasks(node: NodeParts, request: wire.DeclareRequest) -> wire.DeclareAnswer:
    queues = queues_by_tenant(node, request.queues)
    slicer, refused = TimeSlicer(node.clock), list[wire.NotDeclared]()
    tasks: dict[str, TaskOptions] = {}
    for task, options in request.tasks.items():
        tasks[task] = validated_options(node, request, task, options, refused)
        await slicer.step()
    changed: dict[str, None] = {}
    for tenant, names in _task_chunks([*queues], [*tasks]):
        async with node.singletons.of(DeclarationLock):
            commands: dict[str, PutDeclaration] = {}
            for task in names:
                await slicer.step()
                new = variant_of(node, request, tenant, queues[tenant], tasks[task])
                old = declared_variants(node, tenant, task)
                merged = _merge_beside_applications(node, tenant, task, old, new, request.replace)
                if merged is None:
                    continue
                row = declaration_of(tenant, task, within_limit(merged, tenant, new.queues))
                if len(row.definition) > DEFINITION_BYTES_MAX:
                    detail = (
                        f"The options of task {task} were not stored: with the names of its queues "
                        f"they exceed {DEFINITION_BYTES_MAX:,} bytes. Declare smaller options."
                    )
                    refused.append(wire.NotDeclared(task, "payload_too_large", detail))
                    continue
                commands[task] = PutDeclaration(row)
            results = await asyncio.gather(*map(node.proposer.propose, commands.values()))
        for (task, command), result in zip(commands.items(), results, strict=True):
            if isinstance(result, Rejected):
                problem = problem_from_rejection(result, about=command)
                detail = f"The options of task {task} were not stored. {problem.detail}"
                refused.append(wire.NotDeclared(task, problem.code, detail))
            else:
                changed[task] = None
    await sync_schedules_now(node, changed)
    return wire.DeclareAnswer([*changed], refused)


def _task_chunks(
    tenants: Sequence[str], tasks: Sequence[str]
) -> Iterator[tuple[str, Sequence[str]]]:
    for tenant in tenants:
        for start in range(0, len(tasks), TASKS_AT_ONCE):
            yield tenant, tasks[start : start + TASKS_AT_ONCE]


def queues_by_tenant(node: NodeParts, queues: Sequence[str]) -> dict[str, tuple[str, ...]]:
    """Returns the worker's queues by tenant, as a worker without a tenant may serve several. Raises
    ProblemError for a queue that the key may not use."""
    for position, queue in enumerate(queues):
        check_label(queue, f"/queues/{position}")
    found: dict[str, set[str]] = {}
    for queue in served_queues(queues):
        tenant, name = tenant_and_queue(node, queue.removeprefix(PRINCIPAL.get().prefix))
        # `red.*` is a name to the dispatcher, no pattern
        if name != ANY or not PRINCIPAL.get().queues:
            found.setdefault(tenant, set()).add(name)
    return {tenant: tuple(sorted(names)) for tenant, names in found.items()}


def _is_confined() -> bool:
    principal = PRINCIPAL.get()
    return bool(principal.queues) and not principal.has_tenant


def validated_options(
    node: NodeParts,
    request: wire.DeclareRequest,
    task: str,
    options: TaskOptions,
    refused: list[wire.NotDeclared],
) -> TaskOptions:
    """Validates a task's options and returns them as they are stored. Raises ProblemError if no job
    could have them. A queue or follow-up job that the API key may not use is dropped, and such a
    follow-up is added to `refused`."""
    check_label(task, "/tasks")
    if options == NO_OPTIONS:
        return options
    if options.shard_by is not None:
        check_label(options.shard_by, "/tasks")
    try:
        check_declared_limits(task, options)
        for key in options.key_paths or ():
            check_label(key, "/key_paths")
        if options.queue is not None:
            check_label(options.queue, "/queue")
            if not PRINCIPAL.get().sees(with_tenant(options.queue)):
                options = replace(options, queue=None)  # The other options still apply.
        if options.on_success or options.on_failure:
            _require_readable(encode(options))
        for name in FOLLOW_UPS if _is_confined() else ():
            follow_up = getattr(options, name)
            if follow_up is not None:
                pinned = _with_explicit_queues(follow_up, request)
                if pinned is None:
                    detail = (
                        f"The option {name} of task {task} was not stored: it starts a job in a "
                        "queue that this key may not use. Give the key that queue."
                    )
                    refused.append(wire.NotDeclared(task, "forbidden", detail))
                options = replace(options, **{name: pinned})
        # A cost may belong to a key that only the submitter knows.
        keys = options.keys or {}
        costs = {key: cost for key, cost in (options.costs or {}).items() if key in keys}
        first_queue = served_queues(request.queues[:1])[0].removeprefix(PRINCIPAL.get().prefix)
        fields = {**asdict(options), "queue": first_queue, "costs": costs}
        for name in NO_JOB_OPTIONS:
            del fields[name]
        explicit_options = {name: value for name, value in fields.items() if value is not None}
        callback_of(CallbackRequest(name=task, **explicit_options), "", node.settings)
    except ProblemError as problem:
        raise problem.with_pointer_prefix(f"/tasks/{escape_pointer_segment(task)}") from None
    return options


def _require_readable(text: bytes) -> None:
    """Raises ProblemError if the options cannot be parsed again. The payloads of follow-up jobs are
    stored unparsed, but every list of tasks parses them."""
    if len(text) > DEFINITION_BYTES_MAX:
        return  # it will not be stored
    if is_too_deep(text):
        raise validation_error(
            "", f"The options are nested too deeply. {NESTED_MAX} levels are allowed."
        )
    try:
        msgspec.json.decode(text)
    except msgspec.DecodeError as error:
        raise validation_error(
            "",
            f"The payload of a follow-up job has a value that JSON clients cannot read ({error}). "
            "Send that value as a string.",
        ) from None


def _with_explicit_queues(
    job: CallbackRequest, request: wire.DeclareRequest
) -> CallbackRequest | None:
    """Returns a declared follow-up job with explicit queues, also in its own follow-ups, so that no
    other declaration can move it. The result is None if the caller's queue-scoped API key may not
    use one of these queues.
    """
    principal, declared = PRINCIPAL.get(), request.tasks.get(job.name or "", NO_OPTIONS)
    queue = job.queue if job.queue is not UNSET else declared.queue or DEFAULT_QUEUE
    inner = {
        name: _with_explicit_queues(each, request)
        for name in FOLLOW_UPS
        if (each := getattr(job, name))
    }
    if not principal.sees(principal.prefix + queue) or None in inner.values():
        return None
    return replace(job, queue=queue, **inner)


def variant_of(
    node: NodeParts,
    request: wire.DeclareRequest,
    tenant: str,
    queues: tuple[str, ...],
    options: TaskOptions,
) -> DeclaredVariant:
    principal, prefix = PRINCIPAL.get(), prefix_for_tenant(tenant)
    if tenant and not principal.tenant:
        options = _without_prefix(options, prefix)
    queue = options.queue
    routes = (
        queue is not None
        and principal.sees(prefix + queue)
        and principal.sees(prefix + DEFAULT_QUEUE)
    )
    confined = _is_confined() and any(getattr(options, name) for name in FOLLOW_UPS)
    release, now_ms = request.release or "", node.clock.now_ms()
    return DeclaredVariant(
        queues=queues,
        options=options,
        routes=routes,
        confined=confined,
        release=release,
        declared_ms=now_ms,
    )


def _without_prefix(job: Any, prefix: str) -> Any:
    """Removes the tenant's prefix from names, which a worker without a tenant may write in full."""
    changes = {
        name: _without_prefix(each, prefix) for name in FOLLOW_UPS if (each := getattr(job, name))
    }
    if job.queue:
        changes["queue"] = job.queue.removeprefix(prefix)
    if job.locks:
        changes["locks"] = [lock.removeprefix(prefix) for lock in job.locks]
    for name in ("keys", "costs", "key_paths"):
        if values := getattr(job, name, None):
            changes[name] = {key.removeprefix(prefix): value for key, value in values.items()}
    return replace(job, **changes)


def _variant_identity(variant: DeclaredVariant) -> tuple[bytes, bool, bool]:
    return encode(variant.options), variant.routes, variant.confined


def home_queues(state: State, task: str, but: str = "") -> Iterator[str]:
    """Yields the queues that applications, except `but`, declare for a task of this name."""
    for row in state.tables.applications.rows():
        current = state.tables.versions.find(row.current)
        if row.name != but and current is not None and task in current.outline.tasks:
            yield current.outline.tasks[task].queue


def _is_owned(state: State, variant: DeclaredVariant) -> bool:
    return state.tables.applications.find(variant.application) is not None


def queues_of_applications(state: State, variants: Sequence[DeclaredVariant]) -> set[str]:
    return {queue for each in variants if _is_owned(state, each) for queue in each.queues}


def _merge_beside_applications(
    node: NodeParts,
    tenant: str,
    task: str,
    old: DeclaredVariants,
    new: DeclaredVariant,
    replaces: bool,
) -> DeclaredVariants | None:
    """Merges like `_merge_variants`, but leaves the queues of applications to them."""
    state, prefix = node.raft.state, prefix_for_tenant(tenant)
    owned = tuple(each for each in old if _is_owned(state, each))
    taken = queues_of_applications(state, owned)
    taken.update(queue.removeprefix(prefix) for queue in home_queues(state, task))
    if not (queues := tuple(queue for queue in new.queues if queue not in taken)):
        return None
    unowned = tuple(each for each in old if not _is_owned(state, each) and not each.canary_of)
    merged = _merge_variants(unowned, replace(new, queues=queues), replaces=replaces)
    return merged and (*owned, *merged)


def _merge_variants(
    old: DeclaredVariants, new: DeclaredVariant, *, replaces: bool
) -> DeclaredVariants | None:
    """Merges a worker's declaration into a task's stored options, which are kept per set of queues.
    Returns all variants with the new one last, or None if nothing changes.
    """
    if not old and new.options == NO_OPTIONS:
        return None
    identity, queues = _variant_identity(new), set(new.queues)
    unchanged_queues = {
        queue for each in old if _variant_identity(each) == identity for queue in each.queues
    }
    declared_queues = {queue for each in old for queue in each.queues}
    if not replaces:
        queues = set() if ANY in declared_queues else queues - declared_queues
    elif ANY in queues:
        queues |= declared_queues
    if queues <= unchanged_queues:
        return None
    others = [
        replace(each, queues=remaining_queues)
        for each in old
        if (remaining_queues := tuple(queue for queue in each.queues if queue not in queues))
    ]
    equal_queues = [
        queue for each in others if _variant_identity(each) == identity for queue in each.queues
    ]
    others = [each for each in others if _variant_identity(each) != identity]
    return (*others, replace(new, queues=(*equal_queues, *sorted(queues))))


def declaration_of(tenant: str, task: str, variants: DeclaredVariants) -> Declaration:
    scopes = limit_scopes(tenant, task, variants)
    return Declaration(row_name(tenant, task), encode(variants), scopes=scopes)


def within_limit(
    variants: DeclaredVariants, tenant: str, worker_queues: Sequence[str]
) -> DeclaredVariants:
    """Returns the variants to store. If they are too large, the queues that were declared longest
    ago are dropped, as far as the key may use them: some programs name a queue after each
    machine."""
    text, principal, prefix = encode(variants), PRINCIPAL.get(), prefix_for_tenant(tenant)
    trimmed, current = list(variants), {DEFAULT_QUEUE, *worker_queues}
    for position, variant in enumerate(variants):
        excess = len(text) - DEFINITION_BYTES_MAX
        if excess <= 0:
            break
        queues: list[str] = []
        for queue in variant.queues:
            is_needed = queue in current or not principal.sees(prefix + queue)
            if excess > 0 and not is_needed:
                excess -= len(queue.encode()) + len('"",')
            else:
                queues.append(queue)
        trimmed[position] = replace(variant, queues=tuple(queues))
        text = encode([each for each in trimmed if each.queues])
    return tuple(each for each in trimmed if each.queues)


def declared_views(node: NodeParts, tenant: str, task: str) -> list[wire.DeclaredOptions]:
    """Returns the declared options of a task in their API form, newest first."""
    return [
        wire.DeclaredOptions(
            queues=sorted(variant.queues),
            options=msgspec.json.decode(encode(variant.options)),
            release=variant.release or None,
            declared_at=time_field(variant.declared_ms),
        )
        for variant in reversed(declared_variants(node, tenant, task))
    ]


def effective_queue(node: NodeParts, tenant: str, task: str) -> str:
    """Returns the queue that a job of this task gets if it names none."""
    return default_queue(node, tenant, task, declared_variants(node, tenant, task))
