"""The list of all replicated resource types. A tenant's rows are deleted in this order."""

from cluster.machine.access.api_keys import KEY_TYPE
from cluster.machine.access.key_activity import KEY_USE_TYPE
from cluster.machine.access.payload_encryption_keys import PAYLOAD_KEY_TYPE
from cluster.machine.access.secrets import SECRET_TYPE
from cluster.machine.access.tenants import TENANT_TYPE
from cluster.machine.access.trusted_sso_issuers import SIGN_ON_TYPE
from cluster.machine.alerts.channels import CHANNEL_TYPE
from cluster.machine.alerts.table import ALERT_TYPE
from cluster.machine.applications.resource_type import APPLICATION_TYPE
from cluster.machine.audit.resource_type import AUDIT_TYPE
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.broker_records import BROKER_RECORD_TYPE
from cluster.machine.calendars import CALENDAR_TYPE
from cluster.machine.cell_split_table import SPLIT_TYPE
from cluster.machine.cells import CELL_TYPE
from cluster.machine.checkins import CHECKIN_TYPE
from cluster.machine.durable.questions import QUESTION_TYPE
from cluster.machine.durable.resource_type import FUNCTION_TYPE
from cluster.machine.erasures.resource_type import ERASURE_TYPE
from cluster.machine.event_rules import RULE_TYPE
from cluster.machine.imports.commands import IMPORT_TYPE
from cluster.machine.incoming_webhooks import HOOK_TYPE
from cluster.machine.jobs.checkpoints import CHECKPOINT_TYPE
from cluster.machine.jobs.resource_type import JOB_TYPE
from cluster.machine.jobs.streamed_jobs import STREAM_TYPE
from cluster.machine.limits.budget_tables import BUDGET_TYPE
from cluster.machine.limits.circuit_breakers import BREAKER_TYPE
from cluster.machine.limits.lowered_limits import LOWERED_LIMIT_TYPE
from cluster.machine.limits.rate_limiters import START_TYPE
from cluster.machine.limits.table import LIMIT_TYPE
from cluster.machine.locks import LOCK_TYPE
from cluster.machine.mailboxes.resource_type import MAILBOX_TYPE
from cluster.machine.published_event_table import EVENT_TYPE
from cluster.machine.queue_and_task_controls import QUEUE_TYPE
from cluster.machine.schedules.resource_type import SCHEDULE_TYPE
from cluster.machine.shards import SHARD_MAP_TYPE
from cluster.machine.task_declarations import DECLARATION_TYPE
from cluster.machine.templates import TEMPLATE_TYPE
from cluster.machine.undo.resource_type import UNDO_TYPE
from cluster.machine.upgrade_restore_clock_commands import CLUSTER_TYPE
from cluster.machine.workers.table import WORKER_TYPE
from cluster.machine.workflows.resource_type import WORKFLOW_TYPE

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
