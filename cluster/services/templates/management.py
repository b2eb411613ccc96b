"""Stores, lists, tags and deletes templates, and fills them in."""

from typing import Annotated, Any

from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.templates.versions import templates
from cluster.machine.stored.templates.commands import (
    ActivateTemplate,
    DeleteTemplate,
    ShareTemplate,
    StoreTemplate,
    TagTemplate,
)
from cluster.machine.stored.templates.rows import Template, TemplateVersion
from cluster.machine.stored.templates.tables import BYTES_MAX, Templates
from cluster.services.access.named_rows import visible_name
from cluster.services.access.payload_redaction import may_see_choices, redacted_parameter
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.quota_enforcement import (
    TRIGGER_RESOURCES_MAX,
    require_below_count_limit,
)
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.decoding import escape_pointer_segment
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.base.pagination import NamesQuery, page_by_name
from cluster.services.base.parameters import Query
from cluster.services.base.times import time_field
from cluster.services.manifests.ownership import (
    declaring_application,
    require_deletable,
    require_replaceable,
)
from cluster.services.schedules.task_defaults_sync import sync_schedules_now
from cluster.services.template_filling.filling import (
    decrypted_text,
    filled_request,
    read_content,
    read_request,
    run_off_loop,
    template_tag,
)
from cluster.services.template_filling.lookup import (
    find,
    find_own,
    is_owned_by_caller,
    owner_of,
    require_name_not_shared,
    usable_templates,
    version_of,
)
from cluster.services.template_filling.parameter_checks import require_fitting_parameters
from cluster.services.templates.validation import (
    digest_among,
    shown_content,
    validate_request,
    validated_content,
)
from cluster.services.workflows.failure_rules import template_with_effective_rule
from cluster.services.workflows.new_events import with_constant_waits
from quorate.wire import templates as wire
from quorate.wire.base import Page
from quorate.wire.parsing.size_limits import COUNT_MAX
from quorate.wire.template_parameters import NO_CHOICE, Unfit

TENANT_BYTES_MAX = BYTES_MAX // 8


TemplateChange = StoreTemplate | ActivateTemplate | TagTemplate | ShareTemplate | DeleteTemplate


class DeleteQuery(Query, forbid_unknown_fields=True, frozen=True):
    if_version: Annotated[
        int,
        Meta(ge=0, le=COUNT_MAX, description="Delete the template only if this version is active."),
    ] = 0


def render_template_view(
    node: NodeParts, row: Template, version: TemplateVersion
) -> wire.TemplateView:
    content = shown_content(node, row, version)
    kind = wire.kind_of(content)
    parameters = {name: _parameter_view(each) for name, each in content.parameters.items()}
    is_own = is_owned_by_caller(row)
    return wire.TemplateView(
        name=without_tenant(row.name),
        kind=kind,
        version=version.number,
        active_version=row.active,
        digest=version.digest,
        description=content.description,
        parameters=parameters,
        definition=getattr(content, kind),
        tags=_tags(row, version.number) if is_own else [],
        shared_with=[*row.shared] if is_own else [],
        changed_at=time_field(row.changed_ms),
        shared_by="" if is_own else owner_of(node, row),
    )


def _parameter_view(parameter: Any) -> dict[str, Any]:
    from msgspec import to_builtins

    fields: dict[str, Any] = to_builtins(parameter)
    return {
        "type": "string",
        **(fields if PRINCIPAL.get().sees_payloads else redacted_parameter(fields)),
    }


def _tags(row: Template, number: int) -> list[str]:
    return [tag for tag, tagged in row.tags.items() if tagged == number]


async def list_templates(node: NodeParts, query: NamesQuery) -> Page[wire.TemplateView]:
    return Page(
        *await page_by_name(
            node,
            query,
            lambda after, limit: usable_templates(templates(node.raft.state), after, limit),
            lambda row: row.name,
            lambda row: render_template_view(node, row, version_of(row, None)),
            visible_name,
        )
    )


