"""Lists and answers the questions that durable functions ask people.

A question can be seen and answered by operators of its queue, by keys that were created with
`answers`, and without an API key by anyone who has its link.
"""

import hmac
import secrets
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Raw
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import KEY_DELETED_TEXT
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.proposals.audit_context import SIGNER
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.alerts.channels import channels
from cluster.machine.reducers.durable.views import questions
from cluster.machine.stored.durable.commands import AnswerQuestion
from cluster.machine.stored.durable.rows import BY_CHARACTERS_MAX, Question
from cluster.machine.stored.durable.tables.questions import ANSWERED
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.job_ids import job_id_of
from cluster.services.base.list_search import SearchText, matches
from cluster.services.base.pagination import make_cursor, parse_cursor
from cluster.services.base.parameters import PageQuery
from cluster.services.base.times import time_field, time_text, to_ms
from quorate.wire import questions as wire
from quorate.wire.base import Page
from quorate.wire.parsing.job_fields import Label
from quorate.wire.parsing.nesting_depth import is_too_deep
from quorate.wire.question_answer_validation import find_schema_violation, unsupported_feature

SECRET_BYTES = 16  # sent as hex, so that no program cuts punctuation off the end of the link
SCANNED_MAX = 500  # questions scanned at a time when filtering by channel
PAGERDUTY_KIND = "pagerduty"  # This kind of channel pages people until an alert is resolved.


def validate_question(node: NodeParts, question: wire.Asked) -> None:
    """Raises ProblemError if the question's channel, reminder or answer schema is not usable."""
    schema = bytes(question.schema)
    if question.to is not None:
        channel = channels(node.raft.state).find(with_tenant(question.to))
        if channel is None or channel.kind == PAGERDUTY_KIND:
            reason = (
                "there is no channel"
                if channel is None
                else "questions cannot be sent to the PagerDuty channel"
            )
            advice = (
                "create a channel with `quorate channels set`, then resume the job with "
                "`quorate jobs retry ID`"
            )
            raise ProblemError("unknown_channel", f"{reason} {question.to!r}: {advice}")
        if 0 < question.remind_seconds < wire.REMIND_SECONDS_MIN:
            message = f"the reminder interval must be {wire.REMIND_SECONDS_MIN:.0f} s or more"
            raise ProblemError("validation", message)
    if len(schema) > wire.SCHEMA_BYTES_MAX or is_too_deep(schema):
        message = (
            f"the type of the answer is too large (over {wire.SCHEMA_BYTES_MAX:,} bytes as a JSON "
            "Schema) or nested too deeply: use a simpler type"
        )
        raise ProblemError("validation", message)
    if unsupported := unsupported_feature(_decode_json(schema, "/question/schema")):
        raise ProblemError(
            "validation",
            "the question was not asked, because the cluster cannot validate this part of the "
            f"answer's type: {unsupported}; use a simpler type",
        )


def _decode_json(text: bytes, pointer: str) -> Any:
    """Decodes JSON. Raises ProblemError if it has a number that is out of range."""
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError as error:
        raise ProblemError(
            "validation", f"this JSON value cannot be read: {error}", pointer=pointer
        ) from None


def question_of(question: wire.Asked | None) -> Question | None:
    """Converts a worker's question to its form in the log, with a new secret for its link."""
    if question is None:
        return None
    return Question(
        text=question.text,
        schema=bytes(question.schema),
        to=with_tenant(question.to or ""),
        note=question.note,
        secret=secrets.token_hex(SECRET_BYTES) if question.to else "",
        remind_ms=to_ms(question.remind_seconds),
    )


def _question_view(row: Question) -> wire.QuestionView:
    schema: Any = Raw(row.schema or b"null")
    return wire.QuestionView(
        id=str(row.id),
        text=row.text,
        note=row.note,
        schema=schema,
        status=row.end or "open",
        to=without_tenant(row.to) or None,
        job_id=str(row.job_id),
        queue=without_tenant(row.queue),
        asked_at=time_field(row.asked_ms),
        due_at=time_field(row.due_ms),
        told=row.notifications,
        answered_by=row.by or None,
        answered_at=time_field(row.ended_ms),
    )


class QuestionsQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    to: Annotated[Label | None, Meta(description="Only questions sent to this channel.")] = None
    job_id: Annotated[str | None, Meta(description="Only questions asked by this job.")] = None
    search: SearchText = ""


async def list_questions(node: NodeParts, query: QuestionsQuery) -> Page[wire.QuestionView]:
    state = node.raft.state
    principal = PRINCIPAL.get()
    table, slicer = questions(state), TimeSlicer(node.clock)
    after = parse_cursor(query.cursor, b"q", int) if query.cursor else 0
    if query.job_id is not None:
        function = state.tables.functions.find(job_id_of(query.job_id) or 0)
        ids = [] if function is None else [wait.question for wait in function.waits]
        rows = [table.open[each] for each in ids if each > after]
        found = [row for row in rows if principal.sees(row.queue) and _is_wanted(row, query)]
        return Page(
            [_question_view(row) for row in found[: query.limit]], _next_cursor(found, query.limit)
        )
    found = []
    while len(found) <= query.limit:
        queues = (
            [name for name in table.by_queue if principal.sees(name)] if principal.queues else None
        )
        is_filtered = query.to is not None or query.search
        rows = table.page(queues, after, SCANNED_MAX if is_filtered else query.limit + 1)
        if not rows:
            break
        after = rows[-1].id
        found += [row for row in rows if _is_wanted(row, query)]
        await slicer.step()
    return Page(
        [_question_view(row) for row in found[: query.limit]], _next_cursor(found, query.limit)
    )


