"""Builds job requests from Python arguments, for tasks, clients and the command line alike.

This module checks only that values can be encoded. The server validates ranges and names.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypedDict, overload

import msgspec
from msgspec.structs import replace

from ..errors import PayloadInvalid, ValidationError
from ..system.fork_safety import late_import
from ..wire.bulk_operations import COMMON_BYTES_MAX, COMPACT_BATCH_BYTES_MAX, COMPACT_BATCH_PREFIX
from ..wire.parsing.app_release_label import ANY, RELEASE_LABEL, SAME
from ..wire.parsing.job_fields import METADATA_MAX
from ..wire.parsing.value_types import types_after_edit
from . import payloads, secret_reference
from .app_release import resolve_release
from .current_job import CURRENT, comes_first, escape_placeholders, inherited_time
from .custom_codecs import to_plain
from .durations import Duration, to_rfc3339, to_seconds
from .request_secrets import refuse_secrets
from .submission_telemetry_hooks import WATCHERS, current_traceparent, watchers_metadata

Priority = int | Literal["critical", "high", "normal", "low"]
MOST_URGENT = 1  # the most urgent
CACHE_SECONDS_MAX = 365 * 86_400


class HasId(Protocol):
    """An object with a job id, such as a handle or a `JobView`."""

    @property
    def id(self) -> str: ...


class JobRequestSource(Protocol):
    """An object that can build a job request, such as a task."""

    if TYPE_CHECKING:  # A typed task has `job` as a property, and pyright tells the two apart.

        @property
        def job(self) -> Callable[[], JobRequest]: ...
    else:

        def job(self) -> JobRequest: ...


class Retry(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The backoff policy between the failed attempts of a job, or the failed tries of a step."""

    strategy: Literal["exponential", "linear", "fibonacci", "fixed"] = "exponential"
    base_seconds: float | None = None
    max_seconds: float | None = None
    jitter: bool | None = None


class JobOptions(TypedDict, total=False):
    """The basic options of a job: queue, priority, retries, timeouts and tags."""

    queue: str | None
    priority: Priority | None
    max_retries: int | None
    retry: Retry | str | Mapping[str, Any] | None
    timeout: Duration | None
    total_timeout: Duration | None
    queue_timeout: Duration | None
    progress_timeout: Duration | None
    tags: Sequence[str] | None


class NeedsOptions(JobOptions, total=False):
    """`JobOptions` plus limit keys, locks, worker requirements, metadata and follow-up jobs."""

    keys: Mapping[str, str] | None
    costs: Mapping[str, int] | None
    locks: Sequence[str] | None
    resources: Mapping[str, float] | None
    requires: Mapping[str, str] | None
    avoids: Mapping[str, str] | None
    prefers: Mapping[str, str] | None
    release: str | None  # The workers' release: "same" as the submitter's, "any", or a name.
    description: str | None
    metadata: Mapping[str, str] | None
    on_success: Successor | None
    on_failure: Successor | None


class SubmitOptions(NeedsOptions, total=False):
    """All options of one submission, including timing, uniqueness and dependencies."""

    delay: Duration | None
    run_at: datetime | str | None
    expires_at: datetime | str | None
    key: str | None
    key_ttl: Duration | None
    on_conflict: (
        Literal[
            "reject", "return", "replace", "cancel_previous", "after", "in_order", "in_strict_order"
        ]
        | None
    )
    # With "after" (debounce): the longest that resubmissions may defer the job.
    delay_max: Duration | None
    # How long a successful job with equal arguments is reused. 0: not at all.
    cache: Duration | None
    depends_on: Dependencies | None
    outbox: Any  # A database connection. The job is submitted only if its transaction commits.


