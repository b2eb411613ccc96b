"""Makes one attempt to send a notification: fills in secrets, sends it and checks the response."""

import asyncio
import html
import re
from collections.abc import Sequence
from urllib.parse import unquote, urlsplit

from cluster.actors.alerts.notification_formats import (
    ChannelMessage,
    IncidentMessage,
    build_channel_request,
)
from cluster.actors.payloads.command_encryption import decrypted_row
from cluster.actors.payloads.encryption_at_rest import CannotEncrypt, Encryption
from cluster.actors.payloads.tenant_key_cache import NO_TENANT, DataKeyMissing, DataKeys
from cluster.clock import Clock
from cluster.machine.stored.access.tables import Secrets
from cluster.machine.stored.alerts.rows import Channel
from cluster.raft_state import RaftState
from quorate.system.outgoing import (
    AddressNotAllowed,
    AddressRules,
    NotAllowed,
    NotAnswered,
    Outgoing,
)
from quorate.wire.parsing.retry_after import retry_after_seconds
from quorate.wire.parsing.substitute_secrets_in_urls import (
    fill_secrets_in_text,
    fill_secrets_in_url,
    parse_smtp_url,
)
from quorate.wire.parsing.url_credential_masking import HIDDEN
from quorate.wire.webhook_signing import SECRET_NOT_BASE64, decode_webhook_secret

HTTP_TIMEOUT_S = 20.0
MAIL_SECONDS = 900.0  # The total timeout for a mail server that responds, but slowly.
RESPONSE_BYTES_MAX = 2_000
GONE = 410  # The only final HTTP error. Somebody may fix any other, such as a wrong key.
SECRET_CHARACTERS = 8  # A shorter secret is not redacted, because it could be an ordinary word.
TOKEN_CHARACTERS = 16  # A URL segment of this length is treated as a secret.
WAIT_SECONDS_MAX = 300  # Caps the receiver's Retry-After, because alerts are urgent.


class NotDeliveredError(Exception):
    """A notification was not delivered.

    `is_final` means that a retry would fail too. `delivered_to` lists the recipients who did
    receive it. `retry_after_s` is the retry delay that the receiver asked for, if any.
    """

    def __init__(
        self,
        text: str,
        is_final: bool = False,
        *,
        taken: Sequence[str] = (),
        after_s: float | None = None,
    ) -> None:
        super().__init__(text)
        self.is_final = is_final
        self.delivered_to = taken
        self.retry_after_s = after_s


