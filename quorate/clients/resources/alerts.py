"""`client.alerts` and `client.channels`: alert rules, incidents and notification channels."""

from collections.abc import AsyncIterator, Sequence
from typing import Literal

from ...wire.alerts import AlertRequest, AlertView, EscalationRequest, IncidentView, seconds_of_day
from ...wire.channels import ChannelRequest, ChannelView, DeliveryView
from ..connection.url_paths import path_of
from ..durations import Duration, to_seconds
from ..pagination import iter_items
from ..response_types import Page
from .base import Deletable, Listable, Readable

__all__ = ["AlertView", "Alerts", "ChannelView", "Channels", "DeliveryView", "IncidentView"]


class Alerts(Listable[AlertView], Readable[AlertView], Deletable[AlertView]):
    """Manages the alert rules that the cluster evaluates. Deleting an alert sends no notification
    that its incidents are resolved."""

    path, view = "alerts", AlertView

    async def set(
        self,
        name: str,
        watch: str,
        limit: float | str,
        *,
        queue: str | None = None,
        task: str | None = None,
        schedule: str | None = None,
        notify: Sequence[str] = (),
        window: Duration | None = None,
        lasting: Duration = 0,
        quiet: Duration = 300,
        note: str = "",
        checkin: str | None = None,
        escalate_to: Sequence[str] = (),
        escalate_after: Duration | None = None,
        problem: Literal["*"] | None = None,
    ) -> AlertView:
        """Creates or replaces an alert. It fires after the value `watch` has reached `limit` for
        `lasting`, and resolves after it has not for `quiet`. `notify` lists channel names.

        If nobody acknowledges an incident within `escalate_after`, the channels in `escalate_to`
        are notified too. Give both arguments or neither.

        The `limit` of a `deadline` alert is a time of day, such as "07:00". With `problem="*"`, a
        `problems` alert opens a separate incident for each problem.
        """
        if watch == "deadline" and isinstance(limit, str):
            limit = seconds_of_day(limit)
        if bool(escalate_to) != (escalate_after is not None):
            raise ValueError(
                "an alert's escalation needs both its channels and its delay: give escalate_to "
                "together with escalate_after"
            )
        escalation = None
        if escalate_after is not None:
            names = [escalate_to] if isinstance(escalate_to, str) else [*escalate_to]
            escalation = EscalationRequest(to_seconds(escalate_after), names)
        body = AlertRequest(
            watch=watch,  # type: ignore[arg-type]  # the server judges
            limit=limit,  # type: ignore[arg-type]
            queue=queue,
            task=task,
            schedule=schedule,
            window_seconds=None if window is None else to_seconds(window),
            for_seconds=to_seconds(lasting),
            quiet_seconds=to_seconds(quiet),
            notify=[*notify],
            note=note,
            checkin=checkin,
            escalation=escalation,
            problem=problem,
        )
        return await self._put(name, body)

    async def incidents(self) -> AsyncIterator[IncidentView]:
        """Yields recent incidents, newest first."""
        page_type = Page[IncidentView]
        async for view in iter_items(self._transport, "/v1/incidents", page_type, limit=500):
            yield view

    async def acknowledge(self, incident_id: str) -> IncidentView:
        """Acknowledges a firing incident, which stops its reminders and its escalation. Raises
        Conflict if the incident has not fired yet, or was resolved without an acknowledgement."""
        path = path_of("incidents", incident_id, "acknowledge")
        return await self._request(IncidentView, "POST", path, {})


class Channels(Listable[ChannelView], Deletable[ChannelView]):
    """Manages notification channels. Deleting a channel that an alert uses raises Conflict."""

    path, view = "channels", ChannelView

    async def set(
        self,
        name: str,
        kind: str,
        *,
        url: str | None = None,
        secret: str | None = None,
        sender: str | None = None,
        receivers: Sequence[str] | None = None,
    ) -> ChannelView:
        """Creates or replaces a channel. `kind` is webhook, slack, email or pagerduty. `url` and
        `secret` may be references of the form secret://name."""
        recipients = None if receivers is None else [*receivers]
        body = ChannelRequest(kind, url, secret, sender, recipients)  # type: ignore[arg-type]  # it judges
        return await self._put(name, body)

    async def test(self, name: str) -> DeliveryView:
        """Sends a test notification and returns the outcome of the delivery."""
        return await self._request(
            DeliveryView, "POST", self._item_path(name, "test"), answer_seconds=40.0
        )
