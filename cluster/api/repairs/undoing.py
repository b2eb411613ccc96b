"""/v1/undo: lists the bulk operations that can be undone, and undoes them."""

from cluster.api.http.endpoint_framework import BULK_TIMEOUT_S, ApiRequest, Routes
from cluster.api.http.peer_statuses import peer_statuses
from cluster.services.access.role_permissions import READ_QUEUE, SUBMIT_QUEUE
from cluster.services.base.parameters import Query
from cluster.services.repairs import undoing as service
from quorate.wire.base import Page
from quorate.wire.undo import TakeBackAnswer, TakeBackRequest, UndoableView, UndoId

routes = Routes("undo", {"undo_id": UndoId})


@routes.add(
    "GET", "/v1/undo", "List the operations that can be undone, newest first", need=READ_QUEUE
)
async def list_undo(call: ApiRequest[None, service.UndosQuery]) -> Page[UndoableView]:
    return await service.list_undoable(call.node, call.query)


@routes.add(
    "POST",
    "/v1/undo/{undo_id}",
    "Undo a bulk operation",
    need=SUBMIT_QUEUE,
    problems=("unknown_undo", "unconfirmed", "confirmation_required"),
    forward_timeout_s=BULK_TIMEOUT_S,
)
async def undo(call: ApiRequest[TakeBackRequest, Query]) -> TakeBackAnswer:
    """Restores everything that has not changed since the operation. Follow-up jobs that the
    operation triggered are cancelled unless they have started. If the request is interrupted, send
    it again."""
    return await service.undo(call.node, call.path("undo_id"), call.body, peer_statuses(call))
