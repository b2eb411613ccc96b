"""/v1/stats/report: outcomes, durations and cost of finished jobs, by task, queue, tag or
tenant."""

import csv
import io

from aiohttp import web

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ_QUEUE
from cluster.services.nodes import outcome_and_cost_report as service
from cluster.services.nodes.outcome_and_cost_report import ReportQuery
from quorate.wire.outcome_and_cost_report import ReportAnswer, ReportRow

routes = Routes("stats")
FORMULA_PREFIXES = ("=", "+", "-", "@", "\t", "\r")


@routes.add(
    "GET",
    "/v1/stats/report",
    "Success, durations, worker time and cost of the last day, week or month",
    need=READ_QUEUE,
    reads_history=True,
    problems=("history_unavailable",),
)
async def get_report(call: ApiRequest[None, ReportQuery]) -> ReportAnswer:
    """Jobs that finished less than a minute ago may be missing. `notes` says if older jobs are
    missing too."""
    return await service.build_report(call.node, call.query)


@routes.add(
    "GET",
    "/v1/stats/report.csv",
    "Download the job report as CSV",
    need=READ_QUEUE,
    response_media_type="text/csv",
    reads_history=True,
    problems=("history_unavailable",),
)
async def get_report_csv(call: ApiRequest[None, ReportQuery]) -> web.Response:
    answer = await service.build_report(call.node, call.query)
    text = io.StringIO()
    text.write("\ufeff")  # Without a BOM, Excel assumes a legacy code page.
    writer = csv.writer(text)
    writer.writerow([call.query.by, *ReportRow.__struct_fields__[1:]])
    for row in answer.items:
        cells = [getattr(row, name) for name in ReportRow.__struct_fields__[1:]]
        writer.writerow([escape_csv_cell(row.name or ""), *cells])
    name = f"quorate-{call.query.by}-{call.query.span}.csv"
    return web.Response(
        text=text.getvalue(),
        content_type="text/csv",
        charset="utf-8",
        headers={"Content-Disposition": f'attachment; filename="{name}"'},
    )


def escape_csv_cell(text: str) -> str:
    """Escapes a cell so that a spreadsheet does not evaluate it as a formula."""
    return f"'{text}" if text.startswith(FORMULA_PREFIXES) else text
