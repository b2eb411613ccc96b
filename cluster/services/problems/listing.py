"""Lists the problems that the caller may see, in pages."""

from bisect import bisect_right
from itertools import islice
from operator import attrgetter

from cluster.actors.node_parts import NodeParts
from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.services.base.pagination import NamesQuery, page_by_name
from cluster.services.problems.finding import Finding
from cluster.services.problems.survey import FollowerWarnings, Survey
from quorate.wire.problems import ProblemsPage


async def page_of_problems(
    node: NodeParts, query: NamesQuery, ask_followers: FollowerWarnings
) -> ProblemsPage:
    may_be_old = query.consistency != "linearizable"
    findings = await node.singletons.of(Survey).findings(node, ask_followers, may_be_old=may_be_old)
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

    views, cursor = await page_by_name(
        node, query, find, position, Finding.view, lambda each: each.view().text
    )
    return ProblemsPage(
        items=[each for each in views if each.severity != "notice"],
        next_cursor=cursor,
        notices=[each for each in views if each.severity == "notice"],
    )
