"""/v1/stats/report: success, durations, worker time and cost of the last day, week or month."""

from collections.abc import Sequence

from ...wire.outcome_and_cost_report import By, Order, ReportAnswer, ReportRow, Span
from .base import Resource

__all__ = ["By", "Order", "ReportAnswer", "ReportRow", "Reports", "Span"]


class Reports(Resource[ReportRow]):
    """Fetches aggregated statistics of finished jobs."""

    path, view = "stats/report", ReportRow

    async def get(
        self, by: By = "task", *, span: Span = "day", order: Order = "jobs", limit: int = 100
    ) -> Sequence[ReportRow]:
        """Returns statistics grouped `by` a field, for the last `span`. `order` sorts the rows in
        descending order: "jobs", "failed", "slowest", "busy" (worker time), "cost" or "waste"."""
        return (await self.whole(by, span=span, order=order, limit=limit)).items

    async def whole(
        self, by: By = "task", *, span: Span = "day", order: Order = "jobs", limit: int = 100
    ) -> ReportAnswer:
        """Returns the rows of `get` together with explanatory `notes`."""
        params = {"by": by, "span": span, "order": order, "limit": limit}
        return await self._request(ReportAnswer, "GET", "/v1/stats/report", params=params)

    async def csv(
        self, by: By = "task", *, span: Span = "day", order: Order = "jobs", limit: int = 10_000
    ) -> str:
        """Returns the rows of `get` as CSV. For Excel, save the text with encoding `utf-8-sig`."""
        params = {"by": by, "span": span, "order": order, "limit": limit}
        response = await self._transport.request("GET", "/v1/stats/report.csv", params=params)
        return response.body.decode("utf-8-sig")
