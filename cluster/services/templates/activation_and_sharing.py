"""Activates a version of a template, and shares a template with other tenants."""

from msgspec.structs import asdict

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.templates.commands import ActivateTemplate, ShareTemplate
from cluster.machine.stored.templates.rows import Template, TemplateVersion
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import reject_reserved_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import check_label
from cluster.services.template_filling.filling import decrypted_content
from cluster.services.template_filling.lookup import (
    ALL,
    find,
    find_own,
    is_owned_by_caller,
    shared_template_error,
    version_of,
)
from cluster.services.templates.job_migration import MigrationTarget, TemplateMigration
from cluster.services.templates.management import propose_template_change, render_template_view
from cluster.services.templates.replay_checks import ReplayChecks
from cluster.services.templates.validation import validate_template
from quorate.wire import templates as wire


async def activate(
    node: NodeParts, name: str, options: wire.ActivateRequest
) -> wire.ActivatedTemplate:
    row = find(node, name)
    version = version_of(row, options.version)
    migrates = options.pending or options.replay_failed
    if migrates and wire.kind_of(decrypted_content(node, row, version)) == "workflow":
        detail = "a workflow keeps the version that it started with: leave this field out"
        raise ProblemError(
            "validation", detail, pointer="/pending" if options.pending else "/replay_failed"
        )
    if not is_owned_by_caller(row) and (version.number != row.active or not migrates):
        raise shared_template_error(node, row)
    checks = ReplayChecks(node, options.confirm)
    preview = None
    if options.replay_failed:
        target = MigrationTarget(row, version, name)
        await TemplateMigration(node, target, checks).preview_failed()
        preview = checks.preview.confirmed(options.confirm)
    if is_owned_by_caller(row):
        await _activate_version(node, row, version, options)
    target = MigrationTarget(find(node, name), version, name)
    migration = TemplateMigration(node, target, checks)
    if options.pending:
        await migration.pending()
    if options.replay_failed:
        await migration.failed()
    if migrates:
        await migration.running()
    progress = migration.done
    return wire.ActivatedTemplate(
        **asdict(render_template_view(node, find(node, name), version)),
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
    node: NodeParts, row: Template, version: TemplateVersion, options: wire.ActivateRequest
) -> None:
    expected, number = options.if_version or 0, version.number
    accepted_versions = {0, number, *(each.number for each in row.activations[-2:-1])}
    if (
        number == row.active
        and (options.pending or options.replay_failed)
        and expected in accepted_versions
    ):
        return  # This is a retry after a failover. Only the migration remains.
    await validate_template(node, decrypted_content(node, row, version))
    await propose_template_change(
        node,
        ActivateTemplate(row.name, number, PRINCIPAL.get().label, options.reason, expected),
    )


async def share_template(
    node: NodeParts, name: str, request: wire.ShareRequest
) -> wire.TemplateView:
    row = find_own(node, name)
    for position, tenant in enumerate(request.tenants):
        if tenant != ALL:
            reject_reserved_tenant(
                check_label(tenant, f"/tenants/{position}"), f"/tenants/{position}"
            )
    tenants = tuple(dict.fromkeys(request.tenants))
    await propose_template_change(node, ShareTemplate(row.name, tenants))
    row = find_own(node, name)
    return render_template_view(node, row, version_of(row, None))