def _is_wanted(row: Question, query: QuestionsQuery) -> bool:
    is_sent_to = query.to is None or row.to == with_tenant(query.to)
    return is_sent_to and matches(query.search, f"{row.text} {without_tenant(row.to)} {row.job_id}")


def _next_cursor(found: list[Question], limit: int) -> str | None:
    return make_cursor(b"q%d" % found[limit - 1].id) if len(found) > limit else None


def get_question(node: NodeParts, question_id: str) -> wire.QuestionView:
    return _question_view(_find_question(node, question_id))


async def answer_question(
    node: NodeParts, question_id: str, request: wire.AnswerRequest
) -> wire.QuestionView:
    row = _find_question(node, question_id)
    by = PRINCIPAL.get().label or "somebody without a key"
    return await _record_answer(node, request, row, by)


def _find_question(node: NodeParts, question_id: str) -> Question:
    table = questions(node.raft.state)
    row = table.find(job_id_of(question_id) or 0)
    if row is None or not PRINCIPAL.get().sees(row.queue):
        raise problem_from_rejection(Rejected.UNKNOWN, about=table)
    return row


async def _record_answer(
    node: NodeParts, request: wire.AnswerRequest, row: Question, by: str
) -> wire.QuestionView:
    """`by` describes the key or link. The answer records it after the person's name, which the
    cluster cannot verify."""
    value = bytes(request.value)
    if name := request.name.strip():
        by = f"{name}, by {by}"[:BY_CHARACTERS_MAX]
    _require_open(node, row)
    if len(value) > wire.ANSWER_BYTES_MAX:
        message = f"an answer has at most {wire.ANSWER_BYTES_MAX} bytes, not {len(value)}"
        raise ProblemError("payload_too_large", message)
    if is_too_deep(value):
        raise ProblemError("validation", "the answer is nested too deeply", pointer="/value")
    if mismatch := find_schema_violation(
        msgspec.json.decode(decrypt_payload(node, row.schema)), _decode_json(value, "/value")
    ):
        raise ProblemError("validation", mismatch.text, pointer=f"/value{mismatch.pointer}")
    result = await node.proposer.propose(AnswerQuestion(row.id, value, by))
    current = questions(node.raft.state).find(row.id) or row
    if result == Rejected.ENDED:
        _require_open(node, current)
    if isinstance(result, Rejected):
        raise problem_from_rejection(result, about=questions(node.raft.state))
    return _question_view(current)


def _require_open(node: NodeParts, row: Question) -> None:
    if row.end == ANSWERED:
        raise ProblemError(
            "answered",
            f"the question is closed, because {row.by} answered at {time_text(row.ended_ms)}",
        )
    if row.end or (row.due_ms and row.due_ms <= node.raft.now_ms):
        message = (
            "nobody waits for an answer any more: the job has ended, or the question has timed out"
        )
        raise ProblemError("question_over", message)


def _question_of_link(node: NodeParts, link: str) -> Question:
    """Returns the question of a link. Raises ProblemError if its secret is wrong."""
    question_id, _, secret = link.partition("-")
    table = questions(node.raft.state)
    row = table.find(job_id_of(question_id) or 0)
    expected_secret = "" if row is None else node.data_keys.decrypt_text(row.secret)
    if expected_secret == KEY_DELETED_TEXT.decode():  # The tenant was deleted.
        expected_secret = ""
    if (
        row is None
        or not expected_secret
        or not hmac.compare_digest(expected_secret.encode(), secret.encode())
    ):
        raise ProblemError(
            "unknown_question",
            "this link for answering a job's question is incomplete or wrong, or its question "
            "was closed long ago",
        )
    return row


def _without_private_fields(view: wire.QuestionView) -> wire.QuestionView:
    """Removes the fields that callers without an API key must not see."""
    return replace(view, to=None, job_id=None, queue=None, told=0)


def get_linked(node: NodeParts, link: str) -> wire.QuestionView:
    return _without_private_fields(_question_view(_question_of_link(node, link)))


async def answer_linked(
    node: NodeParts, link: str, request: wire.AnswerRequest
) -> wire.QuestionView:
    """Answers a question without an API key. The secret in the link authorises the answer."""
    row = _question_of_link(node, link)
    tenant = node.data_keys.owner_of(row.to)
    prefix = "" if tenant == NO_TENANT else f"{tenant}."
    link_description = f"the link sent to {row.to.removeprefix(prefix)}"
    if views.access_activation(node.raft.state) is not None:  # else there is no audit trail
        SIGNER.set(f"{link_description} ({prefix}link)")
    return _without_private_fields(await _record_answer(node, request, row, link_description))