class JobRequest(msgspec.Struct, omit_defaults=True, kw_only=True, dict=True):
    """One job as POST /v1/jobs takes it."""

    name: str
    payload: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    queue: str | None = None
    priority: int | str | None = None
    delay_seconds: float | None = None
    run_at: str | None = None
    max_retries: int | None = None
    retry: Any = None
    timeout_seconds: float | None = None
    total_timeout_seconds: float | None = None
    queue_timeout_seconds: float | None = None
    progress_timeout_seconds: float | None = None
    expires_at: str | None = None
    unique_key: str | None = None
    unique_ttl_seconds: float | None = None
    on_conflict: str | None = None
    delay_max_seconds: float | None = None
    tags: list[str] | None = None
    keys: dict[str, str] | None = None
    costs: dict[str, int] | None = None
    resources: dict[str, float] | None = None
    requires: dict[str, str] | None = None
    avoids: dict[str, str] | None = None
    prefers: dict[str, str] | None = None
    description: str | None = None
    metadata: dict[str, str] | None = None
    depends_on: list[str] | None = None
    locks: list[str] | None = None
    on_success: Any = None
    on_failure: Any = None
    logical_time: dict[str, str] | None = None
    contract: str | None = None
    traceparent: str | None = None
    payload_types: str | None = None

    def _is_for(self, parameter: str) -> None:
        """Records which task parameter the payload is for. The name is not sent."""
        vars(self)["parameter"] = parameter

    def _uncached(self) -> JobRequest:
        """Returns the request without its cache key, for a job that the cluster itself starts."""
        if self.on_conflict != "cache":
            return self
        uncached = replace(self, unique_key=None, unique_ttl_seconds=None, on_conflict=None)
        vars(uncached).update(vars(self))
        return uncached

    def _without_contract(self) -> JobRequest:
        if self.contract is None and self.on_success is None and self.on_failure is None:
            return self
        request = replace(
            self,
            contract=None,
            on_success=_follow_up_without_contract(self.on_success),
            on_failure=_follow_up_without_contract(self.on_failure),
        )
        vars(request).update(vars(self))
        return request

    def to_json(self) -> bytes:
        """Returns the JSON text of this request."""
        return _encoder.encode(self)

    def to_step(self) -> dict[str, Any]:
        """Returns the request's fields as a dict, for use as a workflow step."""
        fields: dict[str, Any] = msgspec.to_builtins(
            self._uncached()._without_contract(), builtin_types=(msgspec.Raw,), enc_hook=to_plain
        )
        return fields


def _follow_up_without_contract(request: Any) -> Any:
    return request._without_contract() if isinstance(request, JobRequest) else request


class HomogeneousBatch(Sequence[JobRequest]):
    """A batch of job requests that differ only in their payloads. The individual requests are
    created lazily, because sending the batch rarely needs them."""

    def __init__(self, common: JobRequest, payload_texts: Sequence[bytes]) -> None:
        """Creates the batch of requests. `common` has no payload."""
        self._common = common
        self._payload_texts = payload_texts

    def __len__(self) -> int:
        return len(self._payload_texts)

    @overload
    def __getitem__(self, place: int) -> JobRequest: ...
    @overload
    def __getitem__(self, place: slice) -> HomogeneousBatch: ...
    def __getitem__(self, place: int | slice) -> JobRequest | HomogeneousBatch:
        if isinstance(place, slice):
            return HomogeneousBatch(self._common, self._payload_texts[place])
        return replace(self._common, payload=msgspec.Raw(self._payload_texts[place]))

    def texts(self) -> Sequence[bytes]:
        """Returns the batch in encoded form, ready to send."""
        (common,) = _with_caller_defaults((self._common,))
        if common.logical_time is not None:
            return [escape_placeholders(text) for text in EncodedBatch(common, self._payload_texts)]
        return EncodedBatch(common, self._payload_texts)


