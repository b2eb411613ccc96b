"""`client.problems`: what needs attention in the cluster."""

from collections.abc import Sequence

from ...wire.base import Page
from ...wire.problems import ProblemsPage, ProblemView
from ..pagination import paginate
from ..transport import Consistency
from .base import Listable


class Problems(Listable[ProblemView]):
    """Lists the problems that the dashboard shows under *Needs attention*."""

    path = "problems"
    view = ProblemView

    async def list(
        self, *, consistency: Consistency | None = None, notices: bool = False
    ) -> Sequence[ProblemView]:
        """Returns the current problems that the API key may see, the most urgent first. With
        `notices`, the entries with the severity `notice` follow."""

        async def page_at(cursor: str | None) -> Page[ProblemView]:
            params = {"consistency": consistency, "cursor": cursor}
            page = await self._request(ProblemsPage, "GET", "/v1/problems", params=params)
            return Page(page.items + page.notices, page.next_cursor) if notices else page

        return [each async for each in paginate(page_at)]
