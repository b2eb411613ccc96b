"""Fills the options that a task has declared into the requests that leave them out.

Every path that creates jobs calls this module before it turns a request into a command, so the log
holds each job's final options, and a later declaration changes no job that exists.

A declaration applies only in the queues that the declaring worker serves. That keeps apart two
applications that use the same task name, and a key that is limited to some queues cannot change
the jobs of other queues. A task therefore has a list of variants, each with its own queues.

Invariant: a default never makes an acceptable request invalid or forbidden. A default that
contradicts the request, or that needs a queue which the submitter may not use, is left out. The
exception is a follow-up job whose limit key the cluster cannot read.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from operator import attrgetter
from types import NoneType
from typing import Any, cast

import msgspec
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import asdict, replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.machine import views
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.limits.argument_keys import ArgumentKey, argument_keys
from cluster.machine.reducers.tasks.views import declarations
from cluster.machine.reducers.workers.remembered_pools import is_or_was_served
from cluster.machine.stored.jobs.rows import KEYS_MAX, JobSpec
from cluster.machine.stored.jobs.tables.limit_keys import marked_costs
from cluster.machine.stored.tasks.rows import Declaration
from cluster.machine.stored.tasks.tables import row_name
from cluster.services.access.principals import PRINCIPAL, prefix_for_tenant
from cluster.services.access.queue_scope import ANY
from cluster.services.base.errors import ProblemError
from cluster.services.base.times import to_ms
from cluster.services.jobs.batches import CompactBatch, take_payloads
from cluster.services.jobs.job_options import SPEC_OPTIONS, spec_attributes
from cluster.services.jobs.keys_and_worker_requirements import are_fast_decoded
from cluster.services.jobs.own_retries import OwnRetries, are_own_retries
from quorate.wire import decoders
from quorate.wire.jobs import JobRequest
from quorate.wire.key_paths import key_in
from quorate.wire.parsing.encoded_attributes import ORIGIN_TAGS, queue_scoped_key, stored_key
from quorate.wire.parsing.job_fields import (
    TAGS_MAX,
    CallbackRequest,
    KeyPaths,
    LaterRequest,
    TaskOptions,
)

DEFAULT_QUEUE = "default"
NO_JOB_OPTIONS = ("key_paths", "shard_by", "limits")
OPTIONS = tuple(name for name in TaskOptions.__struct_fields__ if name not in NO_JOB_OPTIONS)
FOLLOW_UPS = ("on_success", "on_failure")
CHAIN_MAX = 3  # a follow-up job this many links from the first job gets no declared follow-ups
JOBS_AT_ONCE = 100
NO_LIMIT = 1 << 62

_options_of = attrgetter(*OPTIONS)
# The values of these fields differ from job to job, and do not affect the defaults.
_PER_JOB = ("payload", "unique_key", "traceparent", "keys", "description", "metadata")
_shared_fields = attrgetter(
    *(name for name in JobRequest.__struct_fields__ if name not in _PER_JOB)
)
_name_of = attrgetter("name")
_retries_of = attrgetter("max_retries")
# The tasks of `without_defaults`, or None outside such a block.
_MANIFEST_TASKS = ContextVar[Mapping[str, TaskOptions] | None]("without_defaults", default=None)


class DeclaredVariant(Struct, frozen=True, eq=False, omit_defaults=True):
    """The task options that the workers of some queues declared. Queue names omit the tenant.

    `routes`: the declaring key may use both `default` and the declared queue, so jobs that name no
    queue may be moved there. `confined`: the key was limited to some queues, so the follow-up jobs
    that it declared get no follow-ups from other declarations. `in_private_queues`: the options
    also apply in the private queues of the application, which `declared_variants` adds to `queues`.
    Only a task's sole variant is stored in that way.
    `canary_of`: the options come from a canary of this application, and yield to all others.
    """

    queues: tuple[str, ...]
    options: TaskOptions
    routes: bool = False
    confined: bool = False
    release: str = ""
    declared_ms: int = 0
    application: str = ""  # the application that owns these options
    in_private_queues: bool = False
    canary_of: str = ""


DeclaredVariants = tuple[DeclaredVariant, ...]  # oldest first; no queue is in two of them
_parse = lru_cache(maxsize=2_048)(decoders.decoder(DeclaredVariants).decode)


def has_declarations(node: NodeParts) -> bool:
    return bool(declarations(node.raft.state).by_name)


@contextmanager
def without_defaults(tasks: Mapping[str, TaskOptions] | None = None) -> Iterator[None]:
    """Makes `with_defaults` fill no declared options into the requests of this block. If they come
    from a manifest, `tasks` has the options that they already include."""
    token = _MANIFEST_TASKS.set(tasks or {})
    try:
        yield
    finally:
        _MANIFEST_TASKS.reset(token)


def are_defaults_off() -> bool:
    return _MANIFEST_TASKS.get() is not None


def find_declaration(node: NodeParts, tenant: str, task: str) -> Declaration | None:
    return declarations(node.raft.state).find(row_name(tenant, task))


def declared_variants(node: NodeParts, tenant: str, task: str) -> DeclaredVariants:
    """Returns the task's declared options, one entry per set of queues. Raises DataKeyMissing if
    they cannot be decrypted."""
    variants = stored_variants(node, tenant, task)
    if not variants or not variants[0].in_private_queues:
        return variants
    owner = node.raft.state.tables.applications.find(variants[0].application)
    return _with_private_queues(variants[0], () if owner is None else owner.private)


@lru_cache(maxsize=2_048)
def _with_private_queues(variant: DeclaredVariant, private: tuple[str, ...]) -> DeclaredVariants:
    queues = _joined_queues(variant.queues, private)
    return (replace(variant, queues=queues, in_private_queues=False),)


@lru_cache(maxsize=32)  # The tasks of an application share the result.
def _joined_queues(listed: tuple[str, ...], private: tuple[str, ...]) -> tuple[str, ...]:
    return listed + private


def stored_variants(node: NodeParts, tenant: str, task: str) -> DeclaredVariants:
    """Like `declared_variants`, but without the private queues that an application lists."""
    row = find_declaration(node, tenant, task)
    if row is None:
        return ()
    data_keys = node.data_keys
    if not data_keys.is_on:
        return _parse(row.definition)
    try:
        return _parse(data_keys.decrypt(row.definition, tenant or NO_TENANT))
    except msgspec.ValidationError:
        return ()  # the tenant's key was deleted, and with it everything that it encrypted


def declared_since(node: NodeParts, request: Any, since_ms: int) -> bool:
    """Returns whether the task of a request, or of one of its follow-up jobs, was declared at or
    after `since_ms`. In a private queue it may have been, because no time is recorded there."""
    tenant, queue = tenant_and_queue(node, request.queue or DEFAULT_QUEUE)
    if any(queue in row.private for row in node.raft.state.tables.applications.rows()):
        since_ms = 0
    rows = [find_declaration(node, owner, request.name or "") for owner in {tenant, ""}]
    follow_ups = filter(None, (request.on_success, request.on_failure))
    return any(row is not None and row.changed_ms >= since_ms for row in rows) or any(
        declared_since(node, each, since_ms) for each in follow_ups
    )


def variant_for_queue(variants: DeclaredVariants, queue: str) -> DeclaredVariant | None:
    """Returns the task's declared options that apply in this queue, if any."""
    for candidate in (queue, ANY):
        for variant in variants:
            if candidate in variant.queues:
                return variant
    return None


