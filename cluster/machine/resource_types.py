"""The list of all replicated resource types. A tenant's rows are deleted in this order."""

from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.access.resource_type import (
    KEY_TYPE,
    KEY_USE_TYPE,
    SECRET_TYPE,
    SIGN_ON_TYPE,
)
from cluster.machine.stored.alerts.resource_type import ALERT_TYPE, CHANNEL_TYPE, CHECKIN_TYPE
from cluster.machine.stored.applications.resource_type import APPLICATION_TYPE
from cluster.machine.stored.audit.resource_type import AUDIT_TYPE
from cluster.machine.stored.broker.resource_type import BROKER_RECORD_TYPE
from cluster.machine.stored.cells.resource_type import CELL_TYPE
from cluster.machine.stored.durable.resource_type import FUNCTION_TYPE, QUESTION_TYPE
from cluster.machine.stored.erasures.resource_type import ERASURE_TYPE
from cluster.machine.stored.hooks.resource_type import EVENT_TYPE, HOOK_TYPE, RULE_TYPE
from cluster.machine.stored.imports.resource_type import IMPORT_TYPE
from cluster.machine.stored.jobs.resource_type import CHECKPOINT_TYPE, JOB_TYPE, STREAM_TYPE
from cluster.machine.stored.limits.resource_type import (
    BREAKER_TYPE,
    BUDGET_TYPE,
    LIMIT_TYPE,
    LOWERED_LIMIT_TYPE,
    START_TYPE,
)
from cluster.machine.stored.locks.resource_type import LOCK_TYPE
from cluster.machine.stored.mailboxes.resource_type import MAILBOX_TYPE
from cluster.machine.stored.nodes.resource_type import CLUSTER_TYPE
from cluster.machine.stored.queues.resource_type import QUEUE_TYPE
from cluster.machine.stored.schedules.resource_type import CALENDAR_TYPE, SCHEDULE_TYPE
from cluster.machine.stored.shards.resource_type import SHARD_MAP_TYPE
from cluster.machine.stored.splits.resource_type import SPLIT_TYPE
from cluster.machine.stored.tasks.resource_type import DECLARATION_TYPE
from cluster.machine.stored.templates.resource_type import TEMPLATE_TYPE
from cluster.machine.stored.tenants.resource_type import PAYLOAD_KEY_TYPE, TENANT_TYPE
from cluster.machine.stored.undo.resource_type import UNDO_TYPE
from cluster.machine.stored.workers.resource_type import WORKER_TYPE
from cluster.machine.stored.workflows.resource_type import WORKFLOW_TYPE

RESOURCE_TYPES: tuple[ResourceType, ...] = (
    KEY_TYPE,
    KEY_USE_TYPE,
    PAYLOAD_KEY_TYPE,
    SECRET_TYPE,
    SIGN_ON_TYPE,
    TENANT_TYPE,
    ALERT_TYPE,
    APPLICATION_TYPE,
    AUDIT_TYPE,
    BREAKER_TYPE,
    BROKER_RECORD_TYPE,
    CALENDAR_TYPE,
    CHANNEL_TYPE,
    CELL_TYPE,
    CHECKIN_TYPE,
    DECLARATION_TYPE,
    FUNCTION_TYPE,
    QUESTION_TYPE,
    ERASURE_TYPE,
    EVENT_TYPE,
    IMPORT_TYPE,
    HOOK_TYPE,
    CHECKPOINT_TYPE,
    JOB_TYPE,
    STREAM_TYPE,
    LIMIT_TYPE,
    LOWERED_LIMIT_TYPE,
    BUDGET_TYPE,
    LOCK_TYPE,
    MAILBOX_TYPE,
    QUEUE_TYPE,
    RULE_TYPE,
    SCHEDULE_TYPE,
    START_TYPE,
    SHARD_MAP_TYPE,
    SPLIT_TYPE,
    TEMPLATE_TYPE,
    UNDO_TYPE,
    WORKER_TYPE,
    CLUSTER_TYPE,
    WORKFLOW_TYPE,
)
