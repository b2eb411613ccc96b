"""Tests that Standard Webhooks libraries and custom receivers can verify webhook signatures."""

import base64
import hashlib
import hmac
import json

import pytest

from cluster.actors.alerts.notification_formats import (
    IncidentMessage,
    build_channel_request,
)
from cluster.machine.stored.alerts.rows import Alert, Channel, Incident
from quorate import Client
from quorate.errors import ValidationError
from quorate.testing import local_node
from quorate.wire.webhook_signing import decode_webhook_secret
from tests.outside.receivers import Hook, receiving

KEY = b"24 bytes, as they advise"
TEXT = base64.b64encode(KEY).decode()
SHORT = base64.b64encode(KEY[:-1]).decode()  # ends with =
TOLD = IncidentMessage(
    "msg_1", "firing", Alert("a", "waiting", 1), Incident(1, "a", "", "t", 1), ""
)


def signatures(secret: str) -> tuple[list[str], bytes]:
    """Returns the signatures of a message and the signed content."""
    request = build_channel_request(Channel("ops", "webhook", "http://a", secret), TOLD, 5_000)
    return request.headers["webhook-signature"].split(" "), b"msg_1.5." + request.body


def signed(key: bytes, content: bytes) -> str:
    return f"v1,{base64.b64encode(hmac.digest(key, content, hashlib.sha256)).decode()}"


def test_the_body_has_the_time_of_the_event_even_if_it_is_sent_late() -> None:
    """The header has the time of the delivery attempt."""
    told = Incident(
        1, "a", "", "t", began_ms=1_000, fired_ms=2_000, notified_ms=3_000, over_ms=4_000
    )
    for event, second in {"firing": 2, "reminder": 3, "over": 4, "test": 9}.items():
        message = TOLD._replace(event=event, incident=told)
        request = build_channel_request(Channel("ops", "webhook", "http://a"), message, 9_000)
        said = json.loads(request.body)["timestamp"]
        assert said == f"1970-01-01T00:00:0{second}+00:00"
        assert request.headers["webhook-timestamp"] == "9"


@pytest.mark.parametrize(
    "secret", [TEXT, f"whsec_{TEXT}", SHORT, SHORT.rstrip("="), f"whsec_{SHORT.rstrip('=')}"]
)
def test_libraries_accept_the_signature(secret: str) -> None:
    """Decodes the secret as standardwebhooks does: strips the prefix and adds padding."""
    found, content = signatures(secret)
    key = base64.b64decode(secret.removeprefix("whsec_") + "==")
    assert signed(key, content) in found
    assert decode_webhook_secret(secret) == key


@pytest.mark.parametrize("secret", [TEXT, "a plain text", "whsec_a plain text"])
def test_receivers_can_use_the_secret_text_as_the_key(secret: str) -> None:
    found, content = signatures(secret)
    assert signed(secret.encode(), content) in found


def test_a_prefixed_base64_secret_gives_one_signature() -> None:
    assert len(signatures(f"whsec_{TEXT}")[0]) == 1


async def test_a_secret_that_is_not_base64_is_refused() -> None:
    """A `secret://` reference is accepted, and the channel test reports the problem instead."""
    hook = Hook()
    async with (
        receiving(hook=hook) as place,
        local_node(encryption_key="ab" * 32) as url,
        Client(url) as client,
    ):
        await client.upgrade()
        with pytest.raises(ValidationError, match="openssl rand -base64 24"):
            await client.channels.set("ops", "webhook", url=f"{place}hook", secret="a plain text")
        await client.secrets.set("hook", "a plain text", tasks=[])
        await client.channels.set("ops", "webhook", url=f"{place}hook", secret="secret://hook")
        view = await client.channels.test("ops")
        assert view.delivered
        assert "this secret is not base64" in view.detail