def tenant_and_queue(node: NodeParts, queue: str) -> tuple[str, str]:
    """Splits a queue name as the current principal writes it. A principal without a tenant names
    the queues of tenants in full: `red.mail`."""
    principal = PRINCIPAL.get()
    if principal.shared_key:
        return principal.tenant, queue.removeprefix(principal.prefix)
    if principal.tenant or "." not in queue:
        return principal.tenant, queue
    owner = node.data_keys.owner_of(queue)
    return ("", queue) if owner == NO_TENANT else (owner, queue.removeprefix(f"{owner}."))


def default_queue(node: NodeParts, tenant: str, task: str, variants: DeclaredVariants) -> str:
    """Returns the queue of a job that names none. It is the declared queue only if a worker has
    served that queue, so that a job which would run in `default` is not stranded."""
    if not variants:
        return DEFAULT_QUEUE
    in_default, prefix = variant_for_queue(variants, DEFAULT_QUEUE), prefix_for_tenant(tenant)
    for variant in reversed(variants) if in_default is None else (in_default,):
        queue = variant.options.queue
        if queue is None or not variant.routes or variant_for_queue(variants, queue) is None:
            continue
        if variant.canary_of and not _is_served(node, prefix + queue, task):
            continue
        if in_default is None and is_or_was_served(node.raft.state, prefix + DEFAULT_QUEUE, task):
            break  # a worker that declares nothing runs a task of this name there
        if PRINCIPAL.get().sees(prefix + queue):
            return queue
    return DEFAULT_QUEUE


