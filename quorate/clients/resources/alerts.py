"""/v1/alerts, /v1/incidents and /v1/channels: what shall not be, when it was, and who is told."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from ...wire.alerts import AlertRequest, AlertView, IncidentView
from ...wire.channels import ChannelRequest, ChannelView, DeliveryView
from ..durations import Duration, to_seconds
from ..pages import items_of
from ..views import Page
from .base import Deletable, Listed, Readable

__all__ = ["AlertView", "Alerts", "ChannelView", "Channels", "DeliveryView", "IncidentView"]


class Alerts(Listed[AlertView], Readable[AlertView], Deletable[AlertView]):
    """Rules that the cluster watches by itself. Nobody is told that the incidents of a deleted one
    are over."""

    path, view = "alerts", AlertView

    async def set(
        self,
        name: str,
        watch: str,
        limit: float,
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
    ) -> AlertView:
        """Creates an alert, or sets all of it. `notify` names channels. It fires once the limit is
        reached for `lasting`, and is over once it is not for `quiet`."""
        asked = AlertRequest(
            watch, limit, queue, task, schedule,  # type: ignore[arg-type]  # the server judges
            None if window is None else to_seconds(window), to_seconds(lasting), to_seconds(quiet),
            [*notify], note, checkin,
        )  # fmt: skip
        return await self._put(name, asked)

    async def incidents(self) -> AsyncIterator[IncidentView]:
        """The last ones, newest first."""
        pages = Page[IncidentView]
        async for view in items_of(self._transport, "/v1/incidents", pages, limit=500):
            yield view


class Channels(Listed[ChannelView], Deletable[ChannelView]):
    """Ways to tell people. One that an alert uses cannot be deleted: Conflict."""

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
        """Creates a channel, or sets all of it. `kind`: webhook, slack, email or pagerduty. `url`
        and `secret` may be secret://name."""
        to = None if receivers is None else [*receivers]
        said = ChannelRequest(kind, url, secret, sender, to)  # type: ignore[arg-type]  # it judges
        return await self._put(name, said)

    async def test(self, name: str) -> DeliveryView:
        """Sends a message and tells what became of it."""
        return await self._ask(DeliveryView, "POST", self._at(name, "test"), answer_seconds=40.0)
