"""Formats notifications for each kind of channel. Text from users is never treated as markup."""

from datetime import UTC, datetime
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlencode

import msgspec

from cluster.machine.stored.alerts.rows import Alert, Channel, Incident, IncidentResponse
from quorate.wire.webhook_signing import signature_headers

PAGERDUTY_URL = "https://events.pagerduty.com/v2/enqueue"
SUMMARY_CHARACTERS_MAX = 1_000
TITLE_PREFIXES = {
    "firing": "Alert",
    "reminder": "Still",
    "escalated": "Escalated",
    "acknowledged": "Acknowledged",
    "over": "Over",
    "test": "Test",
}
PAGERDUTY_ACTIONS = {"acknowledged": "acknowledge", "over": "resolve"}  # Other events trigger.

_encode = msgspec.json.encode


class IncidentMessage(NamedTuple):
    """A notification about an incident. Retries keep the same `id`, so a receiver can drop
    duplicates."""

    id: str
    event: str  # a key of TITLE_PREFIXES
    alert: Alert
    incident: Incident
    cluster: str  # The base URL of the dashboard or the leader.
    response: IncidentResponse = IncidentResponse(0)

    @property
    def key(self) -> str:
        """The incident's deduplication key, which is unique across clusters."""
        return f"quorate-{self.incident.key or self.incident.id}"

    @property
    def at_ms(self) -> int:
        """The time of the reported event, or 0 for the current time."""
        incident = self.incident
        times = {
            "firing": incident.fired_ms,
            "reminder": incident.notified_ms,
            "escalated": self.response.escalated_ms,
            "acknowledged": self.response.acknowledged_ms,
            "over": incident.over_ms,
        }
        return times.get(self.event, 0)

    @property
    def subject(self) -> str:
        """The affected subject, such as "queue mail". Empty for the whole cluster."""
        return f"{self.alert.scope} {self.incident.subject}".strip()

    @property
    def page_url(self) -> str:
        """The URL of the dashboard page with the details. Empty if no address is known."""
        if not self.cluster:
            return ""
        if self.alert.scope == "schedule":
            return f"{self.cluster}/#schedules?{urlencode({'schedule': self.incident.subject})}"
        return f"{self.cluster}/#alerts"

    @property
    def title(self) -> str:
        about = f" ({self.subject})" if self.subject else ""
        by = f" by {self.response.acknowledged_by}" if self.event == "acknowledged" else ""
        return f"{TITLE_PREFIXES[self.event]}{by}: {self.alert.name}{about}: {self.incident.text}"

    @property
    def kind(self) -> str:
        """The `type` field of the webhook body."""
        return f"alert.{self.event}"

    @property
    def data(self) -> dict[str, Any]:
        """The `data` field of the webhook body."""
        alert, incident = self.alert, self.incident
        return {
            "alert": alert.name,
            "incident": str(incident.id),
            "key": self.key,
            "watch": alert.watch,
            "limit": alert.limit,
            alert.scope or "subject": incident.subject or None,
            "text": incident.text,
            "note": alert.note or None,
            "began_at": iso_timestamp(incident.began_ms),
            "over_at": iso_timestamp(incident.over_ms) if incident.over_ms else None,
            "acknowledged_by": self.response.acknowledged_by or None,
            "cluster": self.cluster,
        }

    @property
    def text(self) -> str:
        """The message body for people, in several lines."""
        lines = [self.title]
        if self.event == "escalated":
            lines.append(f"Nobody has acknowledged incident {self.incident.id}.")
        if self.alert.note:
            lines.append(self.alert.note)
        lines.append(f"since {iso_timestamp(self.incident.began_ms)}, {self.page_url}")
        return "\n".join(lines)


class ChannelMessage(Protocol):
    """A notification that can be sent to a channel. PagerDuty channels take only
    `IncidentMessage`."""

    @property
    def id(self) -> str: ...
    @property
    def kind(self) -> str: ...
    @property
    def at_ms(self) -> int: ...
    @property
    def title(self) -> str: ...
    @property
    def text(self) -> str: ...
    @property
    def data(self) -> dict[str, Any]: ...


class OutgoingRequest(NamedTuple):
    url: str
    headers: dict[str, str]
    body: bytes


def iso_timestamp(epoch_ms: int) -> str:
    return datetime.fromtimestamp(epoch_ms / 1000, UTC).isoformat(timespec="seconds")


def build_channel_request(
    channel: Channel, message: ChannelMessage, now_ms: int
) -> OutgoingRequest:
    """Build the HTTP request for a Slack, PagerDuty or webhook channel."""
    if channel.kind == "slack":
        url, data = _slack(channel, message)
    elif channel.kind == "pagerduty" and isinstance(message, IncidentMessage):
        url, data = _pagerduty(channel, message)
    else:
        return _webhook(channel, message, now_ms)
    return OutgoingRequest(url, {"Content-Type": "application/json"}, _encode(data))


def _webhook(channel: Channel, message: ChannelMessage, now_ms: int) -> OutgoingRequest:
    """Build a signed request in the format of standardwebhooks.com."""
    body = _encode(
        {
            "type": message.kind,
            "timestamp": iso_timestamp(message.at_ms or now_ms),
            "data": message.data,
        }
    )
    headers = {"Content-Type": "application/json"}
    headers |= signature_headers(channel.secret, message.id, now_ms // 1000, body)
    return OutgoingRequest(channel.url, headers, body)


def _slack(channel: Channel, message: ChannelMessage) -> tuple[str, Any]:
    """Build a Slack message. Mattermost, Rocket.Chat and Discord (with /slack appended to the URL)
    accept the same format."""
    text = message.text
    for character, entity in (("&", "&amp;"), ("<", "&lt;"), (">", "&gt;")):
        text = text.replace(character, entity)
    return channel.url, {"text": text, "mrkdwn": False}


def _pagerduty(channel: Channel, message: IncidentMessage) -> tuple[str, Any]:
    event: dict[str, Any] = {
        "routing_key": channel.secret,
        "event_action": PAGERDUTY_ACTIONS.get(message.event, "trigger"),
        "dedup_key": message.key,
        "client": "Quorate",
        "client_url": message.page_url,
        "payload": {
            "summary": message.title[:SUMMARY_CHARACTERS_MAX],
            "source": message.cluster or "quorate",
            "severity": "info" if message.event == "test" else "error",
            "custom_details": {"note": message.alert.note, "text": message.text},
        },
    }
    return channel.url or PAGERDUTY_URL, event
