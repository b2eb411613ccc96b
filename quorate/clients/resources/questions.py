"""`client.questions`: questions that durable functions ask people, such as approvals."""

from collections.abc import AsyncIterator, Sequence
from typing import Any

import msgspec

from ...wire.questions import AnswerRequest, QuestionView
from .. import payloads
from ..transport import Consistency
from .base import Listable, Readable


class Questions(Listable[QuestionView], Readable[QuestionView]):
    """Lists and answers open questions, ordered by age. A question closes when it is answered, when
    it times out, or when its job ends."""

    path, view = "questions", QuestionView

    async def iterate(
        self,
        *,
        to: str | None = None,
        job_id: str | None = None,
        page_size: int = 500,
        consistency: Consistency | None = None,
    ) -> AsyncIterator[QuestionView]:
        """Yields open questions page by page, optionally only for the channel `to` or one job."""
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
        """Returns open questions, optionally only for the channel `to` or one job."""
        found = self.iterate(to=to, job_id=job_id, consistency=consistency)
        return [view async for view in found]

    async def answer(self, question_id: str, value: Any, *, name: str = "") -> QuestionView:
        """Answers a question, which resumes the function that asked it.

        Args:
            name: The person for whom you answer, in at most 100 characters. The answer's `by`
                is then this name, followed by that of the API key.

        Raises:
            AccessDenied: The key is no operator's, and was created without `--answers`.
            ValidationError: The value does not have the expected type.
            Conflict: The question was already answered.
        """
        body = AnswerRequest(msgspec.Raw(payloads.encode_payload(self._with_items(value))), name)
        path = self._item_path(question_id, "answer")
        return await self._request(QuestionView, "POST", path, body, replayable=False)
