"""Declares the tables and commands of alerts, channels and check-ins."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import (
    LEVEL_6,
    LEVEL_9,
    LEVEL_10,
    LEVEL_12,
    LEVEL_14,
    LEVEL_15,
    LEVEL_18,
)
from cluster.machine.base.named_resources import named_table_errors
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.stored.alerts.commands import (
    AcknowledgeIncident,
    DeleteCheckin,
    DescribeIncident,
    EscalateIncident,
    HearCheckin,
    MoveIncident,
    NoteDelivery,
    NoteSuccess,
    PutCheckin,
    SetAlert,
    SetChannel,
    SetEscalatingAlert,
)
from cluster.machine.stored.alerts.tables import (
    Alerts,
    Channels,
    Checkins,
    Escalations,
    IncidentResponses,
    Incidents,
)

ALERT_TYPE = ResourceType(
    name="alert",
    level=LEVEL_6,
    later={
        LEVEL_9: ("MoveIncident.key", "MoveIncident.notified"),
        LEVEL_12: (
            Escalations,
            IncidentResponses,
            SetEscalatingAlert,
            AcknowledgeIncident,
            EscalateIncident,
        ),
        LEVEL_14: (DescribeIncident,),
        LEVEL_15: ("Incident.causes", "MoveIncident.causes", "DescribeIncident.causes"),
        LEVEL_18: ("Incident.reason",),
    },
    counts_as="definitions",
    tables=(Alerts, Incidents, Escalations, IncidentResponses),
    commands=(MoveIncident, DescribeIncident, NoteSuccess, EscalateIncident),
    audited={SetAlert: "change", SetEscalatingAlert: "change", AcknowledgeIncident: "acknowledge"},
    of_tenants=("alert",),
    refusals={
        Rejected.FULL: (
            "conflict",
            table_full_message("alerts", Alerts.rows_max, Alerts.rows_share),
        )
    },
)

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

CHECKIN_TYPE = ResourceType(
    name="checkin",
    level=LEVEL_10,
    counts_as="definitions",
    tables=(Checkins,),
    commands=(HearCheckin,),
    audited={PutCheckin: "store", DeleteCheckin: "delete"},
    shown=lambda row: {"plan": row.plan, "grace_ms": row.grace_ms, "longest_ms": row.longest_ms},
    of_tenants=("checkin",),
    tenant_prefixed=Checkins,
    sealed={PutCheckin: ("secret",), HearCheckin: ("message",)},
    refusals=named_table_errors("check-in", "unknown_checkin", Checkins),
)
