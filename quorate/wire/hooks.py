"""Request and response types for incoming webhooks, which start jobs."""

from typing import Annotated, Any, Literal

from msgspec import Meta

from .base import Answer, Request, Time, choice
from .cross_field_rules import FieldRules, nested_rules
from .triggered_jobs import EventName, StartedRequest

SENDERS = {
    "standard": "the standardwebhooks.com scheme, used by Svix, OpenAI, Clerk, Resend and Quorate",
    "stripe": "Stripe",
    "github": "GitHub, Gitea and Forgejo",
    "slack": "Slack",
    "shopify": "Shopify",
    "token": (
        "senders such as GitLab that put the secret in X-Gitlab-Token or Authorization: Bearer"
    ),
}
Sender = Literal["standard", "stripe", "github", "slack", "shopify", "token"]
DeduplicateBy = Literal["id", "body"]

Secret = Annotated[
    str,
    Meta(min_length=8, max_length=2_000, description="The sender's secret, or secret://name."),
]


class HookRequest(Request):
    """The complete definition of an incoming webhook. In each job's payload, `event` is the
    sender's name for the type of delivery."""

    RULES = FieldRules(nested_rules("job"))

    sender: Annotated[
        Sender, Meta(description=" ".join(f"{name}: {text}." for name, text in SENDERS.items()))
    ]
    secret: Secret
    job: StartedRequest
    old_secret: Annotated[Secret, Meta(description="Also accepted, during a rotation.")] | None = (
        None
    )
    events: Annotated[
        list[EventName],
        Meta(
            max_length=50,
            description="The events that start a job, e.g. push or invoice.*. Default: all.",
        ),
    ] = []
    deduplicate_by: Annotated[
        DeduplicateBy,
        Meta(
            description="How a repeated delivery is recognised. id: by the sender's delivery id. "
            "body: by an identical body, even under a new id."
        ),
    ] = "id"
    headers: Annotated[
        bool,
        Meta(description="Add the sender's documented headers to the payload, as `headers`."),
    ] = False
    encoding: Annotated[
        str,
        Meta(
            max_length=40,
            description="The encoding of all bodies, e.g. windows-1252. Default: Unicode for JSON, "
            "and the declared charset for other bodies.",
        ),
    ] = ""


class HookView(Answer):
    """An incoming webhook. `path` is the URL path that the sender calls on any node.

    The counters cover the deliveries that started no job, and are kept in the leader's memory.
    `refused` counts error responses, and `refusal` is the last reason. `ignored` counts deliveries
    that got 200 without a job of their own, and `ignored_reason` is the last reason. `repeated`
    counts repetitions of earlier deliveries.
    """

    name: str
    sender: Annotated[str, choice(*SENDERS)] = ""
    path: str = ""
    job: dict[str, Any] = {}
    events: list[str] = []
    has_old_secret: bool = False
    refused: int = 0
    refusal: str | None = None
    version: int = 0
    changed_at: Time | None = None
    deduplicate_by: Annotated[str, choice("id", "body")] = "id"
    headers: bool = False
    ignored: int = 0
    ignored_reason: str | None = None
    repeated: int = 0
    encoding: str = ""


class HookDelivery(Answer):
    """The outcome of a webhook delivery. `job_id` is null if it has no job. `is_new` is false if an
    earlier delivery started the job, and `reason` says why no new job was started, or that the job
    lacks its key. `challenge` answers the sender's verification request."""

    job_id: str | None = None
    is_new: bool = False
    challenge: str | None = None
    reason: str | None = None
