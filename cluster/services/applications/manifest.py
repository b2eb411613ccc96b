"""Reads the manifest of a version, and derives the version's id and outline from it."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

import msgspec
from msgspec import UNSET, Raw

from cluster.actors.applications.call_comparison import exact_form
from cluster.actors.applications.graph_differences import digest_of, step_code
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import escape_plaintext
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.stored.applications.rows import Outline, Parameter, StepCode, TaskCode, Version
from cluster.machine.stored.schedules.rows import Omissions
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.access.principals import PRINCIPAL, prefix_for_tenant
from cluster.services.access.queue_scope import served_queues
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.applications.limit_changes import without_limits
from cluster.services.applications.shard_declarations import shard_warnings
from cluster.services.base.decoding import BodyDecoder, escape_pointer_segment
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import check_label
from cluster.services.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    with_defaults,
    without_defaults,
)
from cluster.services.limits.declared_limits import check_declared_limits, outline_limits
from cluster.services.manifests.stored_manifests import stored_manifest
from cluster.services.schedules.inherited_task_options import acting_as_author
from cluster.services.workflows.validate_and_plan_steps import build_step_plans
from quorate.wire import applications as wire
from quorate.wire import decoders
from quorate.wire.event_rules import RuleRequest
from quorate.wire.parsing.job_fields import TaskOptions
from quorate.wire.schedules import ScheduleRequest
from quorate.wire.templates import TemplateContent
from quorate.wire.workflows import WorkflowRequest

ID_BYTES = 6
NOT_OBJECTS = ("string", "integer", "number", "boolean", "array", "null")

_encode = msgspec.json.Encoder(order="deterministic").encode
_OPTIONS = BodyDecoder(TaskOptions, False)
_SCHEDULE = BodyDecoder(ScheduleRequest, False)
_RULE = BodyDecoder(RuleRequest, False)
_TEMPLATE = BodyDecoder(TemplateContent, False)
_WORKFLOW = BodyDecoder(WorkflowRequest, False)


class Declared(NamedTuple):
    """The requests in a manifest, by the names that the code uses."""

    tasks: dict[str, TaskOptions]
    schedules: dict[str, ScheduleRequest]
    rules: dict[str, RuleRequest]
    templates: dict[str, TemplateContent]


@contextmanager
def problems_of(kind: str, name: str) -> Iterator[None]:
    """Makes a ProblemError in the block name the declaration that it concerns."""
    try:
        yield
    except ProblemError as problem:
        pointer = f"/manifest/{kind}s/{escape_pointer_segment(name)}"
        field = f", at {problem.pointer}" if problem.pointer else ""
        detail = f"the {kind} {name:.130}{field}: {problem.detail}"
        raise ProblemError(problem.code, detail, pointer=pointer) from None


@contextmanager
def acting_for(version: Version, declared: Declared | None = None) -> Iterator[None]:
    """Makes the block act with the rights of the keys that have announced a version. A manifest has
    all its options, so the block takes none from the declared defaults."""
    author = Omissions(tenant=prefix_owner(version.name), queues=version.allowed)
    with (
        acting_as_author(author, version.created_by),
        without_defaults(declared and declared.tasks),
    ):
        yield


async def _decoded[T](
    node: NodeParts, kind: str, decoder: BodyDecoder[T], texts: Mapping[str, Raw]
) -> dict[str, T]:
    found, slicer = dict[str, T](), TimeSlicer(node.clock)
    for name, text in texts.items():
        with problems_of(kind, name):
            found[check_label(name, "")] = await decoder.read(bytes(text), None, node.clock)
        await slicer.step()
    return found


async def read_declared(node: NodeParts, manifest: wire.ManifestRequest) -> Declared:
    """Decodes a manifest's requests. Raises ProblemError."""
    options = {name: task.options for name, task in manifest.tasks.items()}
    return Declared(
        await _decoded(node, "task", _OPTIONS, options),
        await _decoded(node, "schedule", _SCHEDULE, manifest.schedules),
        await _decoded(node, "rule", _RULE, manifest.rules),
        await _decoded(node, "template", _TEMPLATE, manifest.templates),
    )


def version_without_outline(application: str, request: wire.VersionRequest) -> Version:
    """Returns the row of a version as the caller has sent it. Raises ProblemError."""
    text, principal = escape_plaintext(_encode(request.manifest)), PRINCIPAL.get()
    if len(text) > wire.MANIFEST_BYTES_MAX:
        raise ProblemError(
            "payload_too_large",
            f"The application's manifest has {len(text):,} bytes, and {wire.MANIFEST_BYTES_MAX:,} "
            "are allowed. Declare smaller payloads, or split the application.",
        )
    for pointer, queues in (
        ("/queues", request.queues),
        ("/manifest/queues", request.manifest.queues),
    ):
        for position, queue in enumerate(queues):
            check_label(queue, f"{pointer}/{position}")
    if (release := request.manifest.release) is not None:
        check_label(release, "/manifest/release")
    digest = blake2b(f"{application} ".encode() + text, digest_size=ID_BYTES).hexdigest()
    return Version(
        name=f"{with_tenant(application)}@{digest}",
        release=release or "",
        manifest=text,
        outline=Outline(),
        served=served_queues(request.queues),
        allowed=tuple(sorted(principal.queues)),
        created_by=principal.label,
    )


