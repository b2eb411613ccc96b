"""`client.problems`: what needs attention in the cluster."""

from __future__ import annotations

from collections.abc import Sequence

from ...wire.problems import ProblemView
from ..transport import Consistency
from .base import Listable


class Problems(Listable[ProblemView]):
    """Lists the problems that the dashboard shows under *Needs attention*."""

    path = "problems"
    view = ProblemView

    async def list(self, *, consistency: Consistency | None = None) -> Sequence[ProblemView]:
        """Returns the current problems that the API key may see, the most urgent first."""
        return await super().list(consistency=consistency)