def _is_served(node: NodeParts, queue: str, task: str) -> bool:
    return node.raft.state.tables.workers.active.offers(queue, task)


def _resolve_declaration(
    node: NodeParts, task: str, queue: str | None, unique_key: str | None = None
) -> tuple[str, str, DeclaredVariant | None]:
    """Returns the tenant and the queue of a job, and the variant that applies to it."""
    tenant, name = (PRINCIPAL.get().tenant, "") if queue is None else tenant_and_queue(node, queue)
    variants = declared_variants(node, tenant, task)
    if queue is None:
        name = queue_with_key(node, task, variants, unique_key) or default_queue(
            node, tenant, task, variants
        )
    variant = variant_for_queue(variants, name)
    if variant is None and tenant:  # a worker of the whole cluster may serve all queues
        variant = variant_for_queue(declared_variants(node, "", task), ANY)
    return tenant, name, variant


def declared_options_of(
    node: NodeParts, task: str, queue: str | None
) -> tuple[str, TaskOptions | None]:
    """Returns the tenant of a job in this queue, and the options that its task declares there."""
    tenant, _, variant = _resolve_declaration(node, task, queue)
    return tenant, None if variant is None else variant.options


def queue_with_key(node: NodeParts, task: str, variants: DeclaredVariants, key: str | None) -> str:
    """Returns the queue in which this unique key is taken, or "". For tenants and queue-limited
    keys, unique keys count per queue, so a repeat must go where the first job went before the
    declared queue changed."""
    principal = PRINCIPAL.get()
    if key is None or not principal.queues or not variants:
        return ""
    for queue in (DEFAULT_QUEUE, *(queue for variant in variants for queue in variant.queues)):
        stored = stored_key(queue_scoped_key(principal.prefix + queue, key), task)
        if views.key_keeper(node.raft.state, stored) and principal.sees(principal.prefix + queue):
            return queue
    return ""


def given_options(request: Any) -> frozenset[str]:
    """Returns the names of the options that a job request sets itself."""
    try:
        values = _options_of(request)
    except AttributeError:  # the undo of a call takes no follow-up jobs
        values = tuple(getattr(request, name, None) for name in OPTIONS)
    explicit_options = _explicit_options(tuple(map(type, values)))
    if request.tags and all(tag.startswith(ORIGIN_TAGS) for tag in request.tags):
        return explicit_options - {"tags"}
    return explicit_options


@lru_cache(maxsize=256)
def _explicit_options(kinds: tuple[type, ...]) -> frozenset[str]:
    """Returns the names of the options that a request sets. It takes only the types of their
    values, which most requests have in common, so that the result can be cached."""
    pairs = zip(OPTIONS, kinds, strict=True)
    return frozenset(name for name, kind in pairs if kind not in (NoneType, UnsetType))


def with_defaults[R: LaterRequest](
    node: NodeParts, request: R, only: Collection[str] | None = None
) -> R:
    """Returns the request with its missing options filled in from the declarations, also in its
    follow-up jobs. If `only` is given, only those options are filled in. It also marks a
    request's own `max_retries`. Raises ProblemError and DataKeyMissing."""
    if has_declarations(node) and not are_defaults_off():
        changes = _changes(node, request, ())
    else:
        changes = _undeclared_changes(node, request)
    if only is not None:
        changes = {name: value for name, value in changes.items() if name in only}
        changes = given_costs(getattr(request, "costs", None)) | changes
    return cast(R, _apply_changes(request, changes))


