"""Request and response types for a job's mailbox: messages, replies and published state."""

from typing import Annotated, Any

from msgspec import UNSET, Meta, Raw, UnsetType

from .base import Answer, JsonValue, Request, Time, choice
from .cross_field_rules import (
    FieldRule,
    FieldRules,
    RuleViolation,
    Schema,
    default_schemas,
    exactly_one,
    is_set_schema,
    nested_rules,
    object_schema,
    only_with,
    optional_schema,
)
from .durable import ValueTypes
from .jobs import JobRequest, UniqueKey
from .parsing.job_fields import Label

DEFAULT_TOPIC = "default"
VALUE_BYTES_MAX = 256 << 10  # of a message, a reply or a published value, as JSON
TOPICS_MAX = 20  # that one receive is for
NAME_PATTERN = r"^[A-Za-z0-9_][A-Za-z0-9_.:-]{0,99}$"
NAME_RULE = "1 to 100 letters, digits and _ . : -, beginning with a letter, a digit or _"

Name = Annotated[str, Meta(pattern=NAME_PATTERN, description=f"{NAME_RULE}.")]
STATUSES = ("unread", "received", "replied", "rejected", "undelivered", "unanswered")


class MessageRequest(Request):
    """A message for one job. Its function receives the messages of a `topic` in the order in which
    they were accepted. With `expects_reply` the reply can still be read after the function has
    begun again."""

    payload: Annotated[Raw | UnsetType, Meta(description="Any JSON value.")] = UNSET
    topic: Name = DEFAULT_TOPIC
    expects_reply: bool = False
    payload_types: ValueTypes = ""


def _start_error(request: Any) -> RuleViolation | None:
    """Validates the job that a message submits if no job has its key yet. Returns the JSON pointer
    and message of the first violation, or None."""
    job = request.job
    if job.unique_key is None:
        return "/job/unique_key", "The job needs a unique key, by which later messages find it."
    if job.on_conflict != "return":
        text = "The job that has the key gets the message. Leave `on_conflict` out."
        return "/job/on_conflict", text
    for field in ("schedule", "depends_on"):
        if getattr(job, field):
            return f"/job/{field}", f"A job that a message starts cannot have `{field}`."
    return None


def _start_schema(kind: type) -> Schema:
    fields = is_set_schema(JobRequest, "unique_key") | default_schemas(
        JobRequest, "on_conflict", "schedule"
    )
    fields["depends_on"] = {"maxItems": 0}
    return optional_schema({"job": object_schema(fields, "unique_key")})


class AddressedMessageRequest(MessageRequest):
    """A message for the live job of `task` that has `unique_key`. `queue` chooses among jobs with
    the same key in several queues. Or a message for `job`, which is submitted in the same atomic
    step unless a job has its `unique_key` already."""

    RULES = FieldRules(
        exactly_one("task", "job", message="Give either `task` and `unique_key`, or `job`."),
        only_with("task", "unique_key", "Name the recipient's `unique_key`, too."),
        only_with("unique_key", "task"),
        only_with("queue", "task"),
        nested_rules("job"),
        FieldRule(_start_error, _start_schema, about="job"),
    )

    task: Label | None = None
    unique_key: UniqueKey | None = None
    queue: Label | None = None
    job: JobRequest | None = None


class MessageView(Answer):
    """`status` is `unread`, then `received`, then `replied` or `rejected`. If the job has ended
    first, an unread message is `undelivered`, and a received one that expects a reply is
    `unanswered`. `output` is the reply, or the reason of a rejection. If a message that was sent
    with `job` has moved to the next job with that key, `job_id` is that job."""

    id: str
    job_id: str = ""
    topic: str = DEFAULT_TOPIC
    status: Annotated[str, choice(*STATUSES)] = "unread"
    payload: JsonValue = None
    output: JsonValue = None
    expects_reply: bool = False
    sent_at: Time | None = None
    received_at: Time | None = None
    replied_at: Time | None = None
    sent_by: Annotated[str | None, Meta(description="The sender's API key, as `name (id)`.")] = None
    output_types: ValueTypes | UnsetType = UNSET


class SentMessage(MessageView):
    """A message that was just sent. `is_new_job` is true if the request also submitted the job."""

    is_new_job: bool = False


class StateView(Answer):
    """A value that a function has published. `published_at` is null if it has not yet; then
    `is_final` says that it never will, because the job has ended."""

    name: str
    payload: JsonValue = None
    published_at: Time | None = None
    is_final: bool = False
    payload_types: ValueTypes | UnsetType = UNSET


class MailboxView(Answer):
    """A job's mailbox. `is_open` is true while the job accepts messages. `receiving` lists the
    topics that its function is waiting for, and `state` its published values."""

    job_id: str
    is_open: bool = False
    unread: int = 0
    received: int = 0
    receiving: list[str] = []
    state: list[StateView] = []
