"""Immutable values that commands carry and rows store, such as the options of a job.

The values are shared: a thousand jobs with the same options point to one `JobSpec`. Fields are
appended with defaults and never reordered, because old logs must replay. To compute a checksum or
a size of these values, encode them with `stored.stable_encoding`.
"""

from collections.abc import Sequence
from enum import IntEnum
from itertools import chain
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.column_validation import check_same_length
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.jobs.attempt_cost import Spent, Use
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.limits.rows import LimitSubject, Name
from quorate.wire.contracts import ASSIGNED, for_another_payload
from quorate.wire.parsing import size_limits as limits
from quorate.wire.parsing.encoded_attributes import creator_tags, split_creator

PRIORITY_MIN, PRIORITY_MAX, PRIORITY_DEFAULT = 1, 10, 5

OVERLAPS = ("skip", "buffer_one", "buffer_all", "cancel_other", "terminate_other", "allow_all")

ON_CONFLICT_RETURN, ON_CONFLICT_REJECT, ON_CONFLICT_REPLACE = 0, 1, 2
# See `reducers.jobs.keys.in_order_and_debounce`.
ON_CONFLICT_AFTER, ON_CONFLICT_IN_ORDER, ON_CONFLICT_IN_STRICT_ORDER = 3, 4, 5
ON_CONFLICT_CACHE = 6  # The API turns this into a cache key.
ON_CONFLICT_CANCEL_PREVIOUS = 7  # From level 19 on; see `reducers.jobs.keys.superseded_work`.

KEYS_MAX = limits.KEYS_MAX  # per job

LOCKS_MAX = limits.LOCKS_MAX  # the total of lock places that one job may take

STORED_BYTES_MAX = 24 * 1024  # of a checkpoint; leaves room for encryption

REQUEST, UNIQUE = "r:", "u:"  # the prefixes of the timers of idempotency keys and unique keys
RECEIPT_PREFIX = "\x1devent "  # precedes the idempotency key of an event that was delivered

AMOUNT_MAX = 1 << 50  # of an attempt's measured CPU time or memory

NoteText = Annotated[bytes, Meta(max_length=1 << 20)]  # the API limits the number of characters

Priority = Annotated[int, Meta(ge=PRIORITY_MIN, le=PRIORITY_MAX)]
Overlap = Annotated[str, Meta(pattern=f"^({'|'.join(OVERLAPS)})$")]


class RetrySpec(Struct, array_like=True, frozen=True, gc=False):
    """A job's backoff policy. Only the leader evaluates it, never the state machine."""

    strategy: str = "exponential"
    base_ms: Ms = 1_000
    max_ms: Ms = 300_000
    jitter: bool = True


class JobSpec(Struct, array_like=True, frozen=True, gc=False, cache_hash=True):
    """The options that many jobs share. `timeout_ms` limits a single attempt."""

    name: str
    queue: str = "default"
    priority: Priority = PRIORITY_DEFAULT
    max_retries: Count = 3
    retry: RetrySpec = RetrySpec()
    timeout_ms: Ms = 3_600_000
    tags: tuple[str, ...] = ()
    contract: str = ""  # with which the jobs were submitted: see `quorate.wire.contracts`
    has_own_retries: bool = False  # The submission set `max_retries`: see `ending.retry_limit`.
    payload_types: str = ""  # See `quorate.wire.parsing.value_types`.
    progress_timeout_ms: Ms = 0  # The worker enforces it. 0 means none.

    @property
    def visible_tags(self) -> tuple[str, ...]:
        return split_creator(self.tags)[0]

    @property
    def created_by(self) -> str | None:
        return split_creator(self.tags)[1]

    def with_creator(self, creator: str | None) -> JobSpec:
        return replace(self, tags=self.visible_tags + creator_tags(creator))