def _undeclared_changes(node: NodeParts, request: Any) -> dict[str, Any]:
    """Like `_changes`, where no declaration applies."""
    options = (_MANIFEST_TASKS.get() or {}).get(request.name)
    changes = _own_retries(request.max_retries, options)
    changes |= given_costs(getattr(request, "costs", None))
    for name in FOLLOW_UPS:
        follow_up = getattr(request, name, None)
        if follow_up is not None and (inner := _undeclared_changes(node, follow_up)):
            changes[name] = replace(follow_up, **inner)
    return changes


def _own_retries(given: Any, options: TaskOptions | None) -> dict[str, Any]:
    """Returns the change that marks a request's own `max_retries`, if it has one."""
    declared = None if options is None else options.max_retries
    if are_own_retries(given, declared):
        return {"max_retries": OwnRetries(given)}
    return {}


def given_costs(costs: Mapping[str, int] | None) -> dict[str, Any]:
    """Returns the change that marks each cost of 1, so that it differs from no cost."""
    if costs and 1 in costs.values():
        return {"costs": marked_costs(costs)}
    return {}


def key_scope_queues() -> tuple[str, ...]:
    """Returns the queues of the caller's API key if it is queue-scoped, and otherwise (). They are
    stored for `with_defaults_within`."""
    principal = PRINCIPAL.get()
    return () if principal.has_tenant else tuple(sorted(principal.queues))


def with_defaults_within[R: LaterRequest](node: NodeParts, request: R, queues: Sequence[str]) -> R:
    """Applies `with_defaults` to a job that the cluster starts on behalf of a key with these
    queues. No queues means that the key was not limited."""
    if not queues:
        return with_defaults(node, request)
    queue_prefixes = tuple(queue[:-1] for queue in queues if queue.endswith(ANY))
    token = PRINCIPAL.set(
        PRINCIPAL.get()._replace(queues=frozenset(queues), beginnings=queue_prefixes)
    )
    try:
        return with_defaults(node, request)
    finally:
        PRINCIPAL.reset(token)


def _apply_changes(request: Any, changes: dict[str, Any]) -> Any:
    if not changes:
        return request
    if isinstance(request, LaterRequest) or changes.keys() <= set(request.__struct_fields__):
        return replace(request, **changes)
    return JobRequest(**asdict(request) | changes)  # it was read as a type with few fields


def _changes(
    node: NodeParts, request: Any, chain: tuple[str, ...], *, may_extend: bool = True
) -> dict[str, Any]:
    """Returns the fields to set on a request. `chain` lists the tasks that precede this follow-up
    job. `may_extend` says whether the job may get declared follow-up jobs."""
    task = request.name
    costs = getattr(request, "costs", None)
    changes = given_costs(costs) if costs else {}
    for name in FOLLOW_UPS:
        if (follow_up := getattr(request, name, None)) is not None:
            inner = _changes(node, follow_up, (*chain, task), may_extend=may_extend)
            changes.update({name: replace(follow_up, **inner)} if inner else {})
    if task is UNSET or request.command is not None:
        return changes
    requested_queue = None if request.queue is UNSET else request.queue
    tenant, queue, variant = _resolve_declaration(
        node, task, requested_queue, getattr(request, "unique_key", None)
    )
    if requested_queue is None and queue != DEFAULT_QUEUE:
        changes["queue"] = queue
    changes |= _own_retries(request.max_retries, variant.options if variant else None)
    if variant is None:
        return changes
    # The prefix that this principal needs in order to name something in the job's tenant.
    prefix = prefix_for_tenant(tenant).removeprefix(PRINCIPAL.get().prefix)
    defaults = _declared_options(variant, prefix).copy()
    for name in given_options(request):
        defaults.pop(name, None)
    if variant.options.key_paths:
        costs = _declared_options(variant, prefix).get("costs", {})
        absent = _absent_keys(request, variant, prefix)
        absent = _add_keys_from_payload(request, absent, costs, defaults)
        of_follow_up = absent if chain else {}
        _require_readable_keys(node, task, prefix_for_tenant(tenant) + queue, of_follow_up)
    for name in FOLLOW_UPS:
        follow_up = defaults.pop(name, None)
        if follow_up is None or not (may_extend and hasattr(request, name)):
            continue
        if task not in chain and len(chain) < CHAIN_MAX:
            follow_up = _with_tenant_prefix(node, follow_up, tenant) if prefix else follow_up
            inner = _changes(node, follow_up, (*chain, task), may_extend=not variant.confined)
            if (allowed := _allowed_follow_ups(replace(follow_up, **inner))) is not None:
                changes[name] = allowed
    if not defaults.keys() <= SPEC_OPTIONS.keys():
        _reconcile(node, request, defaults)
        defaults |= given_costs(defaults.get("costs"))
    return changes | defaults


