"""Declares the tables and commands of events, event rules and incoming webhooks."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import (
    LEVEL_6,
    LEVEL_10,
    LEVEL_12,
    LEVEL_13,
    LEVEL_14,
    LEVEL_16,
    LEVEL_18,
    LEVEL_19,
)
from cluster.machine.base.named_resources import named_resource_type
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.durable.tables.event_backlogs import DroppedTopics, WorkflowTopics
from cluster.machine.stored.hooks.commands import (
    DeleteHook,
    DeleteRule,
    MakeRoomForEvent,
    PublishEvent,
    PutHook,
    PutRule,
    SendEvent,
)
from cluster.machine.stored.hooks.tables import Events, HandledEvents, Hooks, Rules

EVENT_TYPE = ResourceType(
    name="event",
    level=LEVEL_6,
    counts_as="events",
    tables=(Events, HandledEvents, WorkflowTopics, DroppedTopics),
    later={
        LEVEL_12: (PublishEvent, MakeRoomForEvent),
        LEVEL_13: (HandledEvents, WorkflowTopics, DroppedTopics),
        LEVEL_14: ("Event.origin", "PublishEvent.origin"),
        LEVEL_16: ("Event.sent_by", "PublishEvent.sent_by"),
        LEVEL_18: (
            "Event.before_job",
            "Event.outlasts_ttl",
            "Event.is_overdue",
            "PublishEvent.outlasts_ttl",
        ),
        LEVEL_19: ("Event.types", "PublishEvent.types"),
    },
    commands=(SendEvent, PublishEvent, MakeRoomForEvent),
    sealed={SendEvent: ("payload",), PublishEvent: ("payload",)},
    tenant_prefixed=Events,
    refusals={
        Rejected.FULL: (
            "conflict",
            "The cluster has no room to keep more events for later steps. Send the event "
            "with a shorter ttl, or with ttl 0 if no later step needs it.",
        ),
        Rejected.BACKLOG_FULL: (
            "conflict",
            "Too many events of this name have not yet been received by the durable functions "
            "that wait for them.",
        ),
        Rejected.BACKLOGS_FULL: (
            "conflict",
            "Too many events have not yet been received by the durable functions that wait for "
            "them.",
        ),
    },
)

RULE_TYPE = named_resource_type(
    "rule",
    LEVEL_10,
    Rules,
    PutRule,
    DeleteRule,
    sealed={PutRule: ("job", "when")},
)

HOOK_TYPE = named_resource_type(
    "hook",
    LEVEL_10,
    Hooks,
    PutHook,
    DeleteHook,
    sealed={PutHook: ("secrets", "job")},
)
