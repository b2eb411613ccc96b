"""The registry of replicated resource types. Each listed module declares one as `NOUN`."""

from __future__ import annotations

from importlib import import_module

from cluster.machine.base.noun import Noun

MODULES = (
    "access.api_keys",
    "access.payload_encryption_keys",
    "access.secrets",
    "access.sign_ons",
    "access.tenants",
    "alerts.table",
    "audit.noun",
    "limits.circuit_breakers",
    "calendars",
    "alerts.channels",
    "cells",
    "checkins",
    "task_declarations",
    "durable.noun",
    "durable.questions",
    "published_events",
    "hooks",
    "jobs.checkpoints",
    "jobs.noun",
    "limits.table",
    "locks",
    "mailboxes.noun",
    "queue_and_task_controls",
    "event_rules",
    "schedules.noun",
    "limits.rate_limiters",
    "splits",
    "templates",
    "undo.noun",
    "workers.table",
    "upgrade_restore_clock_commands",
    "workflows.noun",
)
NOUNS: tuple[Noun, ...] = tuple(import_module(f"cluster.machine.{name}").NOUN for name in MODULES)
