"""Request and response types for the questions that durable functions ask people."""

from typing import Annotated

from msgspec import Meta, Raw

from .base import Answer, JsonValue, Request, Time, choice
from .parsing.job_fields import YEAR_SECONDS, Label

TEXT_CHARACTERS_MAX = 1_000
NOTE_CHARACTERS_MAX = 10_000
SCHEMA_BYTES_MAX = 32_768
ANSWER_BYTES_MAX = 262_144
REMIND_SECONDS_MIN = 60.0


class Asked(Request):
    """A question to a person. `note` gives background, and `schema` is the answer's JSON Schema.
    The channel `to` is notified, and again every `remind_seconds` unless that is 0."""

    text: Annotated[str, Meta(min_length=1, max_length=TEXT_CHARACTERS_MAX)]
    schema: Annotated[Raw, Meta(description="JSON Schema, as generated from a Python type.")]
    to: Label | None = None
    note: Annotated[str, Meta(max_length=NOTE_CHARACTERS_MAX)] = ""
    remind_seconds: Annotated[float, Meta(ge=0, le=YEAR_SECONDS)] = 0.0


class AnswerRequest(Request):
    """The answer to a question. `name` is the person who has given it."""

    value: Annotated[
        Raw, Meta(description="The answer, which must have the type that the question expects.")
    ]
    name: Annotated[str, Meta(max_length=100)] = ""


class QuestionView(Answer):
    """A question. Its `status` is `over` if it timed out or its job ended. The texts are deleted
    once the question is no longer open."""

    id: str
    text: str = ""
    note: str = ""
    schema: JsonValue = None
    status: Annotated[str, choice("open", "answered", "over")] = "open"
    to: str | None = None
    job_id: str | None = None
    queue: str | None = None
    asked_at: Time | None = None
    due_at: Time | None = None
    told: Annotated[int, Meta(description="The number of notifications sent.")] = 0
    answered_by: str | None = None
    answered_at: Time | None = None
