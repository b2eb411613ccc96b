"""/v1/broker/records: stores and reads Celery's task states, chords and bindings."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ_QUEUE_PAYLOADS, SUBMIT_QUEUE
from cluster.services.base.parameters import Query
from cluster.services.broker import records as service
from quorate.wire import broker as wire

routes = Routes("broker", cells=Cells.NAMED)


@routes.add(
    "POST",
    "/v1/broker/records",
    "Store or delete records",
    need=SUBMIT_QUEUE,
    large=True,
    problems=("conflict",),
)
async def change_records(call: ApiRequest[wire.RecordChanges, Query]) -> None:
    await service.change_records(call.node, call.body)


@routes.add(
    "POST",
    "/v1/broker/records/replace",
    "Store a record unless it has changed",
    need=SUBMIT_QUEUE,
    needs_idempotency=True,
    problems=("conflict", "version_mismatch"),
)
async def replace_record(call: ApiRequest[wire.RecordReplacement, Query]) -> None:
    await service.replace_record(call.node, call.body)


@routes.add(
    "POST",
    "/v1/broker/records/read",
    "Read records, or wait until one changes",
    need=READ_QUEUE_PAYLOADS,
)
async def read_records(call: ApiRequest[wire.RecordQuery, Query]) -> wire.FoundRecords:
    return await service.read_records(call.node, call.body, call.has_disconnected)
