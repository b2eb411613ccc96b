"""The stored values of alerts, channels and check-ins."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from cluster.machine.base.named_resources import ResourceName
from cluster.machine.base.resource_type import SEALED_GROWTH
from cluster.machine.base.schedule_timing_types import Count, Ms, TimingPlan

Text = Annotated[str, Meta(max_length=2_200)]
Key = Annotated[str, Meta(max_length=40)]
AlertTransition = Literal["pending", "firing", "reminder", "over"]

MESSAGE_CHARACTERS_MAX = 1_000  # of a check-in's message

CheckinText = Annotated[str, Meta(max_length=2_000)]
CheckinSignal = Literal["start", "success", "failure", "unheard"]
CheckinStatus = Literal["new", "running", "ok", "failed", "late", "overrunning"]

TEXT_CHARACTERS_MAX = 2_200  # of a channel's texts


class Alert(Struct, array_like=True, frozen=True, gc=False):
    """An alert rule. The leader evaluates the measure `watch` against `limit`.

    `scope` and `subject` select a queue, task or schedule. The subject `*` watches each one
    separately.
    """

    name: ResourceName
    watch: ResourceName
    limit: float
    scope: Annotated[str, Meta(max_length=20)] = ""
    subject: Annotated[str, Meta(max_length=300)] = ""
    window_ms: Ms = 0
    for_ms: Ms = 0  # how long the condition must hold before the alert fires
    quiet_ms: Ms = 0  # how long the condition must be absent before the incident closes
    notify: tuple[ResourceName, ...] = ()
    note: Text = ""
    changed_ms: Ms = 0
    succeeded_ms: Ms = 0  # the last recorded success, for alerts on a missing success


class Cause(Struct, array_like=True, frozen=True, gc=False):
    """One reason why an alert's condition holds: a named thing, such as a check-in, or a range of
    numbers, such as the days of late dates."""

    name: str
    start: int = 0
    end: int = 0


class Incident(Struct, array_like=True, frozen=True, gc=False):
    """A period in which an alert's condition holds for one subject.

    `fired_ms` is 0 while the incident is pending, and `over_ms` is 0 while it is open. `moves`
    counts its state transitions. `notified` lists the channels that were notified.

    `key` identifies the incident to external systems, which may serve several clusters. Incidents
    that were reported together share a key. If `key` is empty, as it is below feature level 9,
    the id is used instead.

    `causes` is what an acknowledgement covers. It is None below feature level 15.
    """

    id: int
    alert: ResourceName
    subject: str
    text: str
    began_ms: Ms
    fired_ms: Ms = 0
    notified_ms: Ms = 0
    over_ms: Ms = 0
    moves: Count = 0
    job_ids: tuple[int, ...] = ()
    key: Key = ""
    notified: tuple[ResourceName, ...] = ()
    causes: tuple[Cause, ...] | None = None
    reason: str = ""  # The last text before the resolution. It is empty below feature level 18.


class Escalation(Struct, array_like=True, frozen=True, gc=False):
    """The channels that are notified if nobody acknowledges an incident of the alert `name` within
    `after_ms` of its firing."""

    name: ResourceName
    after_ms: Ms
    notify: tuple[ResourceName, ...]


class IncidentResponse(Struct, array_like=True, frozen=True, gc=False):
    """When the incident `id` was acknowledged and when it was escalated. 0 means that it was
    not."""

    id: int
    acknowledged_ms: Ms = 0
    acknowledged_by: str = ""
    escalated_ms: Ms = 0


Message = Annotated[str, Meta(max_length=MESSAGE_CHARACTERS_MAX * SEALED_GROWTH)]


class Checkin(Struct, array_like=True, frozen=True, gc=False):
    """A monitored external job. `secret` is part of its ping URL and grants nothing else. A signal
    is expected at `due_ms` and is late `grace_ms` after that. A run may take `longest_ms` (0: no
    limit).

    The fields after `changed_ms` come from signals. `heard_ms` is the time of the last signal (0:
    none yet), `began_ms` the start of the oldest unfinished run, and `took_ms` the duration of the
    last run that reported its start. `unheard` means that the cluster was down when the signal was
    due, and that the leader has not yet set the next due time.
    """

    name: ResourceName
    secret: ResourceName
    plan: TimingPlan
    grace_ms: Ms
    longest_ms: Ms = 0
    note: CheckinText = ""
    due_ms: Ms = 0
    version: Count = 0
    changed_ms: Ms = 0
    heard_ms: Ms = 0
    began_ms: Ms = 0
    took_ms: Ms = 0
    failed: bool = False
    message: Message = ""
    unheard: bool = False

    def condition(self, now_ms: int) -> CheckinStatus:
        if self.began_ms and self.longest_ms:  # the next run may be waiting for this one
            is_overrunning = now_ms > self.began_ms + self.longest_ms
            return "overrunning" if is_overrunning else "running"
        if now_ms > self.due_ms + self.grace_ms and not self.unheard:
            return "late"
        if self.began_ms:
            return "running"
        if self.failed:
            return "failed"
        return "ok" if self.heard_ms else "new"


ChannelText = Annotated[str, Meta(max_length=TEXT_CHARACTERS_MAX)]
SealedText = Annotated[str, Meta(max_length=TEXT_CHARACTERS_MAX * SEALED_GROWTH)]


class Channel(Struct, array_like=True, frozen=True, gc=False):
    """A destination for notifications. The leader interprets the fields according to `kind`.

    `tried_ms` is 0 if nothing was sent since the last change. `broken_ms` is when deliveries began
    to fail, or 0 if the last one succeeded.
    """

    name: ResourceName
    kind: ResourceName
    url: SealedText = ""
    secret: SealedText = ""
    sender: ChannelText = ""
    receivers: tuple[ChannelText, ...] = ()
    changed_ms: Ms = 0
    tried_ms: Ms = 0
    broken_ms: Ms = 0
    error: ChannelText = ""
