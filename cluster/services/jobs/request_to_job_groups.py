"""Converts validated job requests into the `JobGroup`s that commands carry.

Everything that depends on the clock is computed here, so the log holds absolute timestamps. This
module does not propose anything.
"""

from collections.abc import Generator, Sequence
from datetime import datetime
from typing import cast

import msgspec
from msgspec import UNSET, Raw, UnsetType

from cluster.machine.base.clock_correction import mark_as_computed
from cluster.machine.commands import (
    IN_ORDER_POLICIES,
    ON_CONFLICT_AFTER,
    ON_CONFLICT_IN_ORDER,
    ON_CONFLICT_IN_STRICT_ORDER,
    ON_CONFLICT_REJECT,
    ON_CONFLICT_REPLACE,
    ON_CONFLICT_RETURN,
    JobGroup,
    MixedGroup,
)
from cluster.machine.stored.jobs.commands import SUPERSEDING_POLICIES, DatedGroup
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_CACHE,
    ON_CONFLICT_CANCEL_PREVIOUS,
    Callback,
    Dependency,
    LinkedGroup,
    Needs,
)
from cluster.services.access.queue_scope import require_queue_access
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError, enforce_rules
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.base.times import to_ms
from cluster.services.jobs.batches import (
    CompactBatch,
    GroupedBatch,
    cache_last_spec,
    take_homogeneous,
)
from cluster.services.jobs.description_and_metadata import notes_of
from cluster.services.jobs.job_options import priority_of, spec_of
from cluster.services.jobs.keys_and_worker_requirements import keys_of
from cluster.settings import Settings
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.encoded_attributes import (
    EXPLICIT_NULL,
    NO_PAYLOAD,
    mark_explicit_null,
    with_traceparent,
)
from quorate.wire.parsing.job_fields import (
    CallbackRequest,
    LaterRequest,
    LogicalTimeRequest,
)
from quorate.wire.parsing.nesting_depth import NESTED_MAX, SHALLOW_BYTES, is_too_deep
from quorate.wire.parsing.stored_secret_references import escape_text_refs, restore_secret_escapes
from quorate.wire.schedule_logical_time import LogicalTime

# Advice for a payload that is too large. Clients can offload only job and workflow payloads.
ADVICE_USE_STORE = "send the data's address instead, or in Python set QUORATE_LARGE_OUTPUTS"
ADVICE_SEND_ADDRESS = "store the data elsewhere and put its address in the payload"
INSTANT_MS_END = 253_076_227_200_000  # 9989-09-01; earlier times are valid in every time zone
MISREAD_DURATION_MS = 365 * 86_400_000  # A time this close to the epoch was meant as a duration.
ON_CONFLICT = {
    "return": ON_CONFLICT_RETURN,
    "reject": ON_CONFLICT_REJECT,
    "replace": ON_CONFLICT_REPLACE,
    "cancel_previous": ON_CONFLICT_CANCEL_PREVIOUS,
    "after": ON_CONFLICT_AFTER,
    "in_order": ON_CONFLICT_IN_ORDER,
    "in_strict_order": ON_CONFLICT_IN_STRICT_ORDER,
    "cache": ON_CONFLICT_CACHE,
}
# Grouping yields after this many bytes of work. Checking payloads takes about 20 ms per MiB, and
# creating a group costs as much as 1 KiB.
BYTES_AT_ONCE, GROUP_COSTS_BYTES, PRIORITY_COSTS_BYTES = 64 << 10, 1 << 10, 64
UNIQUE_KEYS_AT_ONCE, COMMANDS_AT_ONCE = 250, 1_000
_fields_of = msgspec.json.Decoder(dict[str, Raw]).decode


def to_epoch_ms(instant: datetime, pointer: str) -> int:
    """Converts a datetime to epoch milliseconds, which are negative before 1970. Raises
    ProblemError if the date is too far in the future to be shown."""
    epoch_ms = round(instant.timestamp() * 1000)
    if epoch_ms >= INSTANT_MS_END:
        raise validation_error(
            pointer, "this time is beyond the supported range; choose one before 9989-09-01"
        )
    return epoch_ms


