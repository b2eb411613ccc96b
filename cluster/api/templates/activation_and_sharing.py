"""Routes that activate a version of a template and share a template with other tenants."""

from __future__ import annotations

from msgspec.structs import asdict

from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.role_permissions import OPERATE_TENANT
from cluster.api.access.tenant_name_prefixes import reject_reserved_tenant
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.jobs.name_validation import check_label
from cluster.api.templates.job_migration import MigrationTarget, TemplateMigration
from cluster.api.templates.lookup import (
    ALL,
    find,
    find_own,
    is_owned_by_caller,
    shared_template_error,
    version_of,
)
from cluster.api.templates.replay_checks import ReplayChecks
from cluster.api.templates.template_routes import (
    PATH_PARAMETERS,
    TEMPLATE_PATH,
    propose_template_change,
    render_template_view,
)
from cluster.api.templates.validation_and_filling import decrypted_content, validate_template
from cluster.machine.templates import ActivateTemplate, ShareTemplate, Template, TemplateVersion
from quorate.wire import templates as wire

routes = Routes("templates", PATH_PARAMETERS, cells=Cells.EACH)


@routes.add(
    "POST", f"{TEMPLATE_PATH}/activate", "Activate another version of a template",
    need=OPERATE_TENANT, forward_timeout_s=60.0,
    problems=("version_mismatch", "quota_exceeded", "unconfirmed", "confirmation_required"),
)  # fmt: skip
async def activate(call: ApiRequest[wire.ActivateRequest, Query]) -> wire.ActivatedTemplate:
    """The version is validated again first, and is not activated if it has become invalid. A tenant
    that uses a shared template can only migrate its own jobs to the active version. If the replay
    needs a confirmation and has none, the version is not activated either."""
    options, services, name = call.body, call.services, call.path("name")
    row = find(services, name)
    version = version_of(row, options.version)
    migrates = options.pending or options.replay_failed
    if migrates and wire.kind_of(decrypted_content(services, row, version)) == "workflow":
        detail = "a workflow keeps the version that it started with: leave this field out"
        raise ProblemError(
            "validation", detail, pointer="/pending" if options.pending else "/replay_failed"
        )
    if not is_owned_by_caller(row) and (version.number != row.active or not migrates):
        raise shared_template_error(services, row)
    checks = ReplayChecks(services, options.confirm)
    preview = None
    if options.replay_failed:
        target = MigrationTarget(row, version, name)
        await TemplateMigration(services, target, checks).preview_failed()
        preview = checks.preview.confirmed(options.confirm)
    if is_owned_by_caller(row):
        await _activate_version(services, row, version, options)
    target = MigrationTarget(find(services, name), version, name)
    migration = TemplateMigration(services, target, checks)
    if options.pending:
        await migration.pending()
    if options.replay_failed:
        await migration.failed()
    if migrates:
        await migration.running()
    progress = migration.done
    return wire.ActivatedTemplate(
        **asdict(render_template_view(services, find(services, name), version)),
        jobs_changed=progress.pending,
        jobs_replayed=progress.replayed,
        schedules_changed=progress.schedules,
        jobs_running=progress.running,
        left_count=progress.skipped_count,
        left=progress.skipped,
        more=progress.more,
        preview=preview,
    )


async def _activate_version(
    services: Services, row: Template, version: TemplateVersion, options: wire.ActivateRequest
) -> None:
    expected, number = options.if_version or 0, version.number
    accepted_versions = {0, number, *(each.number for each in row.activations[-2:-1])}
    if (
        number == row.active
        and (options.pending or options.replay_failed)
        and expected in accepted_versions
    ):
        return  # This is a retry after a failover. Only the migration remains.
    await validate_template(services, decrypted_content(services, row, version))
    await propose_template_change(
        services,
        ActivateTemplate(row.name, number, PRINCIPAL.get().label, options.reason, expected),
    )


@routes.add(
    "PUT",
    f"{TEMPLATE_PATH}/sharing",
    "Set the tenants that may use a template",
    need=OPERATE_TENANT,
)
async def share_template(call: ApiRequest[wire.ShareRequest, Query]) -> wire.TemplateView:
    """Those tenants see the template under its full name, which begins with its owner's tenant.
    They submit its active version to their own queues, with their own secrets."""
    row = find_own(call.services, call.path("name"))
    for position, tenant in enumerate(call.body.tenants):
        if tenant != ALL:
            reject_reserved_tenant(
                check_label(tenant, f"/tenants/{position}"), f"/tenants/{position}"
            )
    tenants = tuple(dict.fromkeys(call.body.tenants))
    await propose_template_change(call.services, ShareTemplate(row.name, tenants))
    row = find_own(call.services, call.path("name"))
    return render_template_view(call.services, row, version_of(row, None))
