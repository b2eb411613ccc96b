"""Routes that activate a version of a template and share a template with other tenants."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.templates.management import PATH_PARAMETERS, TEMPLATE_PATH
from cluster.services.access.role_permissions import OPERATE_TENANT
from cluster.services.base.parameters import Query
from cluster.services.templates import activation_and_sharing as service
from quorate.wire import templates as wire

routes = Routes("templates", PATH_PARAMETERS, cells=Cells.EACH)


@routes.add(
    "POST",
    f"{TEMPLATE_PATH}/activate",
    "Activate another version of a template",
    need=OPERATE_TENANT,
    forward_timeout_s=60.0,
    problems=("version_mismatch", "quota_exceeded", "unconfirmed", "confirmation_required"),
)
async def activate(call: ApiRequest[wire.ActivateRequest, Query]) -> wire.ActivatedTemplate:
    """The version is validated again first, and is not activated if it has become invalid. A tenant
    that uses a shared template can only migrate its own jobs to the active version. If the replay
    needs a confirmation and has none, the version is not activated either."""
    return await service.activate(call.node, call.path("name"), call.body)


@routes.add(
    "PUT",
    f"{TEMPLATE_PATH}/sharing",
    "Set the tenants that may use a template",
    need=OPERATE_TENANT,
)
async def share_template(call: ApiRequest[wire.ShareRequest, Query]) -> wire.TemplateView:
    """Those tenants see the template under its full name, which begins with its owner's tenant.
    They submit its active version to their own queues, with their own secrets."""
    return await service.share_template(call.node, call.path("name"), call.body)