def absent_keys(node: NodeParts, request: Any) -> KeyPaths:
    """Returns the keys that depend on the task's arguments and that the request lacks."""
    if request.name is UNSET or request.command is not None:
        return {}
    tenant, _, variant = _resolve_declaration(node, request.name, request.queue or None)
    if variant is None or not variant.options.key_paths:
        return {}
    prefix = prefix_for_tenant(tenant).removeprefix(PRINCIPAL.get().prefix)
    return _absent_keys(request, variant, prefix)


def declared_argument_keys(node: NodeParts, task: str, stored_queue: str) -> list[ArgumentKey]:
    """Returns the keys that depend on the arguments of a stored job."""
    queue = stored_queue.removeprefix(PRINCIPAL.get().prefix)
    tenant, _, variant = _resolve_declaration(node, task, queue)
    if variant is None:
        return []
    return argument_keys(
        tenant, variant.options.key_paths, variant.options.costs, node.raft.feature_level
    )


def needs_payload(node: NodeParts, request: Any) -> bool:
    """Returns whether the request's defaults depend on its payload, so no other job shares them."""
    return any(absent_keys(node, request).values())


def reads_ended_job(paths: Sequence[Sequence[str]]) -> bool:
    """Returns whether a key of a follow-up job comes from the job before it."""
    return any("job" in path[:1] for path in paths)


def _require_readable_keys(node: NodeParts, task: str, queue: str, absent: KeyPaths) -> None:
    """Raises ProblemError if a follow-up job would run without one of these keys, and so pass its
    limits. The state machine creates the job, and cannot decrypt."""
    for name, paths in absent.items():
        if reads_ended_job(paths) and node.data_keys.cipher_for_request(queue) is not None:
            raise ProblemError(
                "validation",
                f"the arguments of the follow-up job {task!r} are encrypted, so the cluster cannot "
                f"read the limit key {name} from them: give that job a fixed value in `keys`, or "
                "submit it from a task",
            )


def _absent_keys(request: Any, variant: DeclaredVariant, prefix: str) -> KeyPaths:
    given = request.keys or ()
    declared = variant.options.key_paths or {}
    return {prefix + key: paths for key, paths in declared.items() if prefix + key not in given}


def _add_keys_from_payload(
    request: Any, wanted: KeyPaths, costs: dict[str, int], defaults: dict[str, Any]
) -> KeyPaths:
    """These keys and their declared `costs` join the request's own, so that a caller cannot drop
    them by accident. Returns the wanted keys that the job still lacks."""
    keys = {**(defaults.get("keys") or request.keys or {})}
    for name, paths in wanted.items():
        if (
            request.payload is not UNSET
            and len(keys) < KEYS_MAX
            and (value := key_in(bytes(request.payload), paths))
        ):
            keys[name] = value
            defaults["keys"] = keys
            if name in costs:
                given = defaults.get("costs") or request.costs or {}
                defaults["costs"] = {name: costs[name], **given}
    return {name: paths for name, paths in wanted.items() if name not in keys}


@lru_cache(maxsize=2_048)
def _declared_options(variant: DeclaredVariant, prefix: str = "") -> dict[str, Any]:
    """Returns the declared options of a variant by name, except its queue. Do not change the
    result."""
    fields = asdict(variant.options)
    options = {name: value for name, value in fields.items() if value not in (None, UNSET)}
    for name in ("queue", *NO_JOB_OPTIONS):
        options.pop(name, None)
    return options | _prefixed(variant.options, prefix) if prefix else options