class EncodedBatch(Sequence[bytes]):
    """An encoded batch of jobs that differ only in their payloads. It provides the JSON of each
    job, or one compact body for nodes that support it."""

    def __init__(self, common: JobRequest, payload_texts: Sequence[bytes]) -> None:
        self._common = common
        self._payload_texts = payload_texts
        name = b'{"name":' + _encoder.encode(common.name)
        self._prefix, self._suffix = name + b',"payload":', common.to_json()[len(name) :]

    def __len__(self) -> int:
        return len(self._payload_texts)

    @overload
    def __getitem__(self, place: int) -> bytes: ...
    @overload
    def __getitem__(self, place: slice) -> EncodedBatch: ...
    def __getitem__(self, place: int | slice) -> bytes | EncodedBatch:
        if isinstance(place, slice):
            return EncodedBatch(self._common, self._payload_texts[place])
        return self._prefix + self._payload_texts[place] + self._suffix

    def __iter__(self) -> Iterator[bytes]:
        prefix, suffix = self._prefix, self._suffix
        return iter([prefix + payload + suffix for payload in self._payload_texts])

    @property
    def size(self) -> int:
        """The total size in bytes of the jobs when each is encoded separately."""
        overhead_bytes = len(self._prefix) + len(self._suffix)
        return sum(map(len, self._payload_texts)) + overhead_bytes * len(self)

    def together(self) -> bytes | None:
        """Returns the compact body for the whole batch, or None if it exceeds the nodes' limits."""
        common, payloads = self._common.to_json(), b",".join(self._payload_texts)
        text = b'%b%b,"payloads":[%b]}' % (COMPACT_BATCH_PREFIX, common, payloads)
        fits_limits = len(common) <= COMMON_BYTES_MAX and len(text) <= COMPACT_BATCH_BYTES_MAX
        return text if fits_limits else None


def encoded_size(texts: Sequence[bytes]) -> int:
    """Returns the total size of the encoded jobs in bytes."""
    return texts.size if isinstance(texts, EncodedBatch) else sum(map(len, texts))


def encode_requests(requests: Iterable[JobRequest]) -> Sequence[bytes]:
    """Encodes job requests for sending, with the caller's trace context and priority. Raises
    PayloadInvalid if one contains a secret of the calling job."""
    texts: Sequence[bytes]
    is_in_job = CURRENT.get(None) is not None
    if type(requests) is HomogeneousBatch:
        texts = requests.texts()
    else:
        texts = []
        if is_in_job or WATCHERS:
            requests = _with_caller_defaults(requests)
        for request in requests:
            if type(request.payload) is msgspec.Raw:
                _reject_trailing_json(request.payload, len(texts))
            text = _encoder.encode(request)
            texts.append(escape_placeholders(text) if is_in_job else text)
    if is_in_job:
        refuse_secrets(texts, noun="submitted job")
    return texts


def _reject_trailing_json(payload: msgspec.Raw, index: int) -> None:
    """Rejects a `msgspec.Raw` payload that holds more than one JSON value, because it could inject
    options or jobs. Other invalid JSON is left to the node, which refuses only that job."""
    try:
        _check_json_syntax(payload)
    except RecursionError:
        pass  # The node refuses a payload that is nested so deeply.
    except msgspec.DecodeError as error:
        if "trailing characters" in str(error):
            message = f"job {index}: the payload is more than one JSON value, so none was submitted"
            raise ValidationError(message, pointer="/payload") from None


def _with_caller_defaults(requests: Iterable[JobRequest]) -> Iterable[JobRequest]:
    """Adds the defaults that depend on the caller: top priority if needed, the logical time, and
    the trace context."""
    if CURRENT.get(None) is not None:
        if comes_first():
            requests = [
                replace(each, priority=MOST_URGENT) if each.priority is None else each
                for each in requests
            ]
        if (logical := inherited_time()) is not None:
            requests = [replace(each, logical_time=logical) for each in requests]
    if WATCHERS and (traceparent := current_traceparent()):
        requests = [
            each if each.traceparent else replace(each, traceparent=traceparent)
            for each in requests
        ]
    if WATCHERS and (metadata := watchers_metadata()):
        requests = [_with_metadata(each, metadata) for each in requests]
    return requests


def _with_metadata(request: JobRequest, metadata: dict[str, str]) -> JobRequest:
    merged = {**metadata, **(request.metadata or {})}
    return request if len(merged) > METADATA_MAX else replace(request, metadata=merged)


# A follow-up job: a task, `task.job(payload)`, or a task name.
Successor = JobRequestSource | JobRequest | str
Dependencies = str | HasId | Iterable[str | HasId]

_check_json_syntax = msgspec.json.Decoder(msgspec.Raw).decode
_encoder = msgspec.json.Encoder(enc_hook=to_plain)