def payload_of(
    payload: Raw | UnsetType, settings: Settings, advice: str = ADVICE_SEND_ADDRESS
) -> bytes:
    """Returns the payload's JSON text. Raises ProblemError when it is larger than the limit."""
    if payload is UNSET:
        return NO_PAYLOAD
    text = mark_explicit_null(bytes(payload))
    check_payload(text, settings, advice)
    return text


def check_payload(text: bytes, settings: Settings, advice: str = ADVICE_SEND_ADDRESS) -> None:
    """Raises ProblemError if the payload is too large or nested too deeply."""
    size, bytes_max = len(text), settings.payload_max_bytes
    if size > bytes_max:
        message = f"the payload has {size} bytes; {bytes_max} are allowed: {advice}"
        raise ProblemError("payload_too_large", message, pointer="/payload")
    if is_too_deep(text):
        raise validation_error(
            "/payload", f"the payload is nested too deeply: {NESTED_MAX} levels are allowed"
        )


def definition_payload(
    request: LaterRequest, settings: Settings, advice: str = ADVICE_USE_STORE
) -> bytes:
    if request.command is None:
        return payload_of(request.payload, settings, advice)
    text = _command_payload(request.command)
    check_payload(text, settings)
    return text


def _command_payload(command: str | list[str]) -> bytes:
    return escape_text_refs(encode_json({"command": command}))


def due_ms(request: JobRequest, now_ms: int) -> int:
    """Returns the job's start time in epoch milliseconds, or 0 if the job is due now."""
    if request.run_at is None:
        return now_ms + to_ms(request.delay_seconds) if request.delay_seconds else 0
    run_at_ms = to_epoch_ms(request.run_at, "/run_at")
    if 0 < abs(run_at_ms) < MISREAD_DURATION_MS < now_ms:
        raise validation_error(
            "/run_at",
            "run_at is around 1970, so it is probably a duration or has the wrong unit; give a "
            "full timestamp, or pass the duration as delay_seconds (delay= in Python)",
        )
    return run_at_ms if run_at_ms > now_ms else 0


def empty_group_for(request: JobRequest, now_ms: int, settings: Settings) -> JobGroup:
    """Builds an empty group with the options of `request`."""
    if request.schedule is not None:
        raise validation_error(
            "/schedule",
            "a job submission cannot have a `schedule`; create a schedule with POST /v1/schedules",
        )
    run_at_ms = due_ms(request, now_ms)
    starts_ms = run_at_ms or now_ms
    group = JobGroup(
        spec_of(request, settings),
        [],
        run_at_ms,
        _expires_ms(request, starts_ms),
        0 if request.total_timeout_seconds is None else _deadline_ms(request, now_ms, starts_ms),
        None if request.unique_key is None else [],
        ON_CONFLICT[request.on_conflict],
        0 if request.unique_key is None else _unique_ttl_ms(request, settings),
    )
    if (
        request.depends_on
        or request.locks
        or request.on_success is not None
        or request.on_failure is not None
        or request.logical_time is not None
    ):
        return _linked_group(group, request, settings)
    return group


def _linked_group(group: JobGroup, request: JobRequest, settings: Settings) -> LinkedGroup:
    """Adds the request's dependencies, locks and follow-up jobs to the group. The outcomes of the
    dependencies are looked up later."""
    dependencies: list[Dependency] = []
    for position, job_id in enumerate(request.depends_on or ()):
        try:
            dependencies.append(Dependency(parse_job_id(job_id)))
        except ProblemError as problem:
            raise validation_error(f"/depends_on/{position}", problem.detail) from None
    fields = {name: getattr(group, name) for name in JobGroup.__struct_fields__}
    queue_timeout_s = request.queue_timeout_seconds
    waits = bool(dependencies or request.locks)
    if waits and queue_timeout_s is not None:
        fields["expires_at_ms"] = 0  # The queue timeout starts when the wait ends.
    if request.logical_time is not None:
        fields["logical"] = logical_time_of(request.logical_time)
    return (DatedGroup if "logical" in fields else LinkedGroup)(
        **fields,
        depends_on=tuple(dependencies),
        queue_timeout_ms=to_ms(queue_timeout_s or 0) if waits else 0,
        on_success=callback_of(request.on_success, "/on_success", settings),
        on_failure=callback_of(request.on_failure, "/on_failure", settings),
        locks=locks_of(request),
    )


