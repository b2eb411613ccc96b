"""/v1/questions: what functions ask people."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any

import msgspec

from ...wire.questions import AnswerRequest, QuestionView
from .. import payloads
from ..transport import Consistency
from .base import Listed, Readable


class Questions(Listed[QuestionView], Readable[QuestionView]):
    """The open ones, by age. One ends with its answer, with its time or with its job."""

    path, view = "questions", QuestionView

    async def iterate(
        self,
        *,
        to: str | None = None,
        job_id: str | None = None,
        page_size: int = 500,
        consistency: Consistency | None = None,
    ) -> AsyncIterator[QuestionView]:
        """Page by page; those that the channel `to` tells of, or of one job."""
        params = {"to": to, "job_id": job_id, "limit": page_size, "consistency": consistency}
        async for view in self._all(**params):
            yield view

    async def list(
        self,
        *,
        to: str | None = None,
        job_id: str | None = None,
        consistency: Consistency | None = None,
    ) -> Sequence[QuestionView]:
        """All of them; those that the channel `to` tells of, or of one job."""
        found = self.iterate(to=to, job_id=job_id, consistency=consistency)
        return [view async for view in found]

    async def answer(self, question_id: str, value: Any) -> QuestionView:
        """The function gets it at once. ValidationError if it is of another type than expected,
        Conflict if somebody was first."""
        said = AnswerRequest(msgspec.Raw(payloads.encode(value)))
        path = self._at(question_id, "answer")
        return await self._ask(QuestionView, "POST", path, said, replayable=False)