def get_template(node: NodeParts, name: str, number_or_tag: str) -> wire.TemplateView:
    row = find(node, name)
    return render_template_view(node, row, version_of(row, number_or_tag))


def get_template_history(node: NodeParts, name: str) -> wire.TemplateHistory:
    row = find_own(node, name)
    return wire.TemplateHistory(
        [
            wire.TemplateVersionView(
                version=each.number,
                digest=each.digest,
                created_at=time_field(each.created_ms),
                created_by=each.created_by,
                tags=_tags(row, each.number),
                is_active=each.number == row.active,
            )
            for each in reversed(row.versions)
        ],
        [
            wire.ActivationView(each.number, time_field(each.at_ms), each.by, each.reason)
            for each in reversed(row.activations)
        ],
    )


def _is_stored(row: Template, digest: str, request: wire.TemplateRequest) -> bool:
    """Returns whether storing would change nothing. Applications send their templates at every
    start."""
    number = next((each.number for each in row.versions if each.digest == digest), 0)
    if request.source is not None:
        return number != 0 and row.tags.get(request.source) == number
    return number != 0 and (request.draft or number == row.active)


def require_tenant_quota(table: Templates, size: int) -> None:
    """Raises ProblemError if the tenant would exceed its share of the memory for templates."""
    principal = PRINCIPAL.get()
    if not principal.tenant:
        return
    used = sum(row.size for row in table.page(principal.prefix, "", TRIGGER_RESOURCES_MAX))
    if used + size > TENANT_BYTES_MAX:
        raise ProblemError(
            "quota_exceeded",
            f"the templates of {principal.tenant} may have {TENANT_BYTES_MAX} bytes in "
            "total, counting "
            "all versions: delete unused templates",
        )


async def propose_template_change(node: NodeParts, command: TemplateChange) -> None:
    await propose(node, command)
    if len(node.raft.state.tables.schedule_workflows):
        await sync_schedules_now(node, [command.name])


async def put_template(
    node: NodeParts, name: str, request: wire.TemplateRequest, raw: bytes
) -> wire.TemplateView:
    """Stores a version, and activates it unless it is a draft. Known content keeps its number."""
    stored_name = with_tenant(name)
    table = templates(node.raft.state)
    require_name_not_shared(node, name)
    require_below_count_limit("templates", stored_name, table.by_name, TRIGGER_RESOURCES_MAX)
    if table.find(stored_name) is None:  # Earlier releases accepted any name.
        check_label(name, "/name")
    if request.source is not None and (fault := wire.version_tag_error(request.source)):
        raise validation_error("/source", fault)
    content = await validated_content(node, request, raw, table.find(stored_name))
    digest = await digest_among(node, table.find(stored_name), content)
    row, expected = table.find(stored_name), request.if_version or 0
    if row is not None and declaring_application(node, "template", stored_name):
        # A worker from before its application had a name sends the same template.
        active = row.version(row.active)
        if active is not None and active.digest == digest:
            return render_template_view(node, row, active)
    if row is None or not _is_stored(row, digest, request) or expected not in (0, row.active):
        require_tenant_quota(table, len(content))
        require_replaceable(node, "template", stored_name)
        await propose_template_change(
            node,
            StoreTemplate(
                name=stored_name,
                digest=digest,
                content=content,
                by=PRINCIPAL.get().label,
                reason=request.reason,
                is_draft=request.draft,
                expected=expected,
                source=request.source or "",
            ),
        )
    row = find_own(node, name)
    stored = next((one for one in row.versions if one.digest == digest), row.versions[-1])
    return render_template_view(node, row, stored)


async def tag_template(
    node: NodeParts, name: str, tag: str, request: wire.TagRequest
) -> wire.TemplateView:
    row = find_own(node, name)
    if fault := wire.version_tag_error(tag):
        raise validation_error("/tag", fault)
    version = version_of(row, request.version)
    await propose_template_change(node, TagTemplate(row.name, tag, version.number))
    return render_template_view(node, find_own(node, name), version)


