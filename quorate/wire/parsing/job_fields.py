"""The types and limits of a job's options.

The node uses them to decode requests and for its OpenAPI document. The SDK uses them to validate a
task's options when the task is declared. Unknown fields are rejected, so that typos are noticed.
"""

from datetime import datetime
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, Raw, Struct, UnsetType

from ..contracts import ContractText
from ..cross_field_rules import ABSENT, GIVEN, NULL, FieldRule, FieldRules, RuleViolation, is_given
from ..limits import KEY_LIMITS_MAX, DeclaredLimit
from .encoded_attributes import TRACEPARENT_PATTERN
from .size_limits import AMOUNT_MAX, COUNT_MAX, KEYS_MAX, LOCKS_MAX, WANTS_MAX
from .value_types import PayloadTypes

LABEL_CHARACTERS_MAX = 128
KEY_CHARACTERS_MAX = 255
TAGS_MAX = 32
NOTE_CHARACTERS_MAX = 500
METADATA_MAX = 32
YEAR_SECONDS = 31_536_000.0

# Printable text without surrounding spaces. `check_label` in the API enforces this, even in rare
# Unicode cases. The pattern is only for the schema, because matching it would slow down every job.
_INVISIBLE = (
    r"\x00-\x1f\x7f-\xa0\xad\u2000-\u200b\u200e\u200f\u2028-\u202f\u205f-\u206f\u3000\ufeff"
)
PRINTABLE = rf"^[^ {_INVISIBLE}]([^{_INVISIBLE}]*[^ {_INVISIBLE}])?$"
# Matches text that is not printable, or that begins or ends with a space.
INVALID_PREFIX = rf"^ | $|[{_INVISIBLE}]"

Label = Annotated[str, Meta(min_length=1, max_length=LABEL_CHARACTERS_MAX)]
# A name for use in URLs. It must need no escaping, because % ends a line in a crontab.
AddressName = Annotated[
    str,
    Meta(
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._:-]{0,127}$(?!\n)",
        description="1 to 128 letters (a to z), digits and . _ : - starting with a letter or digit",
    ),
]
PrintableLabel = Annotated[Label, Meta(extra_json_schema={"pattern": PRINTABLE})]
Tags = Annotated[
    list[PrintableLabel],
    Meta(max_length=TAGS_MAX, description="Printable strings by which you can filter jobs."),
]
TaskName = Annotated[
    PrintableLabel,
    Meta(description="What to run: a task that workers offer, or simulate, command, http."),
]
QueueName = Annotated[
    PrintableLabel, Meta(description="Only workers that serve this queue get the job.")
]
Priority = Annotated[
    Annotated[int, Meta(ge=1, le=10)] | Literal["critical", "high", "normal", "low"],
    Meta(description="1 is the most urgent, 10 the least; critical=1, high=3, normal=5, low=8."),
]
Seconds = Annotated[float, Meta(gt=0, le=10 * YEAR_SECONDS)]
Instant = Annotated[datetime, Meta(tz=True)]
RETRIES_MAX = 100
Retries = Annotated[
    Annotated[int, Meta(ge=0, le=RETRIES_MAX)],
    Meta(description="Further attempts after the first one fails."),
]
# A request that leaves one of these out gets the option that its task declares, or else this one.
BUILT_IN_OPTIONS: dict[str, Any] = {"queue": "default", "priority": 5, "max_retries": 3}
JobQueue = Annotated[
    QueueName | UnsetType, Meta(description="Default: the task's queue, or else `default`.")
]
JobPriority = Annotated[
    Priority | UnsetType, Meta(description="Default: the task's priority, or else 5.")
]
JobRetries = Annotated[
    Retries | UnsetType, Meta(description="Default: the task's `max_retries`, or else 3.")
]
CommandLine = Annotated[
    Annotated[str, Meta(min_length=1)] | Annotated[list[str], Meta(min_length=1)],
    Meta(description="Shorthand: a shell line or an argument list; runs as task `command`."),
]
Payload = Annotated[Raw | UnsetType, Meta(description="Any JSON value; the task's input.")]
Timeout = Annotated[Seconds, Meta(description="The time limit of one attempt.")]
ProgressTimeout = Annotated[
    float,
    Meta(
        ge=0.001,
        le=10 * YEAR_SECONDS,
        description="An attempt times out if it reports no progress or checkpoint for this long.",
    ),
]
QueueTimeout = Annotated[
    Seconds, Meta(description="The job fails if it is due and waits this long for a worker.")
]
TotalTimeout = Annotated[
    Seconds, Meta(description="The time limit of the whole job, including waiting and retries.")
]
Keys = Annotated[
    dict[PrintableLabel, PrintableLabel],
    Meta(
        max_length=KEYS_MAX,
        description='Keys that limits and fair sharing apply to, such as {"customer": "c42"}.',
    ),
]
FieldPath = Annotated[list[Label], Meta(max_length=16)]
KeyPaths = Annotated[
    dict[PrintableLabel, Annotated[list[FieldPath], Meta(max_length=64)]],
    Meta(
        max_length=KEYS_MAX,
        description=(
            'Keys that are read from the payload, such as {"customer": [["page", "customer"]]}. '
            "The first path with a string or number counts. Callers must send a key without paths."
        ),
    ),
]
Costs = Annotated[
    dict[Label, Annotated[int, Meta(ge=0, le=COUNT_MAX)]],
    Meta(description='How many units of a key\'s rate limit the job uses, such as {"api": 1500}.'),
]