def _prefixed(options: TaskOptions | CallbackRequest, prefix: str) -> dict[str, Any]:
    """Returns the keys, costs and locks of `options` with the tenant's prefix on their names."""
    found: dict[str, Any] = {}
    for name, values in (("keys", options.keys), ("costs", options.costs)):
        if values:
            found[name] = {prefix + key: value for key, value in values.items()}
    if options.locks:
        found["locks"] = [prefix + lock for lock in options.locks]
    return found


def _with_tenant_prefix(node: NodeParts, job: CallbackRequest, tenant: str) -> CallbackRequest:
    """Adds the tenant's prefix to the queues, keys and locks of a declared follow-up job."""
    prefix, queue = prefix_for_tenant(tenant), job.queue
    if queue is UNSET:
        task = job.name or ""
        queue = default_queue(node, tenant, task, declared_variants(node, tenant, task))
    return replace(
        job,
        queue=prefix + queue,
        on_success=job.on_success and _with_tenant_prefix(node, job.on_success, tenant),
        on_failure=job.on_failure and _with_tenant_prefix(node, job.on_failure, tenant),
        **_prefixed(job, prefix),
    )


def _allowed_follow_ups(job: CallbackRequest | None) -> CallbackRequest | None:
    """Removes from a tree of declared follow-up jobs those in queues that the caller may not
    use."""
    principal = PRINCIPAL.get()
    if job is None or not principal.queues:
        return job
    if not principal.sees(principal.prefix + (job.queue or DEFAULT_QUEUE)):
        return None
    return replace(
        job,
        on_success=_allowed_follow_ups(job.on_success),
        on_failure=_allowed_follow_ups(job.on_failure),
    )


def _reconcile(node: NodeParts, request: Any, defaults: dict[str, Any]) -> None:
    """Removes from `defaults` what contradicts the options that the request sets itself."""
    if "tags" in defaults and request.tags:
        defaults["tags"] = [*defaults["tags"][: TAGS_MAX - len(request.tags)], *request.tags]
    if "costs" in defaults:
        keys = defaults.get("keys") or request.keys or ()
        defaults["costs"] = {key: cost for key, cost in defaults["costs"].items() if key in keys}
    for name, opposite in (("requires", request.avoids), ("avoids", request.requires)):
        if name in defaults and opposite:
            defaults[name] = dict(defaults[name].items() - opposite.items())
    if getattr(request, "expires_at", None) is not None:
        defaults.pop("queue_timeout_seconds", None)
    if (total_s := defaults.get("total_timeout_seconds")) is not None:
        wait_ms = to_ms(getattr(request, "delay_seconds", None) or 0)
        if (run_at := getattr(request, "run_at", None)) is not None:
            wait_ms = round(run_at.timestamp() * 1000) - node.clock.now_ms()
        if to_ms(total_s) <= wait_ms:
            del defaults["total_timeout_seconds"]


def sets_retries(items: Sequence[Any] | CompactBatch) -> bool:
    """Returns whether a batch may need `batch_with_defaults` although no task is declared."""
    jobs = [items.head] if isinstance(items, CompactBatch) else items
    if isinstance(jobs, list) and are_fast_decoded(jobs):
        return any(map(_retries_of, jobs))
    return any(
        job.max_retries or job.costs or job.on_success or job.on_failure
        for job in jobs
        if not isinstance(job, ProblemError)
    )


