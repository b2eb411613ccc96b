"""Encodes a job's options so that the bytes stay the same when a release adds an option.

MessagePack writes every field of a struct, including a new field that no job uses. A checksum or a
size of those bytes would differ between releases, and so would the decisions that depend on it.
Use `encode_stable` for any such bytes.
"""

from typing import Any

from msgspec import Struct
from msgspec.structs import astuple

from cluster.machine.base.cold_values import encode_with_values
from cluster.machine.stored.access.commands import AddKey
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.alerts.commands import DescribeIncident, MoveIncident
from cluster.machine.stored.alerts.rows import Incident
from cluster.machine.stored.applications.commands import StoreVersion, SwitchVersion
from cluster.machine.stored.applications.rows import Outline, Owned, TaskCode, Version
from cluster.machine.stored.broker.commands import DeleteRecords, PutRecord
from cluster.machine.stored.durable import rows as durable_rows
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    Begin,
    Call,
    Leave,
    Publish,
    Renew,
    Reply,
)
from cluster.machine.stored.durable.rows import Called, Function, Record
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.machine.stored.hooks.rows import Event
from cluster.machine.stored.jobs.attempt_cost import Use
from cluster.machine.stored.jobs.commands import (
    ChangeJob,
    CompleteJobs,
    CompleteMany,
    FailByOutage,
    MeasureJobs,
    RetryFunctions,
    SaveCheckpoints,
)
from cluster.machine.stored.jobs.dead_letter_rows import DeadColumns
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import (
    Callback,
    Checkpoint,
    JobChanges,
    JobKey,
    JobSpec,
    KeyChange,
    KeySet,
    Needs,
    RetrySpec,
)
from cluster.machine.stored.jobs.tables.links import Dependents
from cluster.machine.stored.limits.commands import LowerLimits, SetLimit
from cluster.machine.stored.limits.rows import Breaker, Limit
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.rows import Mailbox, Message, Published
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.schedules.commands import (
    FireDatedSchedule,
    NoteInput,
    PutPipelineSchedule,
    ResumeSchedule,
    StartDatedBackfill,
    TriggerDatedSchedule,
)
from cluster.machine.stored.schedules.rows import EventRecord, Interval, IntervalFacts, Ledger
from cluster.machine.stored.tasks.rows import Declaration
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.commands import RemoveWorker
from cluster.machine.stored.workflows.commands import (
    MarkStep,
    RerunSteps,
    RerunWithGraph,
    RetryWorkflow,
)
from cluster.machine.stored.workflows.rows import Edge, StepPlan, Wait
from quorate.wire.schedule_logical_time import LogicalTime

