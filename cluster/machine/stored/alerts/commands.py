"""The commands for alerts, channels and check-ins."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.named_resources import Delete, ResourceName
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.alerts.rows import (
    Alert,
    AlertTransition,
    Cause,
    Channel,
    ChannelText,
    Checkin,
    CheckinSignal,
    Key,
    Message,
    Text,
)
from cluster.machine.stored.jobs.rows import JobGroup


class SetAlert(Struct, array_like=True, frozen=True, gc=False, tag=100):
    """Create or change an alert. Without `alert`, the alert of this name is deleted, and its
    incidents end."""

    name: ResourceName
    alert: Alert | None = None


class SetEscalatingAlert(Struct, array_like=True, frozen=True, gc=False, tag=280):
    """Create or change an alert that escalates. A later `SetAlert` removes the escalation."""

    name: ResourceName
    alert: Alert
    after_ms: Ms
    escalate_to: tuple[ResourceName, ...]


class AcknowledgeIncident(Struct, array_like=True, frozen=True, gc=False, tag=281):
    """Record that somebody is working on a firing incident, and on the incidents that were
    announced in the same message. The first acknowledgement wins."""

    alert: ResourceName
    incident_id: int
    by: Text
    messages: JobGroup | None = None


class EscalateIncident(Struct, array_like=True, frozen=True, gc=False, tag=282):
    """Escalate a firing incident, and the incidents that were announced in the same message.

    The command is rejected if the incident was already acknowledged or escalated, so no leader can
    create the `messages` a second time. `channels` are added to each incident's `notified`.
    """

    incident_id: int
    channels: tuple[ResourceName, ...]
    messages: JobGroup | None = None


class MoveIncident(Struct, array_like=True, frozen=True, gc=False, tag=102):
    """Change the state of an incident and create its notification jobs, in one log entry.

    The command is rejected unless the incident is in the state that the leader has seen. `key`,
    `notified` and `causes`, if given, replace the fields of the incident.
    """

    alert: ResourceName
    subject: Annotated[str, Meta(max_length=300)]
    to: AlertTransition
    moves: Count  # the expected number of earlier transitions; 0 for a new incident
    text: Text = ""
    messages: JobGroup | None = None
    key: Key = ""
    notified: tuple[ResourceName, ...] = ()
    causes: tuple[Cause, ...] | None = None


class DescribeIncident(Struct, array_like=True, frozen=True, gc=False, tag=407):
    """Replace the text of an open incident whose cause has changed. Nobody is notified."""

    incident_id: int
    text: Text
    causes: tuple[Cause, ...] | None = None


class NoteSuccess(Struct, array_like=True, frozen=True, gc=False, tag=103):
    """Note when a task last succeeded, so that a cluster that was down still knows it."""

    alert: ResourceName
    at_ms: Ms


class PutCheckin(Struct, array_like=True, frozen=True, gc=False, tag=130):
    """Create a check-in or replace its settings. Its secret and its received signals are kept."""

    row: Checkin

    @property
    def name(self) -> str:
        return self.row.name


class DeleteCheckin(Delete, array_like=True, frozen=True, gc=False, tag=131):
    pass


class HearCheckin(Struct, array_like=True, frozen=True, gc=False, tag=132):
    """Record a signal and the next due time. The signal `unheard` means that the cluster was
    down."""

    name: ResourceName
    signal: CheckinSignal
    due_ms: Ms
    message: Message = ""


class SetChannel(Struct, array_like=True, frozen=True, gc=False, tag=101):
    """Create or change a channel. Without `channel`, the channel of this name is deleted."""

    name: ResourceName
    channel: Channel | None = None


class NoteDelivery(Struct, array_like=True, frozen=True, gc=False, tag=104):
    """Record the outcome of a delivery. An empty `error` means success. The command is ignored if
    the channel has changed since `changed_ms`."""

    channel: ResourceName
    changed_ms: Ms
    error: ChannelText = ""
