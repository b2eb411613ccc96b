"""Serves the questions of durable functions (`ctx.ask`) in the in-memory cluster."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import msgspec

from ..clients.connection.http1 import Response
from ..errors import ValidationError
from ..wire import decoders
from ..wire.question_answer_validation import find_schema_violation
from ..wire.questions import AnswerRequest, QuestionView
lazy from .eager_attempt_runner import Run


def views(runs: Iterable[Run]) -> Iterator[QuestionView]:
    """Yields the open questions of these jobs."""
    for run in runs:
        for number, question in run.questions.items():
            yield QuestionView(
                f"{run.assignment.job_id}-{number}",
                question.text,
                question.note,
                question.schema,
                to=question.to,
                job_id=str(run.assignment.job_id),
                queue=run.assignment.queue,
            )


def respond(
    runs: Sequence[Run], rest: list[str], body: bytes, ask_node: Callable[[], Response]
) -> Response:
    """Answers a request to /v1/questions; `rest` is the rest of its path. The questions of durable
    functions come from `runs`. The node knows only the questions of workflows."""
    open_questions = {view.id: view for view in views(runs)}
    if not rest:
        response = ask_node()
        if response.status >= 400:
            return response
        page = response.json()
        return _json({**page, "items": [*open_questions.values(), *page["items"]]})
    if rest[0] not in open_questions:
        return ask_node()
    return _json(
        _answer(runs, open_questions[rest[0]], body) if rest[1:] else open_questions[rest[0]]
    )


def _answer(runs: Iterable[Run], question: QuestionView, body: bytes) -> QuestionView:
    request = decoders.decode(body, type=AnswerRequest)
    schema: Any = msgspec.json.decode(msgspec.json.encode(question.schema))
    if (mismatch := find_schema_violation(schema, msgspec.json.decode(request.value))) is not None:
        raise ValidationError(f"the answer's value{mismatch.pointer} is invalid: {mismatch.text}")
    run = next(run for run in runs if str(run.assignment.job_id) == question.job_id)
    by = f"{name}, by test" if (name := request.name.strip()) else "test"
    run.answer(int(question.id.rpartition("-")[2]), request.value, by)
    return msgspec.structs.replace(question, status="answered", answered_by=by)


def _json(value: Any) -> Response:
    return Response(200, {}, msgspec.json.encode(value))