async def untag_template(node: NodeParts, name: str, tag: str) -> None:
    await propose_template_change(node, TagTemplate(find_own(node, name).name, tag, 0))


async def delete_template(node: NodeParts, name: str, query: DeleteQuery) -> None:
    row = find_own(node, name)
    require_deletable(node, "template", row.name)
    await propose_template_change(node, DeleteTemplate(row.name, query.if_version))


async def _instantiate_template(
    node: NodeParts, name: str, request: wire.FillRequest, raw: bytes
) -> tuple[str, int, Any]:
    """Fills in the template and returns its kind, its version and the request. For a bad value,
    raises ProblemError that names the parameter, its type and the version."""
    row = find(node, name)
    version = version_of(row, request.version)
    if request.version is None and not row.active:
        detail = f"template {name} has drafts only: activate one, or give `version`"
        raise ProblemError("conflict", detail)
    text = decrypted_text(node, row, version)
    content = read_content(text)
    kind, label = wire.kind_of(content), f"{name}@{version.number}"
    try:
        size, tag = (
            len(version.content) + len(raw),
            template_tag(name, version.number),
        )
        filled_fields = await run_off_loop(
            size, filled_request, content, text, request.parameters, tag, node.settings
        )
    except Unfit as error:
        parameter = content.parameters.get(error.name)
        type_text = f", a parameter of type {parameter.type}" if parameter is not None else ""
        why = str(error)
        if why.startswith(NO_CHOICE) and not may_see_choices():
            why = f"{NO_CHOICE} its choices, which this key may not see"
        detail = f"{error.name:.64}{type_text} of template {label}: {why}"
        pointer = f"/parameters/{escape_pointer_segment(error.name)}"
        raise ProblemError("validation", detail, pointer=pointer) from None
    await require_fitting_parameters(node, content, request.parameters)
    if content.workflow and "steps" in filled_fields:
        steps = with_constant_waits(content.workflow.get("steps"), filled_fields["steps"])
        filled_fields["steps"] = steps
    return kind, version.number, _with_options(kind, filled_fields, request)


def _with_options(
    kind: str, filled_fields: dict[str, Any], request: wire.FillRequest
) -> dict[str, Any]:
    """Applies the options of this one submission: its key and its start time."""
    if request.key is not None:
        filled_fields[{"job": "unique_key", "schedule": "id", "workflow": "key"}[kind]] = (
            request.key
        )
    start_options = {
        name: value
        for name in ("run_at", "delay_seconds")
        if (value := getattr(request, name)) is not None
    }
    if start_options and kind != "job":
        raise ProblemError(
            "validation",
            f"a {kind} template has no {next(iter(start_options))}: this option applies only to "
            "templates of jobs",
            pointer=f"/{next(iter(start_options))}",
        )
    return {
        **{
            k: v
            for k, v in filled_fields.items()
            if not start_options or k not in ("run_at", "delay_seconds")
        },
        **start_options,
    }


async def request_from_template(
    node: NodeParts, name: str, request: wire.FillRequest, raw: bytes
) -> tuple[str, Any]:
    """Returns the template's kind, and the request for a job, a schedule or a workflow."""
    kind, _, filled_fields = await _instantiate_template(node, name, request, raw)
    return kind, await read_request(node, kind, filled_fields)


async def preview_template(
    node: NodeParts, name: str, request: wire.FillRequest, raw: bytes
) -> wire.FilledAnswer:
    kind, version, filled_fields = await _instantiate_template(node, name, request, raw)
    await validate_request(node, kind, await read_request(node, kind, filled_fields))
    filled = wire.TemplateContent(**{kind: filled_fields})
    shown = template_with_effective_rule(node.raft.state, filled)
    return wire.FilledAnswer(kind, version, getattr(shown, kind))
