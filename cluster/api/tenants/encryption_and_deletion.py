"""Routes that enable payload encryption for a tenant and that delete a tenant."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.workers.stream_websocket import CONNECTIONS
from cluster.services.access.role_permissions import ADMIN
from cluster.services.base.parameters import Query
from cluster.services.tenants import encryption_and_deletion as service
from quorate.wire.api_keys import TenantName
from quorate.wire.tenants import EncryptionAnswer, EncryptionRequest

routes = Routes("access", {"name": TenantName}, cells=Cells.NAMED)


@routes.add(
    "PUT",
    "/v1/tenants/{name}/encryption",
    "Encrypt the payloads, outputs and logs of a tenant's jobs from now on",
    need=ADMIN,
    problems=("encryption_unavailable", "conflict"),
)
async def put_encryption(call: ApiRequest[EncryptionRequest, Query]) -> EncryptionAnswer:
    """The tenant's data key is itself encrypted with a key from the nodes' `encryption_key_file`.
    To rotate that key, add a new line for the tenant above the old line and repeat this request."""
    return await service.put_encryption(call.node, call.path("name"), call.body)


@routes.add(
    "DELETE",
    "/v1/tenants/{name}",
    "Delete a tenant with its API keys, quotas, secrets, settings, dead letters and data key",
    need=ADMIN,
    problems=("validation", "conflict", "unknown_tenant"),
)
async def delete_tenant(call: ApiRequest[None, Query]) -> None:
    """The tenant must have no schedules and no unfinished jobs or workflows. Its finished jobs
    leave the history within minutes. Its encrypted data in backups becomes permanently unreadable
    once you also remove its line from `encryption_key_file`."""
    await service.delete_tenant(call.node, call.path("name"))
    for connection in list(call.request.app[CONNECTIONS]):
        connection.check_api_key()
