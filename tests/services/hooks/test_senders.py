"""Tests webhook signature checks, with examples from the senders' own documentation."""

import base64
import hashlib
import hmac
import time
from typing import Any

import pytest
from multidict import CIMultiDict

from cluster.services.hooks.provider_signatures import (
    IncomingWebhook,
    VerificationError,
    verify_delivery,
)
from cluster.services.hooks.webhook_body_parsing import parse_webhook_body

SLACK = (
    "token=xyzz0WbapA4vBCDEFasx0q6G&team_id=T1DC2JH3J&team_domain=testteamnow&"
    "channel_id=G8PSS9T3V&channel_name=foobar&user_id=U2CERLKJA&user_name=roadrunner&"
    "command=%2Fwebhook-collect&text=&response_url=https%3A%2F%2Fhooks.slack.com%2Fcommands%2F"
    "T1DC2JH3J%2F397700885554%2F96rGlfmibIGlgcZRskXaIFfN&"
    "trigger_id=398738663015.47445629121.803a0bc887a14d10d2c447fce8b6703c"
)
# Sender, secret, headers, body, time of sending, expected delivery id and expected event.
DOCUMENTED: list[tuple[str, str, dict[str, str], str, int, str, str]] = [
    (
        "github", "It's a Secret to Everybody",
        {"X-Hub-Signature-256":
         "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17",
         "X-GitHub-Event": "push"},
        "Hello, World!", 0, hashlib.sha256(b"Hello, World!").hexdigest(), "push",
    ),
    (
        "slack", "8f742231b10e8888abcd99yyyzzz85a5",
        {"X-Slack-Signature":
         "v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503",
         "X-Slack-Request-Timestamp": "1531420618"},
        SLACK, 1531420618,
        "v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503", "/webhook-collect",
    ),
    (
        "standard", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw",
        {"webhook-id": "msg_p5jXN8AQM9LWM0D4loKWxJek", "webhook-timestamp": "1614265330",
         "webhook-signature": "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="},
        '{"test": 2432232314}', 1614265330, "msg_p5jXN8AQM9LWM0D4loKWxJek", "",
    ),
]  # fmt: skip


def received(headers: dict[str, str], body: str, now_s: float) -> IncomingWebhook:
    kind = "application/x-www-form-urlencoded" if "&" in body else ""
    return IncomingWebhook(CIMultiDict({**headers, "Content-Type": kind}), body.encode(), now_s)


@pytest.mark.parametrize(
    ("sender", "secret", "headers", "body", "sent_s", "id", "event"),
    DOCUMENTED,
    ids=[each[0] for each in DOCUMENTED],
)
def test_a_documented_delivery_is_taken_and_a_forged_one_is_not(
    sender: str, secret: str, headers: dict[str, str], body: str, sent_s: int, id: str, event: str
) -> None:
    said = received(headers, body, sent_s + 299)
    assert verify_delivery(sender, ["another secret", secret], said)[:2] == (id, event)
    for forged in (
        received(headers, body + " ", sent_s),
        received({name: f"{text}0" for name, text in headers.items()}, body, sent_s),
        received({}, body, sent_s),
    ):
        with pytest.raises(VerificationError):
            verify_delivery(sender, [secret], forged)
    with pytest.raises(VerificationError, match="another secret"):
        verify_delivery(sender, ["another secret"], said)
    if sent_s:
        with pytest.raises(VerificationError, match="the request was signed 301 s ago"):
            verify_delivery(sender, [secret], received(headers, body, sent_s + 301))


def stripe(body: str, sent_s: int, secret: str) -> str:
    digest = hmac.new(secret.encode(), f"{sent_s}.{body}".encode(), "sha256").hexdigest()
    return f"t={sent_s},v1={digest},v0=6ffbb59b2300aae63f272406069a9788598b792a944a07aba816edb039"


def test_stripe_signs_time_and_body() -> None:
    body, now_s = '{"id": "evt_1", "type": "invoice.paid"}', int(time.time())
    headers = {"Stripe-Signature": stripe(body, now_s, "whsec_new")}
    said = received(headers, body, now_s)
    assert verify_delivery("stripe", ["whsec_new", "whsec_old"], said)[:2] == (
        "evt_1",
        "invoice.paid",
    )
    with pytest.raises(VerificationError, match="another secret"):
        verify_delivery("stripe", ["whsec_old"], said)


def test_shopify_deliveries_with_equal_bodies_differ_by_topic() -> None:
    digest = base64.b64encode(hmac.digest(b"s" * 9, b"{}", "sha256")).decode()
    ids = set()
    for topic in ("orders/create", "orders/paid", "orders/paid"):
        headers = {"X-Shopify-Hmac-Sha256": digest, "X-Shopify-Topic": topic}
        said = verify_delivery("shopify", ["s" * 9], received(headers, "{}", 0))
        assert said.event == topic
        ids.add(said.id)
    assert len(ids) == 2


def test_a_slack_url_verification_yields_its_challenge() -> None:
    body = '{"type": "url_verification", "challenge": "3eZbrw1a"}'
    digest = hmac.new(b"s" * 9, f"v0:100:{body}".encode(), "sha256").hexdigest()
    headers = {"X-Slack-Signature": f"v0={digest}", "X-Slack-Request-Timestamp": "100"}
    said = verify_delivery("slack", ["s" * 9], received(headers, body, 100))
    assert said.challenge == "3eZbrw1a" and said.is_test


@pytest.mark.parametrize(
    ("body", "kind", "data"),
    [
        (b'{"a": [1]}', "application/json", {"a": [1]}),
        (b'{"a": "b=c&d"}', "application/x-www-form-urlencoded", {"a": "b=c&d"}),
        (b"payload=%7B%22a%22%3A1%7D", "application/x-www-form-urlencoded", {"a": 1}),
        (b"text=a+b&user=", "application/x-www-form-urlencoded; charset=utf-8",
         {"text": "a b", "user": ""}),
        (b"<xml/>", "text/xml", "<xml/>"),
        (b"", "", ""),
        (b"[" * 600 + b"]" * 600, "application/json", "[" * 600 + "]" * 600),
    ],
)  # fmt: skip
def test_a_body_is_parsed_as_json_form_or_text(body: bytes, kind: str, data: Any) -> None:
    assert parse_webhook_body(body, kind) == data


@pytest.mark.parametrize(("offset_s", "text"), [(-3_600, "3600 s ago"), (3_600, "3600 s from now")])
def test_a_signature_from_another_time_is_refused(offset_s: int, text: str) -> None:
    now_s = 1_800_000_000
    headers = {"Stripe-Signature": stripe("{}", now_s + offset_s, "whsec_new")}
    with pytest.raises(VerificationError, match=text):
        verify_delivery("stripe", ["whsec_new"], received(headers, "{}", now_s))