def logical_time_of(request: LogicalTimeRequest | None) -> LogicalTime | None:
    """Validates the field `logical_time` of a job or a workflow. Raises ProblemError."""
    if request is None:
        return None
    from quorate.wire.parsing.cron.errors import TimingError
    from quorate.wire.parsing.cron.zones import load_zone

    start_zone = request.start_timezone or ""
    zones = {"timezone": request.timezone, "start_timezone": start_zone or request.timezone}
    for name, zone in zones.items():
        try:
            load_zone(zone)
        except TimingError as error:
            raise validation_error(f"/logical_time/{name}", str(error)) from None
    start = request.interval_start
    nominal_ms = to_epoch_ms(request.nominal_at, "/logical_time/nominal_at")
    start_ms = 0 if start is None else to_epoch_ms(start, "/logical_time/interval_start")
    if not 0 < nominal_ms < INSTANT_MS_END - 86_400_000:
        raise validation_error(
            "/logical_time/nominal_at", "this time must be after 1970-01-01 and before 9989-08-31"
        )
    if not 0 <= start_ms <= nominal_ms:
        raise validation_error(
            "/logical_time/interval_start",
            "interval_start must be between 1970 and nominal_at",
        )
    if request.schedule_id:
        check_label(request.schedule_id, "/logical_time/schedule_id")
    return LogicalTime(nominal_ms, start_ms, request.timezone, request.schedule_id, start_zone)


def callback_of(request: LaterRequest | None, pointer: str, settings: Settings) -> Callback | None:
    """Builds the `Callback` for a follow-up or undo job, which receives another job's outcome."""
    if request is None:
        return None
    follow_ups = request if isinstance(request, CallbackRequest) else CallbackRequest()
    try:
        enforce_rules(request)
        spec, payload = spec_of(request, settings), definition_payload(request, settings)
        require_queue_access(spec.queue)
        return Callback(
            spec=spec,
            opening=unclosed_payload(payload),
            queue_timeout_ms=to_ms(request.queue_timeout_seconds or 0),
            total_timeout_ms=to_ms(request.total_timeout_seconds or 0),
            on_success=callback_of(follow_ups.on_success, "/on_success", settings),
            on_failure=callback_of(follow_ups.on_failure, "/on_failure", settings),
            needs=locks_keys_and_notes(request),
        )
    except ProblemError as problem:
        raise problem.with_pointer_prefix(pointer) from None


def unclosed_payload(payload: bytes) -> bytes:
    """Returns the payload without its closing brace, ready for the field `job` to be appended.
    Raises ProblemError if the payload is not an object or already has that field."""
    if payload == NO_PAYLOAD:
        return b"{"
    try:
        fields = _fields_of(payload)
    except msgspec.DecodeError:
        raise validation_error(
            "/payload",
            "the payload of a follow-up or undo job must be an object, because the field `job` "
            "with the original job's outcome is added to it",
        ) from None
    if "job" in fields:
        raise validation_error(
            "/payload/job",
            "the payload of a follow-up or undo job has a field `job`, but this field is "
            "reserved for the original job's outcome: use another name",
        )
    return restore_secret_escapes(encode_json(fields), payload)[:-1] + (b"," if fields else b"")


def single_job_group(request: JobRequest, now_ms: int, settings: Settings) -> JobGroup:
    """Builds a group that contains just this job. Raises ProblemError."""
    group = empty_group_for(request, now_ms, settings)
    payload = definition_payload(request, settings)
    if request.traceparent is not None:
        payload = with_traceparent(payload, request.traceparent)
    group.payloads.append(payload)
    if group.unique_keys is not None and request.unique_key is not None:
        group.unique_keys.append(request.unique_key)
    return group