class KeyChange(Struct, array_like=True, frozen=True, gc=False):
    """Sets one limit key of a job, or removes the key if `value` is empty."""

    name: str
    value: str = ""
    cost: Count = 1
    is_one_given: bool = False  # as in `JobKey`


KeyChanges = tuple[KeyChange, ...]


class JobChanges(Struct, array_like=True, frozen=True, gc=False):
    """Overrides for a job's payload and options. None keeps the current value."""

    payload: bytes | None = None
    queue: str | None = None
    priority: Priority | None = None
    max_retries: Count | None = None
    timeout_ms: Ms | None = None
    keys: KeyChanges = ()  # the limit keys that follow from the new payload
    payload_types: str | None = None  # those that still hold for the new payload


def changed_spec(spec: JobSpec, changes: Struct, level: int) -> JobSpec:
    """Return the spec with the fields of `changes` that are not None applied to it."""
    overrides = {
        name: value
        for name in changes.__struct_fields__
        if name in JobSpec.__struct_fields__ and (value := getattr(changes, name)) is not None
    }
    if spec.contract.endswith(ASSIGNED) and getattr(changes, "payload", None) is not None:
        overrides["contract"] = for_another_payload(spec.contract)
    if spec.payload_types and getattr(changes, "payload", None) is not None:
        overrides.setdefault("payload_types", "")
    if "max_retries" in overrides and level >= LEVEL_18:
        overrides["has_own_retries"] = overrides["max_retries"] > 0
    return replace(spec, **overrides) if overrides else spec


class Attempt(Struct, array_like=True, frozen=True, gc=False):
    """One ended attempt that did not complete the job. Times are epoch milliseconds."""

    number: int
    worker_id: int
    started_ms: int
    ended_ms: int
    outcome: str  # "failed", "released", "lost", "timeout", "postponed"
    error_type: str = ""
    error_message: str = ""
    log: str = ""


def text_length(attempts: Sequence[Attempt]) -> int:
    """Return the length of the attempts' logs and messages, without reading them from disk."""
    known: int | None = getattr(attempts, "text_length", None)
    return sum([len(a.log) + len(a.error_message) for a in attempts]) if known is None else known


class JobGroup(Struct, array_like=True, frozen=True, gc=False):
    """Jobs with the same options, in request order. Times are epoch ms, and 0 means none or now."""

    spec: JobSpec
    payloads: list[bytes]
    run_at_ms: Ms = 0
    expires_at_ms: Ms = 0
    deadline_ms: Ms = 0  # covers all attempts
    unique_keys: list[str] | None = None
    on_conflict: int = ON_CONFLICT_RETURN
    # How long a unique key outlives its job. With ON_CONFLICT_AFTER it is instead the longest time
    # by which debouncing may defer the job.
    unique_ttl_ms: Ms = 0

    def __post_init__(self) -> None:
        if self.unique_keys is not None:
            check_same_length(self.payloads, self.unique_keys)

    @property
    def deferred_ms(self) -> int:
        return self.unique_ttl_ms if self.on_conflict == ON_CONFLICT_AFTER else 0

    @property
    def waits(self) -> bool:
        """Whether its jobs are not due when they are created."""
        return self.run_at_ms > 0


class GivenCost(IntEnum):
    """Tells a cost of 1 that a job has been given from the default, while its keys are built."""

    ONE = 1


class JobKey(Struct, array_like=True, frozen=True, gc=False):
    """One limit key of a job. `cost` is how many starts the job counts as under the key's rate
    limit."""

    name: Name
    value: Name
    cost: Count = 1
    is_one_given: bool = False  # The job's `costs` name this key, with the cost 1.

    @property
    def subject(self) -> LimitSubject:
        return LimitSubject("key", self.name, self.value)

    @property
    def has_cost(self) -> bool:
        """Whether the job has `costs` for this key."""
        return self.cost != 1 or self.is_one_given

    @property
    def marked_cost(self) -> int:
        return GivenCost.ONE if self.is_one_given else self.cost


