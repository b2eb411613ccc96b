"""Notification channels for alerts, with the delivery status of each."""

from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.alerts.table import escalations
from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_9
from cluster.machine.base.named_resources import NamedTable, ResourceName
from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.resource_type import SEALED_GROWTH, ResourceType
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.command_results import DONE, Rejected, Result

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

TEXT_CHARACTERS_MAX = 2_200
Text = Annotated[str, Meta(max_length=TEXT_CHARACTERS_MAX)]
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
    sender: Text = ""
    receivers: tuple[Text, ...] = ()
    changed_ms: Ms = 0
    tried_ms: Ms = 0
    broken_ms: Ms = 0
    error: Text = ""


class SetChannel(Struct, array_like=True, frozen=True, gc=False, tag=101):
    """Create or change a channel. Without `channel`, the channel of this name is deleted."""

    name: ResourceName
    channel: Channel | None = None


class NoteDelivery(Struct, array_like=True, frozen=True, gc=False, tag=104):
    """Record the outcome of a delivery. An empty `error` means success. The command is ignored if
    the channel has changed since `changed_ms`."""

    channel: ResourceName
    changed_ms: Ms
    error: Text = ""


class Channels(NamedTable[Channel]):
    """The table of notification channels, by name."""

    section = "channels"
    row = Channel
    rows_max, rows_share = 1_000, 50
    timestamp_fields = ("changed_ms", "tried_ms", "broken_ms")


@reduces(SetChannel)
def set_channel(state: State, command: SetChannel, effects: Effects) -> Result:
    table, name = state.tables.channels, command.name
    if command.channel is not None:
        if not table.has_room(state, name):
            return Rejected.FULL
        table.put(replace(command.channel, name=name, changed_ms=state.now_ms))
        return DONE
    if any(name in alert.notify for alert in state.tables.alerts.rows()):
        return Rejected.IN_USE
    if any(name in escalation.notify for escalation in escalations(state).rows()):
        return Rejected.IN_USE
    if table.find(name) is not None:
        table.drop(name)
    return DONE


@reduces(NoteDelivery)
def note_delivery(state: State, command: NoteDelivery, effects: Effects) -> Result:
    table = state.tables.channels
    row = table.find(command.channel)
    if row is not None and row.changed_ms == command.changed_ms:
        now_ms, error = max(state.now_ms, 1), command.error
        broken_ms = (row.broken_ms or now_ms) if error else 0
        table.put(replace(row, tried_ms=now_ms, broken_ms=broken_ms, error=error))
    return DONE


def channels(state: State) -> Channels:
    return state.tables.channels


CHANNEL_TYPE = ResourceType(
    name="channel",
    level=LEVEL_6,
    later={LEVEL_9: (NoteDelivery,)},
    counts_as="definitions",
    tables=(Channels,),
    commands=(NoteDelivery,),
    audited={SetChannel: "change"},
    # The audit trail omits the URL and the credentials, which are secret.
    shown=lambda row: {"kind": row.kind, "changed_ms": row.changed_ms},
    of_tenants=("channel",),
    tenant_prefixed=Channels,
    sealed={SetChannel: ("url", "secret", "sender", "receivers")},
    refusals={
        Rejected.IN_USE: (
            "in_use",
            "an alert uses this channel; remove the channel from the alert first",
        ),
        Rejected.FULL: (
            "conflict",
            table_full_message("channels", Channels.rows_max, Channels.rows_share),
        ),
    },
)