def _unique_ttl_ms(request: JobRequest, settings: Settings) -> int:
    """Returns how long the unique key outlives its job, so that a late retry is deduplicated. For
    modes that run one job after another, it returns `delay_max_seconds` in ms."""
    if ON_CONFLICT[request.on_conflict] in IN_ORDER_POLICIES:
        return to_ms(request.delay_max_seconds or 0)
    ttl_s = request.unique_ttl_seconds
    return to_ms(settings.idempotency_ttl_seconds if ttl_s is None else ttl_s)


def _expires_ms(request: JobRequest, starts_ms: int) -> int:
    if request.expires_at is None:
        ends_ms = (
            0 if (wait_s := request.queue_timeout_seconds) is None else starts_ms + to_ms(wait_s)
        )
        policy = ON_CONFLICT[request.on_conflict]
        may_wait = policy in IN_ORDER_POLICIES or policy in SUPERSEDING_POLICIES
        return mark_as_computed(ends_ms) if may_wait else ends_ms
    expires_ms = to_epoch_ms(request.expires_at, "/expires_at")
    if expires_ms <= starts_ms:
        raise validation_error("/expires_at", "expires_at must be later than the job's start time")
    return expires_ms


def _deadline_ms(request: JobRequest, now_ms: int, starts_ms: int) -> int:
    deadline_ms = now_ms + to_ms(request.total_timeout_seconds or 0)
    if deadline_ms <= starts_ms:
        raise validation_error(
            "/total_timeout_seconds",
            "total_timeout_seconds counts from submission, and would expire before the job is "
            "due; increase it",
        )
    return deadline_ms


def group_jobs(  # noqa: PLR0912, PLR0915 - a call more would cost each job
    requests: Sequence[JobRequest | ProblemError] | CompactBatch, now_ms: int, settings: Settings
) -> Generator[None, None, GroupedBatch]:
    """Groups consecutive jobs that have the same options, apart from priority. An invalid job gets
    its own error and does not affect the others. Yields so that other tasks can run.

    The loop is the API's hottest code. It takes payload, command and unique key out of each
    request, so that one comparison in C shows whether the rest equals the previous request.
    """
    grouped = GroupedBatch()
    errors, unchecked_max = grouped.errors, min(settings.payload_max_bytes, SHALLOW_BYTES)
    requests, texts = yield from take_homogeneous(grouped, requests, unchecked_max)
    if texts is not None:
        return _group_homogeneous(grouped, cast(JobRequest, requests[0]), texts, now_ms, settings)
    head: JobRequest | None = None
    payloads: list[bytes] = []
    keys: list[str] | None = None
    priorities: bytearray | None = None  # of the last group, if they differ
    work_bytes = 0
    for position, request in enumerate(requests):
        if isinstance(request, ProblemError):
            errors[position] = request
            continue
        payload, key = request.payload, request.unique_key
        if request.command is None:
            request.payload = UNSET
        elif payload is UNSET:
            payload, request.command = Raw(_command_payload(request.command)), ""
            if not (position + 1) % COMMANDS_AT_ONCE:
                yield
        if key is not None:
            request.unique_key = "+"
        if request != head:
            fits_group = False
            if request.traceparent is not None:
                payload = _with_origin(payload, request)
                fits_group = request == head
            if (
                not fits_group
                and head is not None
                and _differs_only_in_priority(request, head, grouped.groups)
            ):
                fits_group = True
                work_bytes += PRIORITY_COSTS_BYTES
                if priorities is None:
                    priorities = bytearray([grouped.groups[-1].spec.priority]) * len(payloads)
            if not fits_group:
                work_bytes += GROUP_COSTS_BYTES
            if work_bytes > BYTES_AT_ONCE:
                yield
                work_bytes = 0
            if not fits_group:
                try:
                    enforce_rules(request)
                    group = empty_group_for(request, now_ms, settings)
                except ProblemError as error:
                    errors[position] = error.detached()
                    continue
                _apply_mixed_priorities(grouped.groups, priorities)
                priorities = None
                head, payloads, keys = request, group.payloads, group.unique_keys
                grouped.groups.append(group)
                grouped.heads.append(request)
        text = NO_PAYLOAD if payload is UNSET else bytes(payload)
        if text == NO_PAYLOAD and payload is not UNSET:
            text = EXPLICIT_NULL
        if len(text) > unchecked_max:
            work_bytes += len(text)
            if work_bytes > BYTES_AT_ONCE:
                yield
                work_bytes = 0
            try:
                check_payload(text, settings, ADVICE_USE_STORE)
            except ProblemError as error:
                errors[position] = error.detached()
                continue
        payloads.append(text)
        if priorities is not None:
            priorities.append(priority_of(request.priority))
        elif keys is not None:
            keys.append(key or "")
            if not len(keys) % UNIQUE_KEYS_AT_ONCE:
                yield
    _apply_mixed_priorities(grouped.groups, priorities)
    if errors:
        grouped.groups = [group for group in grouped.groups if group.payloads]
    count = len(requests)
    grouped.accepted = [i for i in range(count) if i not in errors] if errors else range(count)
    return grouped


