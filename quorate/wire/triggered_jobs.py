"""The definition of a job that an event or an incoming webhook starts."""

from typing import Annotated, Any

from msgspec import UNSET, Meta

from .cross_field_rules import (
    ABSENT,
    GIVEN,
    NULL,
    FieldRule,
    FieldRules,
    RuleViolation,
    Schema,
    object_schema,
)
from .jobs import Delay, DelayMax, OnConflict
from .parsing.job_fields import METADATA_MAX, CallbackRequest, LaterRequest, MetadataName
from .workflows import Pointer

EventName = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=200,
        pattern=r"^[^*]*\*?$",
        description="An event name, or a prefix followed by *, such as payment:*",
    ),
]
KEYLESS: Schema = {
    "properties": {"on_conflict": {"const": "in_order"}, "delay_max_seconds": NULL},
}
PAYLOAD_IS_EVENT = (
    "the job's payload is the event itself: name a task, and give neither a payload nor a command"
)


def _payload_violation(request: Any) -> RuleViolation | None:
    if request.name is UNSET:
        return "/name", "this field is required"
    if request.command is not None:
        return "/command", PAYLOAD_IS_EVENT
    return None if request.payload is UNSET else ("/payload", PAYLOAD_IS_EVENT)


def _missing_key_violation(request: Any) -> RuleViolation | None:
    has_key_options = request.delay_max_seconds is not None or request.on_conflict != "in_order"
    if request.key is None and has_key_options:
        return "/key", (
            "delay_max_seconds and on_conflict need a key: give the JSON pointer of the key in "
            "the body, such as /customer"
        )
    return None


class StartedRequest(LaterRequest, forbid_unknown_fields=True, gc=False, kw_only=True):
    """A job that an event or webhook starts. Its payload is generated, and has the event's name in
    `event` and its data in `body`."""

    RULES = FieldRules(
        FieldRule(
            _payload_violation,
            lambda _: object_schema({"command": NULL, "payload": ABSENT}, "name"),
        ),
        FieldRule(
            _missing_key_violation,
            lambda _: {"anyOf": [KEYLESS, object_schema({"key": GIVEN}, "key")]},
        ),
    )

    on_success: CallbackRequest | None = None
    on_failure: CallbackRequest | None = None
    key: Annotated[
        Pointer | None,
        Meta(
            description=(
                "The JSON pointer of the job's key in the body, such as /customer. Keys are "
                "scoped per task; see on_conflict."
            )
        ),
    ] = None
    on_conflict: OnConflict = "in_order"
    delay_seconds: Delay | None = None
    delay_max_seconds: DelayMax | None = None
    metadata_from: (
        Annotated[
            dict[MetadataName, Pointer],
            Meta(
                max_length=METADATA_MAX,
                description='Metadata from fields of the body, such as {"user": "/customer"}.',
            ),
        ]
        | None
    ) = None