Description = Annotated[
    str, Meta(max_length=NOTE_CHARACTERS_MAX, description="Free text, searchable by word.")
]
# A name cannot contain : or =, so that either can separate it from the value in a URL or a shell.
MetadataName = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=NOTE_CHARACTERS_MAX,
        extra_json_schema={"pattern": "^[^:=]+$"},
    ),
]
Metadata = Annotated[
    dict[MetadataName, Annotated[str, Meta(max_length=NOTE_CHARACTERS_MAX)]],
    Meta(max_length=METADATA_MAX, description='Searchable pairs, such as {"order": "42"}.'),
]
# -- what filters say of these
# A search needs a letter, a digit or _. In JavaScript \w means ASCII only, so the pattern lists the
# common punctuation and symbols instead. The node refuses the rare ones as well.
WORD_CHARACTER = (
    r"[^\x00-\x2f\x3a-\x40\x5b-\x5e\x60\x7b-\xa9\xab-\xb1\xb4\xb6-\xb8\xbb\xbf\xd7\xf7"
    r"\u2000-\u206f\u20a0-\u20ff\u2190-\u245f\u2500-\u2775]"
)
WantedWords = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=NOTE_CHARACTERS_MAX,
        description="Whole words of the description, in any order. Case-insensitive.",
        extra_json_schema={"pattern": WORD_CHARACTER},
    ),
]
WantedMetadata = Annotated[Metadata, Meta(min_length=1)]
MetadataText = Annotated[str, Meta(extra_json_schema={"pattern": "^[^:=]+[:=]"})]

Resources = Annotated[
    dict[PrintableLabel, Annotated[float, Meta(ge=0.001, le=AMOUNT_MAX)]],
    Meta(
        max_length=WANTS_MAX,
        description='The worker resources that the job occupies, such as {"cpu": 2, "gpu": 1}.',
    ),
]
Traceparent = Annotated[
    str,
    Meta(
        pattern=TRACEPARENT_PATTERN,
        description="The submitter's span as W3C Trace Context. The job continues its trace.",
    ),
]
WorkerLabels = Annotated[
    dict[PrintableLabel, PrintableLabel],
    Meta(max_length=WANTS_MAX, description='Labels of workers, as {"zone": "eu"}.'),
]
Release = Annotated[
    PrintableLabel,
    Meta(
        description=(
            "Only workers of this release get the job, and it fails if there is none for an "
            "hour. `any` allows every release."
        )
    ),
]