class KeySet(Struct, array_like=True, frozen=True, gc=False, cache_hash=True):
    """All keys of a job, sorted by name, and its requirements of a worker."""

    keys: Annotated[tuple[JobKey, ...], Meta(max_length=KEYS_MAX)]
    wants: Wants | None = None

    @property
    def at(self) -> At:
        if self.wants is not None or any(key.cost != 1 or key.is_one_given for key in self.keys):
            return self
        return tuple(chain.from_iterable([(key.name, key.value) for key in self.keys]))


# The lookup key of a key set. A set with only names and values uses a flat tuple of them, so that
# columns of values can be looked up without building a `KeySet` for each job.
At = KeySet | tuple[str, ...]


class Dependency(Struct, array_like=True, frozen=True, gc=False):
    """A job that must complete first. The state does not keep finished jobs, so for those the
    leader supplies `status` from its history, and in `reason` why the job did not complete."""

    job_id: int
    status: str = ""
    reason: str = ""


class Needs(Struct, array_like=True, frozen=True, gc=False):
    """The optional side data of a job: locks for each attempt, limit keys and notes."""

    locks: Annotated[tuple[str, ...], Meta(max_length=LOCKS_MAX)] = ()
    keys: KeySet | None = None
    notes: NoteText = b""


class Callback(Struct, array_like=True, frozen=True, gc=False):
    """A job to create when another job ends. Its payload is a JSON object: `opening` is the text
    before the field `job`, which has the other job's outcome. A callback may have callbacks of its
    own."""

    spec: JobSpec
    opening: bytes = b"{"
    queue_timeout_ms: Ms = 0
    total_timeout_ms: Ms = 0
    on_success: Callback | None = None
    on_failure: Callback | None = None
    needs: Needs | None = None


class LinkedGroup(JobGroup, array_like=True, frozen=True, gc=False):
    """A job group with dependencies, callbacks or locks. `queue_timeout_ms` counts from when the
    jobs become due after their dependencies."""

    depends_on: Annotated[tuple[Dependency, ...], Meta(max_length=limits.DEPENDENCIES_MAX)] = ()
    queue_timeout_ms: Ms = 0
    on_success: Callback | None = None
    on_failure: Callback | None = None
    locks: Annotated[tuple[str, ...], Meta(max_length=LOCKS_MAX)] = ()  # for each attempt

    @property
    def waits(self) -> bool:
        return self.run_at_ms > 0 or bool(self.depends_on or self.locks)


class JobFailure(Struct, array_like=True, frozen=True, gc=False):
    """A failed attempt with the leader's decision: retry at `retry_at_ms`, or fail for good if it
    is 0."""

    job_id: int
    attempt: int
    error_type: str
    error_message: str
    retry_at_ms: Ms
    log: str = ""
    outcome: str = "failed"


class Checkpoint(Struct, array_like=True, omit_defaults=True, frozen=True, gc=False):
    job_id: int
    state: ColdBytes
    attempt: int = 0  # the attempt that saved it
    owner: str = ""  # the tenant whose share it uses; empty below level 12
    has_types: bool = False  # from level 19 on: only a worker that restores types can read it


class JobWatcher(NamedTuple):
    """A subscriber to a job's end: the row `id` of the table that registered `kind`. `place` tells
    that row which of its jobs has ended."""

    kind: str
    id: int
    place: int = 0


class SpentByJob(Struct, array_like=True, frozen=True, gc=False):
    """The cost and resource use of one job so far."""

    id: int
    spent: Spent | None = None
    uses: tuple[Use, ...] = ()


# Keys with a shorter lifetime are not worth packing. The SDK's own idempotency keys are among them.
PACKED_LIFETIME_MS = {REQUEST: 900_000, UNIQUE: 60_000}

Amount = Annotated[int, Meta(ge=0, le=AMOUNT_MAX)]