# The fields that the checksums in released logs cover. Never extend an entry: a field that was
# appended later is encoded as soon as it differs from its default.
ALWAYS_ENCODED: dict[type[Struct], str] = {
    JobSpec: "name queue priority max_retries retry timeout_ms tags",
    RetrySpec: "strategy base_ms max_ms jitter",
    JobChanges: "payload queue priority max_retries timeout_ms",
    JobKey: "name value cost",
    KeyChange: "name value cost",
    KeySet: "keys wants",
    Wants: "resources requires avoids prefers",
    Needs: "locks keys notes",
    Callback: "spec opening queue_timeout_ms total_timeout_ms on_success on_failure needs",
    Edge: "step on at_least when",
    Wait: "event limit_ms until_ms takes",
    MarkStep: "workflow_id step skips output by",
    Called: "wait is_own undo outcome has_failed",
    durable_rows.Wait: "number name due_ms events began opened_ms awaited_job question weight",
    AdvanceFunctions: "worker_id moves",
    Begin: "job_id attempt number records",
    Leave: "job_id attempt number known run_at_ms failed_tries",
    Call: "job_id attempt number wait groups keys undo end notes",
    StepPlan: "id spec texts inputs after join each items max_parallel awaited_counts "
    "queue_timeout_ms total_timeout_ms undo needs wait is_whole on_success on_failure",
    ResumeSchedule: "schedule_id next_fire_ms next_nominal_ms missed expected_version",
    FireDatedSchedule: "schedule_id expected_fire_ms next_fire_ms skipped next_nominal_ms "
    "launches late missed version ended starts",
    PutPipelineSchedule: "schedule_id spec payload cron every_ms next_fire_ms replace "
    "queue_timeout_ms total_timeout_ms plan overlap max_executions "
    "next_nominal_ms paused note expected_version reason on_success "
    "on_failure needs omissions expected_omissions workflow keep_runs",
    StartDatedBackfill: "schedule_id nominals overlap per_minute note starts max_parallel "
    "newest_first skip_succeeded",
    TriggerDatedSchedule: "schedule_id changes overlap expected_version start_ms",
    Interval: "nominal_ms start_ms timezone state run_id kind started_ms count is_workflow "
    "backfill_id ended_ms reason superseded was_reopened had_failed is_range",
    IntervalFacts: "succeeded_ms reopened_ms is_repair is_skipped inputs stale_by triggered_ms "
    "is_partial merged",
    LogicalTime: "nominal_ms start_ms timezone schedule_id",
    NoteInput: "schedule_id nominal_ms upstream_id from_ms until_ms step",
    Incident: "id alert subject text began_ms fired_ms notified_ms over_ms moves job_ids key "
    "notified",
    MoveIncident: "alert subject to moves text messages key notified",
    DescribeIncident: "incident_id text",
    Ledger: "schedule_id intervals keep depends_on_past unplanned fresh_ms counted forgotten_ms "
    "success_ms failures last_failure",
    RetryFunctions: "job_ids run_at_ms changes keeps release undo_id failed_steps",
    ChangeJob: "job_id changes run_at_ms keys drops_keys expected_version notes",
    BeginUndo: "action by tenant",
    Undo: "undo_id page completed",
    RetryWorkflow: "workflow_id failed_only",
    RerunSteps: "workflow_ids steps downstream only_failed max_parallel",
    RerunWithGraph: "workflow_ids steps downstream only_failed max_parallel plans same_items",
    DeadColumns: "specs jobs finished_ms error_types error_messages logs",
    EventRecord: "name step payload",
    Event: "name payload sent_ms expires_ms",
    PublishEvent: "name payload ttl_ms request_key fingerprint request_ttl_ms job_ids",
    Owned: "kind name stored_as stopped_ms was_running",
    Version: "name release manifest outline served allowed created_by rank created_ms completed "
    "failed",
    PutRecord: "name payload ttl_ms is_final is_pinned memory_max payloads_max",
    DeleteRecords: "names prefixes",
    RemoveWorker: "worker_id lost reason is_shared",
    TaskCode: "queue parameters options",
    StoreVersion: "row",
    AddKey: "key",
    Key: "id digest role name queues sees_payloads expires_ms created_ms made_by old_digest "
    "old_until_ms tenant is_session",
    Function: "job_id records waits attempt move_number away restarts "
    "event_positions times_away left_ms tenant size repair key_seed awaited call_seeds "
    "unused_undos cancelled_waits",
    Record: "name kind value began at_ms took_ms attempt event event_number",
    Message: "id topic payload expects_reply sent_ms received_ms replied_ms reply is_rejected",
    Published: "name payload at_ms",
    Publish: "job_id attempt number name value",
    Renew: "job_id attempt number payload",
    CompleteJobs: "worker_id job_ids attempts outputs logs",
    CompleteMany: "worker_ids counts job_ids attempts outputs logs",
    Reply: "job_id attempt number message_id value rejects",
    Mailbox: "job_id queue tenant unread received published is_closed expires_ms size unclaimed "
    "unclaimed_attempt",
    SendMessage: "job_id queue topic payload expects_reply request_key fingerprint request_ttl_ms "
    "groups keys notes",
    MeasureJobs: "worker_id job_ids attempts cpu_us memory_bytes slotless_ms",
    Outline: "queues tasks schedules graphs",
    Use: "attempt cpu_us memory_bytes slotless_ms",
    SwitchVersion: "name expected_version to served owned read changes",
    FailByOutage: "worker_id failures",
    LowerLimits: "job_id attempt",
    Breaker: "name value in_a_row opened_ms probe_ms note probe_id",
    Limit: "kind name value concurrency rate weight fair_by paused_ms note breaker probe_ms "
    "aging_ms by_deadline sticky_by",
    SetLimit: "kind name value concurrency rate weight fair_by paused note breaker probe_ms "
    "aging_ms by_deadline sticky_by",
    SetControl: "kind name paused note jobs_max",
    Dependents: "first count open run_at_ms queue_timeout_ms in_order is_strict supersedes",
    Checkpoint: "job_id state attempt owner",
    SaveCheckpoints: "worker_id job_ids attempts states",
    Declaration: "name definition version changed_ms",
}
# For each type, the defaults of its later fields, last field first.
_LATER_DEFAULTS = {
    kind: kind.__struct_defaults__[::-1][: len(kind.__struct_fields__) - len(names.split())]
    for kind, names in ALWAYS_ENCODED.items()
}
_SCALARS = frozenset((int, str, bytes, bool, type(None)))


def encode_stable(value: object) -> bytes:
    """Return MessagePack without the unused later fields. It decodes to the same value."""
    return encode_with_values(_trimmed(value))


def _trimmed(value: Any) -> Any:
    kind = type(value)
    if kind is dict:
        return dict(zip(value, _trimmed([*value.values()]), strict=True))
    if isinstance(value, Struct) and (config := value.__struct_config__).array_like:
        value = astuple(value) if config.tag is None else (config.tag, *astuple(value))
        for default in _LATER_DEFAULTS.get(kind, ()):
            if value[-1] != default:
                break
            value = value[:-1]
    elif not isinstance(value, (list, tuple)):
        return value
    if _SCALARS.issuperset(map(type, value)):
        return value
    items = [*value]
    for position, each in enumerate(value):  # A chain of follow-up jobs allows one frame per job.
        if type(each) not in _SCALARS:
            items[position] = _trimmed(each)
    return items