class NotificationSender:
    def __init__(
        self,
        raft: RaftState,
        clock: Clock,
        encryption: Encryption,
        data_keys: DataKeys,
        rules: AddressRules | None,
        mail_seconds: float = MAIL_SECONDS,
    ) -> None:
        """Without `rules`, a tenant's channels reach only public addresses."""
        self._raft = raft
        self._clock = clock
        self._encryption = encryption
        self._data_keys = data_keys
        self._rules = rules or AddressRules("any")
        self._tenant_rules = rules or AddressRules("public")
        self._mail_seconds = mail_seconds
        self._outgoing: dict[AddressRules, Outgoing] = {}

    async def close(self) -> None:
        for outgoing in list(self._outgoing.values()):
            await outgoing.close()

    async def test(self, channel: Channel, notification: IncidentMessage) -> str:
        """Send a test message. On PagerDuty, also resolve the incident that the test opens."""
        response_text = await self.send(channel, notification)
        if channel.kind == "pagerduty":
            try:
                await self.send(channel, notification._replace(event="over"))
            except NotDeliveredError as error:
                return (
                    f"{response_text}; resolve the test incident in PagerDuty yourself, because "
                    f"resolving it failed: {error}"
                )
        secret = fill_secrets_in_text(self._decrypted(channel).secret, self._secret)
        is_secret_valid = channel.kind != "webhook" or not secret or decode_webhook_secret(secret)
        return response_text if is_secret_valid else f"{response_text}; but {SECRET_NOT_BASE64}"

    async def send(
        self, channel: Channel, notification: ChannelMessage, delivered_to: Sequence[str] = ()
    ) -> str:
        """Send a message and return a short description of the response. `delivered_to` lists
        recipients to skip. Raises NotDeliveredError, whose text contains no secrets."""
        channel = self._decrypted(channel)
        if channel.kind == "email":
            return await self._mail(channel, notification, delivered_to)
        url, secret = (
            fill_secrets_in_url(channel.url, self._secret),
            fill_secrets_in_text(channel.secret, self._secret),
        )
        resolved_channel = Channel(channel.name, channel.kind, url, secret)
        request = build_channel_request(resolved_channel, notification, self._clock.now_ms())
        try:
            response = await self._outgoing_for(channel).send(
                "POST",
                request.url,
                data=request.body,
                headers=request.headers,
                seconds=HTTP_TIMEOUT_S,
                bytes_max=RESPONSE_BYTES_MAX,
            )
        except AddressNotAllowed as error:
            raise NotDeliveredError(f"{error} (see the node setting alerts_to)") from None
        except NotAllowed as error:
            raise NotDeliveredError(str(error)) from None
        except NotAnswered as error:
            raise NotDeliveredError(f"the request got no response: {error}") from None
        if 200 <= response.status < 300:
            return f"the receiver answered with HTTP status {response.status}"
        response_text = " ".join(
            _without_secrets(resolved_channel, response.body.decode(errors="replace")).split()
        )
        text = f"the receiver answered with HTTP status {response.status}: {response_text:.300}"
        text = text.rstrip(": ")
        after_s = retry_after_seconds(response.headers.get("Retry-After"))
        if after_s is not None:
            after_s = min(after_s, WAIT_SECONDS_MAX)
        raise NotDeliveredError(text, response.status == GONE, after_s=after_s)

    async def _mail(
        self, channel: Channel, notification: ChannelMessage, delivered_to: Sequence[str]
    ) -> str:
        from cluster.actors.daemon_threads import run_in_daemon_thread
        from quorate.system.outgoing.mail import Delivery, MailNotSent, message

        try:
            server = parse_smtp_url(channel.url, self._secret)
        except ValueError as error:
            raise NotDeliveredError(f"the mail server cannot be used: {error}") from None
        mail = message(
            channel.sender,
            channel.receivers,
            notification.title,
            notification.text,
            notification.id,
        )
        delivery = Delivery(
            server=server,
            sender=channel.sender,
            receivers=channel.receivers,
            mail=mail,
            rules=self._rules_for(channel),
            taken=delivered_to,
        )
        try:
            async with asyncio.timeout(self._mail_seconds):
                await run_in_daemon_thread(delivery.run)
        except MailNotSent as error:
            raise NotDeliveredError(str(error), error.is_final, taken=delivery.taken) from None
        except TimeoutError:
            text = f"the mail server did not finish within {self._mail_seconds:.0f} s"
            raise NotDeliveredError(text, taken=delivery.taken) from None
        finally:
            delivery.give_up()
        return "the mail server accepted the message"

    def _outgoing_for(self, channel: Channel) -> Outgoing:
        rules = self._rules_for(channel)
        if rules not in self._outgoing:
            self._outgoing[rules] = Outgoing(rules)
        return self._outgoing[rules]

    def _rules_for(self, channel: Channel) -> AddressRules:
        is_tenants = self._data_keys.owner_of(channel.name) != NO_TENANT
        return self._tenant_rules if is_tenants else self._rules

    def _decrypted(self, channel: Channel) -> Channel:
        try:
            return decrypted_channel(self._data_keys, channel)
        except DataKeyMissing as error:
            raise NotDeliveredError(str(error)) from None

    def _secret(self, name: str) -> str:
        row = self._raft.state.tables[Secrets].find(name)
        if row is None:
            raise NotDeliveredError(
                f"there is no secret {name!r}: create it with `quorate secrets set`"
            )
        try:
            return self._encryption.open(row.box, f"secret {name}").decode()
        except CannotEncrypt as error:
            raise NotDeliveredError(str(error)) from None


def decrypted_channel(data_keys: DataKeys, channel: Channel) -> Channel:
    """Return the channel with its fields decrypted. Raises DataKeyMissing."""
    return decrypted_row(data_keys, channel, data_keys.owner_of(channel.name))


def _without_secrets(channel: Channel, response_text: str) -> str:
    """Redact the channel's URL and secret from a response. Many servers echo the request in their
    errors, and the URL alone may be enough to post to the channel."""
    url = urlsplit(channel.url)
    path_and_query = f"{url.path}?{url.query}"
    tokens = (each for each in re.split("[/?&=]", path_and_query) if len(each) >= TOKEN_CHARACTERS)
    for secret in (path_and_query, url.path, url.query, channel.secret, *tokens):
        if len(secret) >= SECRET_CHARACTERS:
            for form in {secret, unquote(secret), html.escape(secret)}:
                response_text = response_text.replace(form, HIDDEN)
    return response_text
