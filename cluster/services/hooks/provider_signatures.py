"""Verifies the signature of each webhook provider, and extracts the delivery's id and event name.
This module does no I/O, and the caller passes in the time."""

import base64
import hashlib
import hmac
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from cluster.services.hooks.webhook_body_parsing import parse_webhook_body, repaired_text
from quorate.wire.webhook_signing import decode_webhook_secret

SIGNATURE_AGE_SECONDS_MAX = 300  # The tolerated age of a signature. Senders sign each retry again.
Headers = Mapping[str, str]  # Header names are case-insensitive.
SSL_CHECK_BYTES_MAX = 1_000

# The headers that each sender documents. Signatures and tokens are left out on purpose.
DOCUMENTED_HEADERS: dict[str, tuple[str, ...]] = {
    "standard": ("webhook-id", "webhook-timestamp", "svix-id", "svix-timestamp"),
    "stripe": (),
    "github": (
        "x-github-delivery",
        "x-github-event",
        "x-github-hook-id",
        "x-github-hook-installation-target-id",
        "x-github-hook-installation-target-type",
        "x-github-enterprise-host",
        "x-github-enterprise-version",
    ),
    "slack": ("x-slack-request-timestamp", "x-slack-retry-num", "x-slack-retry-reason"),
    "shopify": (
        "x-shopify-topic",
        "x-shopify-shop-domain",
        "x-shopify-api-version",
        "x-shopify-webhook-id",
        "x-shopify-event-id",
        "x-shopify-triggered-at",
        "x-shopify-name",
    ),
    "token": (
        "idempotency-key",
        "webhook-id",
        "x-gitlab-event",
        "x-gitlab-event-uuid",
        "x-gitlab-instance",
        "x-gitlab-webhook-uuid",
    ),
}
COMMON_HEADERS = ("content-type", "user-agent")


class VerificationError(Exception):
    """A delivery failed verification. The message is for the person who configured the sender."""


class VerifiedDelivery(NamedTuple):
    """The identity of a verified webhook request, and how to respond to it.

    `id` is the same each time the sender repeats the delivery. If it is empty, every delivery is
    new. `is_test`: the sender only tests the address, and no job starts. `empty_reply`: the
    sender would show a response body to a person, or treat it as an error. `legacy_id`: the id that
    an earlier release may have stored, if it differs from `id`.
    """

    id: str
    event: str = ""
    challenge: str | None = None
    is_test: bool = False
    empty_reply: bool = False
    legacy_id: str = ""


@dataclass
class IncomingWebhook:
    """An incoming webhook request whose signature is to be verified. `body` is decompressed, and
    `compressed` is the body as it arrived, if that differs.
    """

    headers: Headers
    body: bytes
    now_s: float
    compressed: bytes | None = None
    encoding: str = ""  # the hook's option

    @cached_property
    def data(self) -> Any:
        """The parsed body. Use it only after the signature check, so strangers cause no parsing."""
        return parse_webhook_body(self.body, self.header("Content-Type"), self.encoding)

    def header(self, name: str) -> str:
        return repaired_text(self.headers.get(name, ""))

    def field(self, *names: str) -> str:
        """Returns the string at this path in the body, or ""."""
        found = self.data
        for name in names:
            found = found.get(name) if isinstance(found, dict) else None
        return found if isinstance(found, str) else ""

    def digests(self, keys: Iterable[bytes], prefix: str = "") -> Iterator[bytes]:
        """Yields the valid HMACs of the prefix and the body. No standard says whether a sender
        signs before or after it compresses, so both are valid."""
        bodies = [self.body] if self.compressed is None else [self.body, self.compressed]
        for key in keys:
            for body in bodies:
                yield hmac.digest(key, prefix.encode() + body, hashlib.sha256)


def verify_delivery(
    sender: str, secrets: Iterable[str], received: IncomingWebhook
) -> VerifiedDelivery:
    """Verifies and identifies a delivery. Raises Refused unless one of the secrets signed it."""
    return SENDERS[sender]([*secrets], received)


def body_id(sender: str, received: IncomingWebhook) -> str:
    """Returns the id of a delivery for a hook that deduplicates by body. Shopify sends equal bodies
    for different topics and shops, for example when an order is created and paid at once."""
    digest = hashlib.sha256(received.body).hexdigest()
    if sender != "shopify":
        return digest
    parts = received.header("X-Shopify-Shop-Domain"), received.header("X-Shopify-Topic"), digest
    return " ".join(filter(None, parts))


def documented_headers(sender: str, received: IncomingWebhook) -> dict[str, str]:
    """Returns the webhook's headers that may be passed to its job, with names in lower case."""
    names = (*COMMON_HEADERS, *DOCUMENTED_HEADERS[sender])
    return {name: received.header(name) for name in names if name in received.headers}


def _id_and_body(sender: str, received: IncomingWebhook, *headers: str) -> str:
    """Returns a delivery id made of headers and the body, for senders whose ids are not signed.
    Because the body is a part of the id, an old delivery that somebody sends again under a future
    id cannot suppress the real delivery with that id."""
    ids = filter(None, map(received.header, headers))
    return " ".join((*ids, body_id(sender, received)))


def _standard(secrets: list[str], received: IncomingWebhook) -> VerifiedDelivery:
    prefix = "webhook" if "webhook-id" in received.headers else "svix"
    message_id, timestamp, signatures = (
        _require_header(received, f"{prefix}-{name}") for name in ("id", "timestamp", "signature")
    )
    keys = [
        key for secret in secrets for key in {decode_webhook_secret(secret), secret.encode()} if key
    ]
    digests = received.digests(keys, f"{message_id}.{timestamp}.")
    _require_match(
        (f"v1,{base64.b64encode(each).decode()}" for each in digests), signatures.split()
    )
    _require_recent(timestamp, received.now_s)
    return VerifiedDelivery(message_id, received.field("type"))