# An option for which there is a field `<option>_seconds` is a duration. Any other option is sent
# unchanged as the field of the same name, unless `option_fields` converts it.
DURATION_FIELDS = {"key_ttl": "unique_ttl_seconds"} | {
    option: f"{option}_seconds"
    for option in SubmitOptions.__annotations__
    if f"{option}_seconds" in JobRequest.__struct_fields__
}
_TIMESTAMP_OPTIONS = ("run_at", "expires_at")
_PASS_THROUGH_OPTIONS = (SubmitOptions.__annotations__.keys() & JobRequest.__struct_fields__) - {
    *_TIMESTAMP_OPTIONS,
    "tags",
    "locks",
    "depends_on",
    "on_success",
    "on_failure",
    "retry",
}
_HINTS = {
    "cache": " here: only jobs that your code submits are cached",
    "outbox": ": give it to submit or submit_many of a task or an application",
    "release": (
        " here: jobs that the cluster starts by itself outlive releases, so leave this option out"
    ),
}


def option_fields(options: Mapping[str, Any], *, keeps_contracts: bool = False) -> dict[str, Any]:
    """Converts options to API fields. Raises TypeError for an unknown option. A release of "same"
    or "any" is dropped, because only `job_request` knows the submitter's release. Follow-up
    jobs keep their contracts only in a submission, because a definition outlives its release."""
    fields: dict[str, Any] = {}
    for name, value in options.items():
        if value is None or (name == "release" and value in (ANY, SAME)):
            continue
        if name in _PASS_THROUGH_OPTIONS:
            is_mapping = type(value) not in (str, int) and isinstance(value, (dict, Mapping))
            fields[name] = dict(value) if is_mapping else value
        elif name in DURATION_FIELDS:
            fields[DURATION_FIELDS[name]] = to_seconds(value)
        elif name in _TIMESTAMP_OPTIONS:
            fields[name] = to_rfc3339(value)
        elif name == "key":
            fields["unique_key"] = value
        elif name in ("tags", "locks"):
            if isinstance(value, str):
                raise TypeError(f"{name} takes a list of strings: write [{value!r}]")
            fields[name] = list(value)
        elif name == "depends_on":
            fields["depends_on"] = _dependency_ids(value)
        elif name in ("on_success", "on_failure"):
            follow_up = _follow_up_request(name, value)
            fields[name] = follow_up if keeps_contracts else follow_up._without_contract()
        elif name == "retry":
            fields["retry"] = {"strategy": value} if isinstance(value, str) else value
        else:
            raise TypeError(f"unknown job option {name!r}{_HINTS.get(name) or hint_for(name)}")
    return fields


def hint_for(option: str) -> str:
    """Returns the end of the message about an unknown option."""
    with late_import():
        from .option_hints import option_hint

    return option_hint(option, SubmitOptions.__annotations__)


def _dependency_ids(value: Any) -> list[str]:
    dependencies = [value] if isinstance(value, str) or hasattr(value, "id") else value
    try:
        return [each if isinstance(each, str) else str(each.id) for each in dependencies]
    except AttributeError, TypeError:
        raise TypeError(
            f"depends_on takes handles of jobs or their ids as strings, not {value!r}"
        ) from None


def _follow_up_request(name: str, value: Any) -> JobRequest:
    if isinstance(value, str):
        return JobRequest(name=value)
    try:
        if hasattr(type(value), "_as_follow_up"):  # an `IncompleteJob`
            value = value._as_follow_up()
        request = value.job() if hasattr(value, "job") else value
        if hasattr(request, "job"):
            request.job()  # A call that lacks an argument raises its error now.
    except PayloadInvalid as error:
        raise PayloadInvalid(
            f"the follow-up job in {name} has invalid arguments: {error}; declare a parameter "
            "`job: quorate.EndedJob` to receive the job that ended, and pass other arguments with "
            "task.job(...)"
        ) from None
    if not isinstance(request, JobRequest):
        raise TypeError(f"the option {name} takes a task, task.job(payload) or the name of a task")
    if request.payload is msgspec.UNSET:  # A job without arguments has no use for a contract.
        request = replace(request, contract=None)
    return _with_object_payload(name, request._uncached())