def batch_with_defaults(
    node: NodeParts, items: list[JobRequest | ProblemError] | CompactBatch
) -> Yielding[list[JobRequest | ProblemError] | CompactBatch]:
    """Applies `with_defaults` to a batch. Jobs that differ only in their payloads are filled in
    once."""
    if isinstance(items, list) and are_fast_decoded(items):
        jobs = cast(list[Any], items)
        if not (_may_apply(node, jobs) or sets_retries(jobs)):
            return items
        payloads = [job.payload for job in jobs]
        if take_payloads(jobs, NO_LIMIT) is not None:
            items = CompactBatch(jobs[0], payloads)
    if isinstance(items, CompactBatch):
        if items.head.unique_key is None and not needs_payload(node, items.head):
            items.head = with_defaults(node, items.head)
            return items
        items = [*items.as_requests()]
    previous_options: Any = None
    is_per_job = False
    changes: dict[str, Any] = {}
    principal = PRINCIPAL.get()
    for position, job in enumerate(items):
        if position % JOBS_AT_ONCE == 0:
            yield
        if isinstance(job, ProblemError):
            continue
        queue = ""  # The queue may depend on the unique key only where such keys count per queue.
        if principal.queues and job.unique_key and job.queue is UNSET and job.name:
            variants = declared_variants(node, principal.tenant, job.name)
            queue = queue_with_key(node, job.name, variants, job.unique_key)
        key_names = job.keys and [*job.keys]
        options = (
            _shared_fields(job),
            queue,
            key_names,
            job.description is None,
            job.metadata is None,
        )
        if options != previous_options or is_per_job:
            try:
                changes = _changes(node, job, ())
            except ProblemError as problem:
                items[position] = problem
                continue
        if options != previous_options:
            previous_options = options
            is_per_job = needs_payload(node, job)
        items[position] = _apply_changes(job, changes)
    return items


def _may_apply(node: NodeParts, jobs: Sequence[Any]) -> bool:
    """Returns whether any of these jobs, which have no follow-ups, may belong to a declared
    task."""
    tenant = PRINCIPAL.get().tenant
    if not tenant and any("." in (queue or "") for queue in {job.queue for job in jobs}):
        return True
    return any(
        find_declaration(node, tenant, task) or find_declaration(node, "", task)
        for task in set(map(_name_of, jobs))
        if task is not UNSET
    )


def are_defaults_cacheable(node: NodeParts, request: JobRequest) -> bool:
    """Returns whether the result of `with_defaults` can be cached until a task's declaration
    changes. It cannot if it also depends on which tenants exist, or on which queues workers have
    served.
    """
    tenant = PRINCIPAL.get().tenant
    if request.queue is not UNSET:
        return bool(tenant) or "." not in request.queue
    variants = declared_variants(node, tenant, request.name or "")
    is_routed = any(variant.routes and variant.options.queue is not None for variant in variants)
    in_default = variant_for_queue(variants, DEFAULT_QUEUE)
    return not is_routed or (in_default is not None and not in_default.canary_of)


def variants_for_unique_key(node: NodeParts, request: JobRequest) -> DeclaredVariants:
    """Returns the task's variants if `queue_with_key` can change the request's queue, or ()."""
    principal = PRINCIPAL.get()
    if not (principal.queues and request.unique_key and request.name and request.queue is UNSET):
        return ()
    return declared_variants(node, principal.tenant, request.name)


def spec_with_defaults(
    node: NodeParts, spec: JobSpec, explicit_options: frozenset[str]
) -> JobSpec | None:
    """Applies `with_defaults` to a `JobSpec`, for the fast path. `explicit_options` is the result
    of `given_options` for the request. Returns None if the job needs a default that a spec cannot
    hold; the ordinary route then handles the request."""
    prefix = PRINCIPAL.get().prefix
    requested_queue = spec.queue.removeprefix(prefix) if "queue" in explicit_options else None
    _, queue, variant = _resolve_declaration(node, spec.name, requested_queue)
    options = variant.options if variant else None
    is_given = "max_retries" in explicit_options and spec.name != "command"
    if is_given and _own_retries(spec.max_retries, options):
        spec = replace(spec, has_own_retries=True)
    return _filled_spec(
        spec, explicit_options, variant, spec.queue if requested_queue else prefix + queue
    )


@lru_cache(maxsize=2_048)
def _filled_spec(
    spec: JobSpec, explicit_options: frozenset[str], variant: DeclaredVariant | None, queue: str
) -> JobSpec | None:
    if variant is not None and any((variant.options.key_paths or {}).values()):
        return None
    defaults = {} if variant is None else _declared_options(variant)
    defaults = {name: value for name, value in defaults.items() if name not in explicit_options}
    tags = defaults.pop("tags", ())
    if not defaults.keys() <= SPEC_OPTIONS.keys() or len(tags) >= TAGS_MAX:
        return None
    return replace(spec, queue=queue, tags=(*tags, *spec.tags), **spec_attributes(defaults.items()))
