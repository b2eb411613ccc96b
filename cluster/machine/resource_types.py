"""The registry of replicated resource types. Each listed module declares one as `RESOURCE_TYPE`."""

from importlib import import_module

from cluster.machine.base.resource_type import ResourceType

MODULES = (
    "access.api_keys",
    "access.key_activity",
    "access.payload_encryption_keys",
    "access.secrets",
    "access.trusted_sso_issuers",
    "access.tenants",
    "alerts.table",
    "applications.resource_type",
    "audit.resource_type",
    "limits.circuit_breakers",
    "broker_records",
    "calendars",
    "alerts.channels",
    "cells",
    "checkins",
    "task_declarations",
    "durable.resource_type",
    "durable.questions",
    "erasures.resource_type",
    "published_event_table",
    "imports.commands",
    "incoming_webhooks",
    "jobs.checkpoints",
    "jobs.resource_type",
    "jobs.streamed_jobs",
    "limits.table",
    "limits.lowered_limits",
    "limits.budget_tables",
    "locks",
    "mailboxes.resource_type",
    "queue_and_task_controls",
    "event_rules",
    "schedules.resource_type",
    "limits.rate_limiters",
    "shards",
    "cell_split_table",
    "templates",
    "undo.resource_type",
    "workers.table",
    "upgrade_restore_clock_commands",
    "workflows.resource_type",
)
RESOURCE_TYPES: tuple[ResourceType, ...] = tuple(
    import_module(f"cluster.machine.{name}").RESOURCE_TYPE for name in MODULES
)
