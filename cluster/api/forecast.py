"""/v1/forecast: predicts when queues drain and whether schedules and workflows finish in time."""

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services import forecast as service
from cluster.services.access.role_permissions import READ_QUEUE
from cluster.services.forecast import ForecastQuery
from quorate.wire import forecast as wire

routes = Routes("stats")


@routes.add(
    "GET",
    "/v1/forecast",
    "Forecast when queues drain, and whether schedules and workflows finish in time",
    need=READ_QUEUE,
    reads_history=True,
    problems=("unknown_name", "unknown_pool", "overloaded", "history_unavailable"),
)
async def get_forecast(call: ApiRequest[None, ForecastQuery]) -> wire.ForecastAnswer:
    """The forecast assumes the job arrivals and workers of the last two days, and past run times
    and failure rates. A response may be up to 30 seconds old."""
    return await service.get_forecast(call.node, call.query, call.has_disconnected)
