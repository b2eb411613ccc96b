"""GET /v1/problems: what needs attention now."""

from __future__ import annotations

from bisect import bisect_right
from itertools import islice
from operator import attrgetter

from cluster.api.access.role_permissions import READ_QUEUE
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Routes
from cluster.api.http.forwarding import SESSION
from cluster.api.pagination import NamesQuery, page_by_name
from cluster.api.problems.finding import Finding
from cluster.api.problems.survey import Survey
from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from quorate.wire.problems import ProblemsPage

routes = Routes("cluster", cells=Cells.EACH)


@routes.add(
    "GET",
    "/v1/problems",
    "List what needs attention, with the fixes",
    need=READ_QUEUE,
    reads_leader_memory=True,
)
async def list_problems(call: ApiRequest[None, NamesQuery]) -> ProblemsPage:
    """The most urgent problems come first. An API key sees the problems of its tenant and queues.
    On a large or busy cluster, the list may be 15 seconds old. Only the leader knows every problem,
    and the list of another node has an entry that says so."""
    may_be_old = call.query.consistency != "linearizable"
    session = call.request.app[SESSION]
    findings = await call.singleton(Survey).findings(call.services, session, may_be_old=may_be_old)
    position = attrgetter("position")

    def find(after: str, limit: int) -> YieldingSearch[list[Finding]]:
        visible = list[Finding]()
        for each in islice(findings, bisect_right(findings, after, key=position), None):
            if len(visible) == limit:
                break
            if each.is_visible():
                visible.append(each)
            yield
        return visible

    views, cursor = await page_by_name(call.services, call.query, find, position, Finding.view)
    return ProblemsPage(
        items=[each for each in views if each.severity != "notice"],
        next_cursor=cursor,
        notices=[each for each in views if each.severity == "notice"],
    )
