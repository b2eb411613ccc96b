"""Validates, stores and tests notification channels, such as email or Slack."""

import re
import secrets
from functools import partial
from urllib.parse import urlsplit

from cluster.actors.alerts.actor_setup import build_sender
from cluster.actors.alerts.notification_formats import (
    IncidentMessage,
)
from cluster.actors.alerts.notification_sender import NotDeliveredError, decrypted_channel
from cluster.actors.alerts.notification_worker import delivery_command
from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.alerts.channels import channels
from cluster.machine.reducers.alerts.views import alerts, escalations
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import SetChannel
from cluster.machine.stored.alerts.rows import (
    TEXT_CHARACTERS_MAX,
    Alert,
    Channel,
    Escalation,
    Incident,
)
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.services.access.named_rows import page_of_rows
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.quota_enforcement import require_below_count_limit
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.base.named_writes import refuse_overwrite, write_lock
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.times import time_field, time_text
from cluster.utils.node_warning import NodeWarning
from quorate.wire.base import Page
from quorate.wire.channels import HTTP, SMTP, ChannelRequest, ChannelView, DeliveryView
from quorate.wire.parsing.substitute_secrets_in_urls import fill_secrets_in_url, parse_smtp_url
from quorate.wire.webhook_signing import SECRET_NOT_BASE64, decode_webhook_secret

REFERENCE = re.compile(r"secret://([A-Za-z0-9_-]{1,100})")
WARNINGS_MAX = 5
TEST_SECONDS = 30.0  # short, because a person is waiting for the result


def _channel_view(node: NodeParts, row: Channel) -> ChannelView:
    row = decrypted_channel(node.data_keys, row)
    state = "works" if row.tried_ms else "untried"
    return ChannelView(
        name=without_tenant(row.name),
        kind=row.kind,
        server=_host_of(row),
        signed=row.kind == "webhook" and bool(row.secret),
        sender=row.sender or None,
        receivers=list(row.receivers),
        changed_at=time_field(row.changed_ms),
        state="broken" if row.broken_ms else state,
        tried_at=time_field(row.tried_ms),
        broken_at=time_field(row.broken_ms),
        error=row.error or None,
    )


def _host_of(row: Channel) -> str | None:
    """Returns the channel's host name, or None if its URL is missing, invalid or a secret."""
    if not row.url or row.url.startswith("secret:"):
        return None
    try:
        if row.kind == "email":
            return parse_smtp_url(row.url, lambda name: name).host
        return urlsplit(fill_secrets_in_url(row.url, lambda name: name)).hostname
    except ValueError:
        return None


def channel_warnings(node: NodeParts) -> list[NodeWarning]:
    """Returns warnings about the caller's channels that may not deliver alerts."""
    state, principal = node.raft.state, PRINCIPAL.get()
    if principal.queues and not principal.tenant:
        return []
    warnings = []
    if len(channels(state)) and not principal.tenant:
        for pause in state.tables.controls.pauses_holding(NOTIFICATION_LANE):
            why = f", as {pause.note}" if pause.note else ""
            command = f"quorate {pause.kind}s resume {pause.name}"
            text = f"alert notifications are paused{why}: run `{command}`"
            warnings.append(NodeWarning(f"channels.paused.{pause.kind}", text))
    rows = [row for row in channels(state).rows() if row.name.startswith(principal.prefix)]
    broken = [row for row in rows if row.broken_ms]
    for row in broken[:WARNINGS_MAX]:
        since = time_text(row.broken_ms)
        warnings.append(
            NodeWarning(
                f"channels.broken.{without_tenant(row.name)}",
                f"alerts have not reached {without_tenant(row.name)} since {since}: {row.error}",
            )
        )
    if len(broken) > WARNINGS_MAX:
        warnings.append(
            NodeWarning(
                "channels.broken",
                f"alerts have also not reached {len(broken) - WARNINGS_MAX} other channels",
            )
        )
    used = {name for user in _channel_users(state) for name in user.notify}
    untried = [without_tenant(row.name) for row in rows if not row.tried_ms and row.name in used]
    if untried:
        more = f", and {len(untried) - WARNINGS_MAX} others" if len(untried) > WARNINGS_MAX else ""
        names = ", ".join(untried[:WARNINGS_MAX])
        warnings.append(
            NodeWarning(
                "channels.untried",
                f"no notification has been sent to {names}{more} yet, so it is unknown whether "
                f"alerts arrive: run `quorate channels test {untried[0]}`",
            )
        )
    return warnings


