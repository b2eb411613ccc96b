"""/v1/questions: lists and answers the questions that durable functions ask people."""

from typing import Any

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import ANSWER_QUEUE, OPEN
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.durable import questions as service
from cluster.services.durable.questions import QuestionsQuery
from quorate.wire import questions as wire
from quorate.wire.base import Page

routes = Routes("questions")


@routes.add("GET", "/v1/questions", "List the open questions, oldest first", need=ANSWER_QUEUE)
async def list_questions(call: ApiRequest[None, QuestionsQuery]) -> Page[wire.QuestionView]:
    return await service.list_questions(call.node, call.query)


@routes.add("GET", "/v1/questions/{question_id}", "Show a question", need=ANSWER_QUEUE)
async def get_question(call: ApiRequest[None, ReadQuery]) -> wire.QuestionView:
    return service.get_question(call.node, call.path("question_id"))


@routes.add(
    "POST",
    "/v1/questions/{question_id}/answer",
    "Answer a question, once",
    need=ANSWER_QUEUE,
    problems=("unknown_question", "answered", "question_over", "validation"),
)
async def answer_question(call: ApiRequest[wire.AnswerRequest, Query]) -> wire.QuestionView:
    """The function resumes at once. A second answer is rejected with an error that says who
    answered first."""
    return await service.answer_question(call.node, call.path("question_id"), call.body)


LINK: dict[str, Any] = {"path": "/v1/answers/{link}", "need": OPEN}


@routes.add("GET", summary="Show a question by its link", **LINK)
async def get_linked(call: ApiRequest[None, ReadQuery]) -> wire.QuestionView:
    return service.get_linked(call.node, call.path("link"))


@routes.add(
    "POST",
    summary="Answer a question by its link",
    problems=("unknown_question", "answered", "question_over", "validation"),
    **LINK,
)
async def answer_linked(call: ApiRequest[wire.AnswerRequest, Query]) -> wire.QuestionView:
    """The link needs no API key and accepts only one answer."""
    return await service.answer_linked(call.node, call.path("link"), call.body)
