"""/v1/stats/report: success, durations, worker time and cost of the last day, week or month."""

from __future__ import annotations

from collections.abc import Sequence

from ...wire.report import By, Order, ReportAnswer, ReportRow, Span
from .base import Resource

__all__ = ["By", "Order", "ReportAnswer", "ReportRow", "Reports", "Span"]


class Reports(Resource[ReportRow]):
    """What ended, summed up by the cluster."""

    path, view = "stats/report", ReportRow

    async def get(
        self, by: By = "task", *, span: Span = "day", order: Order = "jobs", limit: int = 100
    ) -> Sequence[ReportRow]:
        """First those with most jobs, most `failed` ones, the `slowest`, or those that kept
        workers `busy` for longest, or those with the highest `cost` or `waste`."""
        return (await self.whole(by, span=span, order=order, limit=limit)).items

    async def whole(
        self, by: By = "task", *, span: Span = "day", order: Order = "jobs", limit: int = 100
    ) -> ReportAnswer:
        """The same with `notes` on how to read it."""
        asked = {"by": by, "span": span, "order": order, "limit": limit}
        return await self._ask(ReportAnswer, "GET", "/v1/stats/report", params=asked)

    async def csv(
        self, by: By = "task", *, span: Span = "day", order: Order = "jobs", limit: int = 10_000
    ) -> str:
        """The same for a spreadsheet. Excel wants a byte-order mark (`utf-8-sig`) in the file."""
        asked = {"by": by, "span": span, "order": order, "limit": limit}
        response = await self._transport.request("GET", "/v1/stats/report.csv", params=asked)
        return response.body.decode("utf-8-sig")