def work(*instead: str) -> FieldRule:
    """Returns the rule that a request has a task `name`, or a `command` without a payload, or one
    of the fields `instead`."""

    def broken(request: Any) -> RuleViolation | None:
        if request.command is not None:
            if request.payload is not UNSET:
                return "/payload", "`command` is the payload: give `command` or `payload`, not both"
        elif request.name is UNSET and not any(is_given(getattr(request, n)) for n in instead):
            return "/name", "this field is required"
        return None

    null_fields = dict.fromkeys(instead, NULL)
    alternatives = [
        {"required": ["name"], "properties": {"command": NULL, **null_fields}},
        {
            "required": ["command"],
            "properties": {"command": GIVEN, "payload": ABSENT, **null_fields},
        },
        *({"required": [name], "properties": {name: GIVEN}} for name in instead),
    ]
    return FieldRule(broken, lambda kind: {"anyOf": alternatives})


class RetryRequest(Struct, forbid_unknown_fields=True, frozen=True, gc=False):
    """The backoff policy between failed attempts."""

    strategy: Literal["exponential", "linear", "fibonacci", "fixed"] = "exponential"
    base_seconds: Seconds = 1.0
    max_seconds: Seconds = 300.0
    jitter: bool = True


class LogicalTimeRequest(Struct, forbid_unknown_fields=True, frozen=True, gc=False):
    """The scheduled run that this work belongs to. The SDK passes it on from the running job."""

    nominal_at: Instant
    interval_start: Instant | None = None
    timezone: Annotated[str, Meta(max_length=64)] = "UTC"
    schedule_id: Annotated[str, Meta(max_length=256)] = ""
    start_timezone: Annotated[str, Meta(max_length=64)] | UnsetType = UNSET


LockNames = Annotated[
    list[PrintableLabel],
    Meta(
        max_length=LOCKS_MAX,
        description=(
            "Locks that the job holds while it runs. For a semaphore, the job takes one "
            "place each time the name is listed."
        ),
    ),
]


class CommonOptions(Struct, forbid_unknown_fields=True, gc=False, kw_only=True):
    """The options of every request that defines jobs, and of a task's defaults."""

    # Most subclasses encode their defaults, so the default of a new field must be UNSET.
    retry: RetryRequest | None = None
    timeout_seconds: Timeout | None = None
    queue_timeout_seconds: QueueTimeout | None = None
    total_timeout_seconds: TotalTimeout | None = None
    progress_timeout_seconds: ProgressTimeout | UnsetType | None = UNSET
    tags: Tags | None = None
    keys: Keys | None = None
    costs: Costs | None = None
    locks: LockNames | None = None
    resources: Resources | None = None
    requires: WorkerLabels | None = None
    avoids: WorkerLabels | None = None
    prefers: WorkerLabels | None = None
    description: Description | None = None
    metadata: Metadata | None = None


class LaterRequest(CommonOptions):
    """The task, payload and options of a job, without a start time or a unique key."""

    RULES = FieldRules(work())

    name: TaskName | UnsetType = UNSET
    payload: Payload = UNSET
    queue: JobQueue = UNSET
    priority: JobPriority = UNSET
    command: CommandLine | None = None
    max_retries: JobRetries = UNSET
    payload_types: PayloadTypes | UnsetType = UNSET


class CallbackRequest(LaterRequest, forbid_unknown_fields=True, gc=False, kw_only=True):
    """A job that the cluster submits when another one ends. Its payload is an object, to which the
    field `job` is added: id, name, status, attempt, error_type, error_message and output of the
    other."""

    on_success: CallbackRequest | None = None
    on_failure: CallbackRequest | None = None
    contract: ContractText | UnsetType | None = UNSET


class TaskOptions(CommonOptions, omit_defaults=True):
    """The defaults of a task's jobs. Except for `key_paths`, `shard_by` and `limits`, they are
    fields of POST /v1/jobs. `shard_by` is the shard key of the task's application. `limits` has the
    task's own limit, and those of its application's limit keys."""

    queue: QueueName | None = None
    priority: Priority | None = None
    max_retries: Retries | None = None
    on_success: CallbackRequest | None = None
    on_failure: CallbackRequest | None = None
    key_paths: KeyPaths | None = None
    shard_by: PrintableLabel | None = None
    limits: Annotated[list[DeclaredLimit], Meta(max_length=KEY_LIMITS_MAX + 1)] | None = None