def _with_object_payload(name: str, request: JobRequest) -> JobRequest:
    """Wraps a follow-up job's non-object payload in an object, under its parameter's name, so that
    the cluster can add the field `job`."""
    if request.payload is msgspec.UNSET:
        return request
    if (text := payloads.encode_payload(request.payload).lstrip())[:1] == b"{":
        return _with_types_for_field_job(request, text)
    parameter = vars(request).get("parameter", "job")
    if parameter == "job":
        raise PayloadInvalid(
            f"{name}: the payload of the follow-up job {request.name} must be an object, because "
            "the cluster adds the field `job` to it: give a dict, or give the function a further "
            "parameter `job: quorate.EndedJob`"
        )
    payload = msgspec.Raw(payloads.encode_payload({parameter: request.payload}))
    return msgspec.structs.replace(request, payload=payload)


def _with_types_for_field_job(request: JobRequest, text: bytes) -> JobRequest:
    """The types of a dict go by the positions of its keys, among which will be `job`."""
    if not request.payload_types:
        return request
    complete = msgspec.json.encode({**msgspec.json.decode(text), "job": {}})
    types = types_after_edit(request.payload_types, text, complete)
    return replace(request, payload_types=types or None)


def job_request(
    name: str, payload: Any, options: Mapping[str, Any], text: bytes = b"", types: str | None = None
) -> JobRequest:
    """Builds a request for the task `name`. A payload of UNSET is omitted. `text` and `types` are
    the payload's JSON and its types, if the caller has them. Raises PayloadInvalid if the payload
    cannot be encoded as JSON."""
    if callable(name):
        raise TypeError("this call takes the name of a task. For a task, write task.submit(...)")
    if not options:
        request = JobRequest(name=name, payload_types=types)
    elif "cache" in options:
        others = {option: value for option, value in options.items() if option != "cache"}
        request = job_request(name, payload, others, text, types)
        return _with_cache_key(request, payload, cache_seconds(options["cache"]))
    elif "release" in options:
        release = resolve_release(options["release"] or ANY, name)
        others = {option: value for option, value in options.items() if option != "release"}
        request = job_request(name, payload, others, text, types)
        if release:
            request.requires = {**(request.requires or {}), RELEASE_LABEL: release}
        return request
    else:
        fields = option_fields(options, keeps_contracts=True)
        request = JobRequest(name=name, payload_types=types, **fields)
    if payload is not msgspec.UNSET:
        request.payload = msgspec.Raw(text or payloads.encode_payload(payload))
    return request


def cache_seconds(value: Duration | None) -> float:
    """Converts the option `cache` to seconds. Raises ValueError if it is not a valid duration."""
    seconds = -1.0 if value is True else to_seconds(value or 0)
    if not 0 <= seconds <= CACHE_SECONDS_MAX:
        raise ValueError(f'cache takes a duration of up to a year, such as "1h", not {value!r}')
    return seconds


def _with_cache_key(request: JobRequest, payload: Any, seconds: float) -> JobRequest:
    """Makes the cluster reuse the job's result for `seconds`, by setting the request's unique key
    options. Without a key of its own, the request gets a hash of its payload, queue, release and
    cache duration."""
    if not seconds:
        return request
    if request.on_conflict is not None or request.unique_ttl_seconds is not None:
        raise ValueError(
            f"A cached job of {request.name} cannot have on_conflict or key_ttl. Leave them out, "
            "or pass cache=0."
        )
    if request.unique_key is None:
        with late_import():
            from hashlib import sha256

            from .cache_keys import canonical_payload

        text = b"" if request.payload is msgspec.UNSET else bytes(request.payload)
        with suppress(msgspec.DecodeError, RecursionError):  # The node refuses invalid JSON.
            text = canonical_payload(payload, text, has_types=bool(request.payload_types))
        # The marker of a `Secret` differs in each process. No JSON text can imitate a NUL byte.
        text = text.replace(secret_reference.MARKER_BYTES, b"\0")
        release = (request.requires or {}).get(RELEASE_LABEL)
        scope = _encoder.encode((request.queue or "default", float(seconds), release))
        request.unique_key = f"cache:{sha256(scope + text).hexdigest()[:32]}"
    request.unique_ttl_seconds, request.on_conflict = seconds, "cache"
    return request
