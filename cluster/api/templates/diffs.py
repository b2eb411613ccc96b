"""Routes that diff template versions, and compare stored templates with a client's copies."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.templates.management import PATH_PARAMETERS, TEMPLATE_PATH
from cluster.services.access.role_permissions import READ_TENANT
from cluster.services.base.parameters import Query
from cluster.services.templates import diffs as service
from cluster.services.templates.diffs import TemplateDiffQuery
from quorate.wire import templates as wire

routes = Routes("templates", PATH_PARAMETERS, cells=Cells.EACH)


@routes.add("GET", f"{TEMPLATE_PATH}/diff", "Compare two versions of a template", need=READ_TENANT)
async def diff_template(call: ApiRequest[None, TemplateDiffQuery]) -> wire.TemplateDiff:
    return await service.diff_template(call.node, call.path("name"), call.query)


@routes.add(
    "POST",
    f"{TEMPLATE_PATH}/plan",
    "Show what storing a template would change",
    need=READ_TENANT,
    body_optional=False,
)
async def plan_template(call: ApiRequest[wire.TemplateContent, Query]) -> wire.TemplateDiff:
    """The template is validated as it would be when stored."""
    return await service.plan_template(call.node, call.path("name"), call.body, call.raw)


@routes.add(
    "POST",
    "/v1/templates/compare",
    "Find the templates that differ from the client's copies",
    cells=Cells.NAMED,
    need=READ_TENANT,
)
async def compare_templates(call: ApiRequest[wire.CompareRequest, Query]) -> wire.ComparedTemplates:
    """Compares digests, so one small request covers all templates of a folder or an application."""
    return service.compare_templates(call.node, call.body)