@cache_last_spec
def _group_of_plain(head: JobRequest, now_ms: int, settings: Settings) -> JobGroup:
    enforce_rules(head)
    return empty_group_for(head, now_ms, settings)


def _group_homogeneous(
    grouped: GroupedBatch, head: JobRequest, payloads: list[bytes], now_ms: int, settings: Settings
) -> GroupedBatch:
    """Builds the single group of a homogeneous batch, whose jobs all have the options of `head`."""
    positions = range(len(payloads))
    try:
        group = _group_of_plain(head, now_ms, settings)
        group.payloads.extend(payloads)
        grouped.groups, grouped.heads, grouped.accepted = [group], [head], positions
    except ProblemError as error:
        grouped.errors = dict.fromkeys(positions, error.detached())
    return grouped


def _with_origin(payload: Raw | UnsetType, request: JobRequest) -> Raw:
    """Moves the trace context from the request into the payload, so it does not split groups."""
    text = NO_PAYLOAD if payload is UNSET else mark_explicit_null(bytes(payload))
    traceparent, request.traceparent = request.traceparent or "", None
    return Raw(with_traceparent(text, traceparent))


def _differs_only_in_priority(
    request: JobRequest, head: JobRequest, groups: list[JobGroup]
) -> bool:
    """Returns whether `request` differs from `head` only in its priority. Jobs with unique keys or
    links to other jobs never share a group across priorities."""
    if request.priority == head.priority:
        return False
    if head.unique_key is not None or type(groups[-1]) is not JobGroup:
        return False
    priority, request.priority = request.priority, head.priority
    is_equal = request == head
    request.priority = priority
    return is_equal


def _apply_mixed_priorities(groups: list[JobGroup], priorities: bytearray | None) -> None:
    """Turns the last group into a `MixedGroup` if its jobs have different priorities."""
    if priorities is not None:
        last = groups[-1]
        groups[-1] = MixedGroup(
            last.spec,
            last.payloads,
            last.run_at_ms,
            last.expires_at_ms,
            last.deadline_ms,
            priorities=bytes(priorities),
        )


# -- lock and key parsing --------------------------------------------------------------------------
# Reads the locks, keys and notes of a job request.


def locks_of(request: LaterRequest) -> tuple[str, ...]:
    """Returns the request's lock names. A lock that is named n times takes n of its permits."""
    return tuple(
        with_tenant(check_label(name, f"/locks/{n}")) for n, name in enumerate(request.locks or ())
    )


def locks_keys_and_notes(request: LaterRequest) -> Needs | None:
    """Returns the locks, keys and notes of a job that the cluster submits later, such as a
    follow-up job, or None if it has none."""
    locks, keys, notes = locks_of(request), keys_of(request), notes_of(request)
    return Needs(locks, keys, notes) if locks or notes or keys is not None else None
