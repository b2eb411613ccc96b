"""Request and response types for notification channels."""

from typing import Annotated, Any, Literal

from msgspec import Meta

from .base import Answer, Request, Time, choice
from .cross_field_rules import (
    GIVEN,
    NULL,
    FieldRule,
    FieldRules,
    RuleViolation,
    Schema,
    object_schema,
)

HTTP = r"^(https?://[!-~]+|secret://[A-Za-z0-9_-]+)$"
SMTP = r"^(smtps?://[!-~]+|secret://[A-Za-z0-9_-]+)$"
# Channel kind -> its required fields and its optional fields.
FIELDS: dict[str, tuple[tuple[str, ...], tuple[str, ...]]] = {
    "webhook": (("url",), ("secret",)),
    "slack": (("url",), ()),
    "pagerduty": (("secret",), ("url",)),
    "email": (("url", "sender", "receivers"), ()),
}

Kind = Literal["webhook", "slack", "email", "pagerduty"]
ADDRESS = r"^[A-Za-z0-9._%+'-]+@[A-Za-z0-9.-]+$"

Address = Annotated[
    str, Meta(max_length=254, pattern=ADDRESS, description="An address, as ann@example.com.")
]
Receivers = Annotated[list[Address], Meta(min_length=1, max_length=50)]
Url = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=2_000,
        description=(
            "The destination. For email, the server: smtp://user:password@host:587 or "
            "smtps://. For pagerduty, needed only for another region."
        ),
    ),
]
Secret = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=2_000,
        description=(
            "For webhook, the signing key (standardwebhooks.com). For pagerduty, the routing key."
        ),
    ),
]


def _check_kind_fields(request: Any) -> RuleViolation | None:
    required, optional = FIELDS[request.kind]
    for field in ("url", "secret", "sender", "receivers"):
        is_given = getattr(request, field) is not None
        if field in required and not is_given:
            return f"/{field}", f"a channel of kind {request.kind} needs this field"
        if is_given and field not in (*required, *optional):
            return f"/{field}", f"a channel of kind {request.kind} does not take this field"
    return None


def _schema_of_kind(kind: str) -> Schema:
    required, optional = FIELDS[kind]
    fields: dict[str, Schema] = dict.fromkeys(("url", "secret", "sender", "receivers"), NULL)
    fields.update(dict.fromkeys(required, GIVEN), kind={"const": kind})
    for field in optional:
        del fields[field]
    if kind != "pagerduty":
        fields["url"] = {"type": "string", "pattern": SMTP if kind == "email" else HTTP}
    return object_schema(fields, "kind", *required)


class ChannelRequest(Request):
    """A channel's definition. `url` and `secret` may be `secret://name`, and cannot be read
    back."""

    RULES = FieldRules(
        FieldRule(
            _check_kind_fields, lambda _: {"anyOf": [_schema_of_kind(kind) for kind in FIELDS]}
        ),
    )

    kind: Kind
    url: Url | None = None
    secret: Secret | None = None
    sender: Address | None = None
    receivers: Receivers | None = None


class ChannelView(Answer):
    """A notification channel. `server` is the destination without the rest of its URL. `state` is
    the outcome of the last message or test. For a broken channel, `broken_at` and `error` say since
    when and why."""

    name: str
    kind: str
    server: str | None = None
    signed: bool = False
    sender: str | None = None
    receivers: list[str] = []
    changed_at: Time | None = None
    state: Annotated[str, choice("untried", "works", "broken")] = "untried"
    tried_at: Time | None = None
    broken_at: Time | None = None
    error: str | None = None


class DeliveryView(Answer):
    """The outcome of sending a notification, with the receiver's response in `detail`."""

    delivered: bool
    detail: str = ""
