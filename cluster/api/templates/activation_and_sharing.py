"""Routes that activate a version of a template and share a template with other tenants."""

from __future__ import annotations

from msgspec.structs import asdict

from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.role_permissions import OPERATE_TENANT
from cluster.api.access.tenant_name_prefixes import require_tenant
from cluster.api.endpoint_framework import Call, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.jobs.name_validation import check_label
from cluster.api.templates.job_migration import Migration, MigrationTarget
from cluster.api.templates.lookup import (
    ALL,
    find,
    find_own,
    is_owned_by_caller,
    shared_template_error,
    version_of,
)
from cluster.api.templates.template_routes import NAMES, ONE, change, view_of
from cluster.api.templates.validation_and_filling import check, content_in
from cluster.machine.templates import ActivateTemplate, ShareTemplate, Template, TemplateVersion
from quorate.wire import templates as wire

routes = Routes("templates", NAMES)


@routes.add(
    "POST", f"{ONE}/activate", "Activate another version of a template", need=OPERATE_TENANT,
    problems=("version_mismatch", "quota_exceeded"), forward_timeout_s=60.0,
)  # fmt: skip
async def activate(call: Call[wire.ActivateRequest, Query]) -> wire.ActivatedTemplate:
    """The version is validated again first, and is not activated if it has become invalid. A tenant
    that uses a shared template can only migrate its own jobs to the active version."""
    options, services, name = call.body, call.services, call.path("name")
    row = find(services, name)
    version = version_of(row, options.version)
    follows = options.pending or options.replay_failed
    if follows and wire.kind_of(content_in(services, row, version)) == "workflow":
        detail = "a workflow keeps the version that it started with: leave this field out"
        raise ProblemError(
            "validation", detail, pointer="/pending" if options.pending else "/replay_failed"
        )
    if is_owned_by_caller(row):
        await _use(services, row, version, options)
    elif version.number != row.active or not follows:
        raise shared_template_error(services, row)
    following = Migration(services, MigrationTarget(find(services, name), version, name))
    if options.pending:
        await following.pending()
    if options.replay_failed:
        await following.failed()
    if follows:
        await following.running()
    done = following.done
    return wire.ActivatedTemplate(
        **asdict(view_of(services, find(services, name), version)),
        jobs_changed=done.pending,
        jobs_replayed=done.replayed,
        schedules_changed=done.schedules,
        jobs_running=done.running,
        left_count=done.left_count,
        left=done.left,
        more=done.more,
    )


async def _use(
    services: Services, row: Template, version: TemplateVersion, options: wire.ActivateRequest
) -> None:
    expected, number = options.if_version or 0, version.number
    before = {0, number, *(each.number for each in row.activations[-2:-1])}
    if number == row.active and (options.pending or options.replay_failed) and expected in before:
        return  # This is a retry after a failover. Only the migration remains.
    await check(services, content_in(services, row, version))
    await change(
        services,
        ActivateTemplate(row.name, number, PRINCIPAL.get().label, options.reason, expected),
    )


@routes.add("PUT", f"{ONE}/sharing", "Set the tenants that may use a template", need=OPERATE_TENANT)
async def share_template(call: Call[wire.ShareRequest, Query]) -> wire.TemplateView:
    """Those tenants see the template under its full name, which begins with its owner's tenant.
    They submit its active version to their own queues, with their own secrets."""
    row = find_own(call.services, call.path("name"))
    for place, tenant in enumerate(call.body.tenants):
        if tenant != ALL:
            require_tenant(check_label(tenant, f"/tenants/{place}"), f"/tenants/{place}")
    tenants = tuple(dict.fromkeys(call.body.tenants))
    await change(call.services, ShareTemplate(row.name, tenants))
    row = find_own(call.services, call.path("name"))
    return view_of(call.services, row, version_of(row, None))