def _stripe(secrets: list[str], received: IncomingWebhook) -> VerifiedDelivery:
    parts = [
        part.partition("=") for part in _require_header(received, "Stripe-Signature").split(",")
    ]
    timestamp = next((value for name, _, value in parts if name.strip() == "t"), "")
    given = (value for name, _, value in parts if name.strip() == "v1")
    _require_match(_hex_digests(secrets, received, f"{timestamp}."), given)
    _require_recent(timestamp, received.now_s)
    return VerifiedDelivery(received.field("id"), received.field("type"))


def _github(secrets: list[str], received: IncomingWebhook) -> VerifiedDelivery:
    signature = _require_header(received, "X-Hub-Signature-256")
    _require_match((f"sha256={each}" for each in _hex_digests(secrets, received)), [signature])
    event = received.header("X-GitHub-Event")
    delivery_id = _id_and_body("github", received, "X-GitHub-Delivery")
    legacy_id = body_id("github", received)
    return VerifiedDelivery(delivery_id, event, is_test=event == "ping", legacy_id=legacy_id)


def _slack(secrets: list[str], received: IncomingWebhook) -> VerifiedDelivery:
    # Slack checks the certificate of a slash command with a small form that may be unsigned.
    if len(received.body) <= SSL_CHECK_BYTES_MAX and received.field("ssl_check") == "1":
        return VerifiedDelivery("", "ssl_check", is_test=True, empty_reply=True)
    timestamp = _require_header(received, "X-Slack-Request-Timestamp")
    signature = _require_header(received, "X-Slack-Signature")
    _require_match(
        (f"v0={each}" for each in _hex_digests(secrets, received, f"v0:{timestamp}:")), [signature]
    )
    _require_recent(timestamp, received.now_s)
    kind = received.field("type")
    if kind == "url_verification":
        return VerifiedDelivery("", kind, received.field("challenge"), is_test=True)
    event = received.field("event", "type") or kind or received.field("command")
    # Only the Events API ignores the response body. Commands and interactions act on it.
    delivery_id = received.field("event_id") or signature
    return VerifiedDelivery(delivery_id, event, empty_reply=kind != "event_callback")


def _shopify(secrets: list[str], received: IncomingWebhook) -> VerifiedDelivery:
    signature = _require_header(received, "X-Shopify-Hmac-Sha256")
    digests = received.digests(secret.encode() for secret in secrets)
    _require_match((base64.b64encode(each).decode() for each in digests), [signature])
    delivery_id = _id_and_body("shopify", received, "X-Shopify-Webhook-Id", "X-Shopify-Event-Id")
    topic = received.header("X-Shopify-Topic")
    legacy_id = f"{topic} {hashlib.sha256(received.body).hexdigest()}"
    return VerifiedDelivery(delivery_id, topic, legacy_id=legacy_id)


def _token(secrets: list[str], received: IncomingWebhook) -> VerifiedDelivery:
    given = received.header("X-Gitlab-Token") or received.header("Authorization")
    if not given:
        raise VerificationError(
            "the request has no token: send the secret as `Authorization: Bearer ...`"
        )
    scheme, _, token = given.partition(" ")
    offered = [given, token] if scheme.lower() == "bearer" else [given]
    _require_match(secrets, offered, "its token does not match the hook's secret")
    delivery_id = received.header("Idempotency-Key") or received.header("webhook-id")
    legacy_id = "" if delivery_id else received.header("X-Gitlab-Event-UUID")
    if legacy_id:
        # GitLab gives the same UUID to all events that one event causes through webhooks.
        delivery_id = _id_and_body("token", received, "X-Gitlab-Event-UUID")
    event = received.header("X-Gitlab-Event") or received.field("type")
    return VerifiedDelivery(delivery_id, event, legacy_id=legacy_id)


SENDERS: dict[str, Callable[[list[str], IncomingWebhook], VerifiedDelivery]] = {
    "standard": _standard,
    "stripe": _stripe,
    "github": _github,
    "slack": _slack,
    "shopify": _shopify,
    "token": _token,
}


def _require_header(received: IncomingWebhook, name: str) -> str:
    value = received.header(name)
    if not value:
        raise VerificationError(
            f"the request has no header {name}: check the webhook's sender type, and that the "
            "sender has a secret"
        )
    return value


def _hex_digests(secrets: list[str], received: IncomingWebhook, prefix: str = "") -> Iterator[str]:
    return (each.hex() for each in received.digests(map(str.encode, secrets), prefix))


def _require_match(
    expected: Iterable[str],
    given: Iterable[str],
    reason: str = "it is signed with another secret, or was changed after it was signed",
) -> None:
    """Raises Refused unless a given value is right. All pairs are compared, to prevent timing
    attacks."""
    offered = [each.strip().encode(errors="replace") for each in given]
    if not sum(hmac.compare_digest(each.encode(), one) for each in expected for one in offered):
        raise VerificationError(reason)


def _require_recent(timestamp: str, now_s: float) -> None:
    """Raises Refused if the signed timestamp is too far from now, to prevent replay attacks."""
    if not (timestamp.isascii() and timestamp.isdecimal() and len(timestamp) < 12):
        raise VerificationError("the signature's timestamp is not a number of seconds")
    age_s = now_s - int(timestamp)
    if abs(age_s) > SIGNATURE_AGE_SECONDS_MAX:
        when = "ago" if age_s > 0 else "from now"
        raise VerificationError(
            f"the request was signed {abs(age_s):.0f} s {when}: check the clocks of the sender "
            "and the nodes"
        )
