"""/v1/audit: the audit log, which records who changed what, and when."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access import audit as service
from cluster.services.access.audit import AuditAnswer, AuditQuery
from cluster.services.access.role_permissions import OPERATE_TENANT

routes = Routes("access", cells=Cells.EACH)


@routes.add("GET", "/v1/audit", "Show who changed what, newest first", need=OPERATE_TENANT)
async def get_audit(call: ApiRequest[None, AuditQuery]) -> AuditAnswer:
    """The log holds the newest 10,000 changes since access control was enabled. A tenant's key sees
    only the changes made with that tenant's keys or to that tenant's resources."""
    return await service.get_audit(call.node, call.query)