def _find(node: NodeParts, name: str) -> Channel:
    row: Channel | None = channels(node.raft.state).by_name.get(with_tenant(name))
    if row is None:
        raise ProblemError("unknown_channel", f"no channel is called {name:.200}")
    return row


async def list_channels(node: NodeParts, query: NamesQuery) -> Page[ChannelView]:
    return await page_of_rows(node, query, channels(node.raft.state), partial(_channel_view, node))


async def put_channel(
    node: NodeParts, name: str, request: ChannelRequest, *, may_only_create: bool
) -> ChannelView:
    stored_name = with_tenant(name)
    _check_url(request)
    _check_secret(request)
    require_below_count_limit("channels", stored_name, channels(node.raft.state).by_name)
    row = Channel(
        name=stored_name,
        kind=request.kind,
        url=_with_tenant_secrets(request.url),
        secret=_with_tenant_secrets(request.secret),
        sender=request.sender or "",
        receivers=tuple(request.receivers or ()),
    )
    for pointer, text in (("/url", row.url), ("/secret", row.secret)):
        if len(text) > TEXT_CHARACTERS_MAX:
            raise validation_error(
                pointer,
                f"This field has {len(text):,} characters after the tenant's name is added to each "
                f"secret://name, and {TEXT_CHARACTERS_MAX:,} are allowed. Shorten it, or use "
                "fewer secret references.",
            )
    async with write_lock(node, "channel", stored_name):
        if stored_name in channels(node.raft.state).by_name:
            refuse_overwrite(may_only_create, f"the channel {name!r}")
        await propose(node, SetChannel(stored_name, row))
    return _channel_view(node, channels(node.raft.state).by_name.get(stored_name) or row)


def _with_tenant_secrets(text: str | None) -> str:
    """Adds the caller's tenant to each `secret://name`, so it always means that tenant's secret."""
    return REFERENCE.sub(lambda found: f"secret://{with_tenant(found[1])}", text or "")


def _check_url(request: ChannelRequest) -> None:
    if request.url is None:
        return
    is_mail = request.kind == "email"
    if not re.search(SMTP if is_mail else HTTP, request.url):
        schemes = "smtp:// or smtps://" if is_mail else "http:// or https://"
        raise validation_error(
            "/url", f"the channel's URL must begin with {schemes}, or be secret://name"
        )
    if is_mail and not request.url.startswith("secret:"):
        try:
            parse_smtp_url(request.url, lambda name: name)
        except ValueError as error:
            raise validation_error("/url", str(error)) from None


def _check_secret(request: ChannelRequest) -> None:
    """Validates an inline webhook secret. A stored secret is checked when the channel is tested."""
    secret = request.secret or ""
    if (
        request.kind == "webhook"
        and secret
        and "secret://" not in secret
        and not decode_webhook_secret(secret)
    ):
        raise validation_error(
            "/secret", f"{SECRET_NOT_BASE64}: generate one with `openssl rand -base64 24`"
        )


async def delete_channel(node: NodeParts, name: str) -> None:
    stored_name = _find(node, name).name
    users = [row.name for row in _channel_users(node.raft.state) if stored_name in row.notify]
    if users:
        raise ProblemError(
            "in_use",
            f"the alert {without_tenant(users[0])!r} uses this channel: change that alert first",
        )
    await propose(node, SetChannel(stored_name))


async def test_channel(node: NodeParts, name: str) -> DeliveryView:
    row = _find(node, name)
    now_ms = node.clock.now_ms()
    key = f"test-{secrets.token_hex(8)}"
    incident = Incident(
        id=0,
        alert="test",
        subject="",
        text="this channel works",
        began_ms=now_ms,
        fired_ms=now_ms,
        key=key,
    )
    alert = Alert("test", "waiting", 1)
    base_url = node.settings.dashboard_url or node.raft.leader_http or ""
    message = IncidentMessage(f"msg_{key}", "test", alert, incident, base_url)
    sender = build_sender(node.settings, node.raft, node.clock, node.data_keys, TEST_SECONDS)
    try:
        answer = DeliveryView(True, await sender.test(row, message))
    except NotDeliveredError as error:
        answer = DeliveryView(False, str(error))
    finally:
        await sender.close()
    await propose(node, delivery_command(row, "" if answer.delivered else answer.detail))
    return answer


def _channel_users(state: State) -> list[Alert | Escalation]:
    """Returns all alerts and escalations, which are the users of notification channels. An
    escalation has the name of its alert.
    """
    return [*alerts(state).rows(), *escalations(state).rows()]
