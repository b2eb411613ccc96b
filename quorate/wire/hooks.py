"""Requests and answers about hooks: deliveries of others that start jobs."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import Meta

from .base import Answer, Request, Time, choice
from .rules import Rules, within
from .started import EventName, StartedRequest

SENDERS = {
    "standard": "as standardwebhooks.com has it: Svix, OpenAI, Clerk, Resend, Quorate",
    "stripe": "Stripe",
    "github": "GitHub, Gitea and Forgejo",
    "slack": "Slack",
    "shopify": "Shopify",
    "token": "who sends the secret itself, as GitLab: in X-Gitlab-Token or Authorization: Bearer",
}
Sender = Literal["standard", "stripe", "github", "slack", "shopify", "token"]
DeduplicateBy = Literal["id", "body"]

Secret = Annotated[
    str,
    Meta(min_length=8, max_length=2_000, description="As the sender shows it, or secret://name."),
]


class HookRequest(Request):
    """All that holds from now on. For its jobs `event` is the kind of the delivery, as the sender
    calls it."""

    RULES = Rules(within("job"))

    sender: Annotated[
        Sender, Meta(description=" ".join(f"{name}: {text}." for name, text in SENDERS.items()))
    ]
    secret: Secret
    job: StartedRequest
    old_secret: (
        Annotated[Secret, Meta(description="Taken as well, while the sender changes over.")] | None
    ) = None
    events: Annotated[
        list[EventName],
        Meta(max_length=50, description="Only these start a job: push, or invoice.* (all)."),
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


class HookView(Answer):
    """`path` is where the sender delivers, at any node.

    The counters cover the deliveries that started no job, and are kept in the leader's memory.
    `refused` counts error responses, and `refusal` is the last reason. `ignored` counts deliveries
    that got 200 without a job of their own, and `ignored_reason` is the last reason. `repeated`
    counts repetitions of earlier deliveries."""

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


class HookDelivery(Answer):
    """What became of a delivery. `job_id` null: it starts none. `is_new`: no earlier one did.
    `challenge`: what the sender wants to hear first. `reason`: why no new job was started."""

    job_id: str | None = None
    is_new: bool = False
    challenge: str | None = None
    reason: str | None = None