async def outline_of(
    node: NodeParts, version: Version, manifest: wire.ManifestRequest, declared: Declared
) -> tuple[Outline, list[str]]:
    """Returns a manifest's outline, and warnings about the workflows that it leaves out."""
    continuing = tuple(sorted(n for n, each in manifest.workflows.items() if each.continue_runs))
    for name, options in declared.tasks.items():
        with problems_of("task", name):
            check_declared_limits(name, options)
    tasks = {
        name: TaskCode(
            with_tenant(declared.tasks[name].queue or DEFAULT_QUEUE),
            tuple(Parameter(each.name, each.type, each.optional) for each in task.parameters),
            digest_of(without_limits(task.options)),
            exact_form(task).contract,
        )
        for name, task in manifest.tasks.items()
    }
    schedules = await _call_digests(node, version, manifest)
    graphs = dict[str, dict[str, StepCode]]()
    warnings = shard_warnings(node, version, manifest)
    for name, workflow in manifest.workflows.items():
        try:
            plans = await plans_of(node, version, workflow)
        except ProblemError as problem:
            warnings.append(
                f"runs of workflow {name} are not compared with the code: {problem.detail}"
            )
            continue
        fixed, slicer, graphs[name] = {*workflow.fixed}, TimeSlicer(node.clock), {}
        for plan in plans:
            graphs[name][plan.id] = step_code(plans, plan, bytes, is_fixed=plan.id in fixed)
            await slicer.step()
    queues = tuple(map(with_tenant, manifest.queues))
    limits = outline_limits(version.application, declared.tasks)
    return Outline(
        queues=queues,
        tasks=tasks,
        schedules=schedules,
        graphs=graphs,
        continuing=continuing,
        limits=limits,
    ), warnings


async def _call_digests(
    node: NodeParts, version: Version, manifest: wire.ManifestRequest
) -> dict[str, str]:
    """Returns the digest of each schedule's call. An unchanged call keeps the digest that the
    current version has stored, because earlier releases computed digests differently."""
    current = node.registry.code_fit.current_version(version.application)
    before = wire.ManifestRequest()
    if current is not None and manifest.schedules:
        with suppress(ProblemError, DataKeyMissing):
            before = stored_manifest(node, current)
    digests, slicer = dict[str, str](), TimeSlicer(node.clock)
    for name in manifest.schedules:
        digests[name] = _call_digest(manifest, name)
        if current and name in before.schedules and _call_digest(before, name) == digests[name]:
            digests[name] = current.outline.schedules[name]
        await slicer.step()
    return digests


def _call_digest(manifest: wire.ManifestRequest, schedule: str) -> str:
    """Returns a digest of how a schedule calls its task, or "" if it starts a workflow. `5` and
    `{"days": 5}` are the same call if the first parameter is `days` and takes no object."""
    request = _SCHEDULE.decode(bytes(manifest.schedules[schedule]), None)
    if request.name is UNSET or request.name not in manifest.tasks:
        return ""
    if request.payload is UNSET:
        return digest_of((request.name, {}))
    parameters = manifest.tasks[request.name].parameters
    if not parameters or bytes(request.payload).startswith(b"{"):
        return digest_of((request.name, request.payload))
    if _may_take_object(parameters[0]):
        return digest_of((request.name, parameters[0].name, request.payload))
    return digest_of((request.name, {parameters[0].name: request.payload}))


class _SchemaType(msgspec.Struct, rename="camel"):
    type: str = ""
    any_of: list[_SchemaType] = []


def _may_take_object(parameter: wire.ParameterRequest) -> bool:
    if parameter.schema is UNSET:
        return True
    try:
        schema = decoders.decode(parameter.schema, type=_SchemaType)
    except msgspec.ValidationError:
        return True
    return any(each.type not in NOT_OBJECTS for each in schema.any_of or [schema])


async def plans_of(
    node: NodeParts, version: Version, workflow: wire.DeclaredWorkflowRequest
) -> tuple[StepPlan, ...]:
    """Builds a declared workflow's steps in the application's tenant. Building starts nothing, so
    it needs no right to their queues. Raises ProblemError."""
    tenant = prefix_owner(version.name)
    everything = Omissions(
        tenant=tenant, queues=(f"{prefix_for_tenant(tenant)}*",) if tenant else ()
    )
    with acting_as_author(everything, PRINCIPAL.get().label):
        request = await _WORKFLOW.read(bytes(workflow.definition), None, node.clock)
        with without_defaults():
            plans = build_step_plans(
                request, node.settings, partial(with_defaults, node), will_run=True
            )
            return await TimeSlicer(node.clock).run(plans)
