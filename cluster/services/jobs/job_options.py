"""Converts a job's options between the fields of a request and their stored form.

Jobs, schedules, workflow steps, follow-up jobs, task defaults and templates all use this module, so
an option in `SPEC_OPTIONS` works for all of them. `quorate/wire/parsing/job_fields.py` declares the
request fields. Names lose or gain the prefix of the caller's tenant here.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from msgspec import UNSET, Raw, Struct, UnsetType
from msgspec.structs import asdict

from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants
from cluster.machine.stored.jobs.rows import (
    PRIORITY_DEFAULT,
    Callback,
    JobChanges,
    JobSpec,
    Needs,
    RetrySpec,
)
from cluster.machine.stored.jobs.tables.notes import decode_notes
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.base.times import to_ms
from cluster.services.jobs.own_retries import OwnRetries
from cluster.settings import Settings
from quorate.wire.jobs import RetryAnswer
from quorate.wire.parsing.encoded_attributes import creator_tags
from quorate.wire.parsing.job_fields import TAGS_MAX, LaterRequest, RetryRequest
from quorate.wire.parsing.nesting_depth import is_too_deep
from quorate.wire.parsing.value_types import PAYLOAD_TYPES_MAX, problem_with_types
from quorate.wire.schedules import CallbackAnswer

PRIORITIES = {"critical": 1, "high": 3, "normal": 5, "low": 8}
SPECS_CACHED = 1_024


def to_seconds(duration_ms: int) -> float:
    return duration_ms / 1000


def priority_of(value: int | str | UnsetType | None) -> int:
    if value is UNSET or value is None:
        return PRIORITY_DEFAULT
    return value if isinstance(value, int) else PRIORITIES[value]


def retry_spec_of(request: RetryRequest) -> RetrySpec:
    if request.max_seconds < request.base_seconds:
        raise validation_error(
            "/retry/max_seconds",
            "max_seconds must not be less than base_seconds",
        )
    return RetrySpec(
        request.strategy, to_ms(request.base_seconds), to_ms(request.max_seconds), request.jitter
    )


def _retry_answer(retry: RetrySpec) -> RetryAnswer:
    return RetryAnswer(
        retry.strategy, to_seconds(retry.base_ms), to_seconds(retry.max_ms), bool(retry.jitter)
    )


def _stored_queue(queue: str) -> str:
    return with_tenant(check_label(queue, "/queue"))


class SpecOption(NamedTuple):
    """How a request field is stored in a `JobSpec`. The results of both conversions are cached, so
    they may depend only on the value, which must be hashable, and on the caller's tenant."""

    attribute: str
    to_stored: Callable[[Any], Any]  # raises ProblemError
    to_request: Callable[[Any], Any]


# By request field. `name` and `tags` are not listed, because `command` changes both.
SPEC_OPTIONS = {
    "queue": SpecOption("queue", _stored_queue, without_tenant),
    "priority": SpecOption("priority", priority_of, int),
    "max_retries": SpecOption("max_retries", int, int),
    "retry": SpecOption("retry", retry_spec_of, _retry_answer),
    "timeout_seconds": SpecOption("timeout_ms", to_ms, to_seconds),
    "progress_timeout_seconds": SpecOption("progress_timeout_ms", to_ms, to_seconds),
}
_spec_values = attrgetter(*SPEC_OPTIONS)


# -- from a request to the stored form -------------------------------------------------------------


def spec_attributes(fields: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Converts the given fields that are in `SPEC_OPTIONS`. Raises ProblemError."""
    return {
        option.attribute: option.to_stored(value)
        for name, value in fields
        if value is not None and value is not UNSET and (option := SPEC_OPTIONS.get(name))
    }


def spec_of(request: LaterRequest, settings: Settings) -> JobSpec:
    """Returns the `JobSpec` that jobs with these options share. Options that a caller repeats are
    validated once. Raises ProblemError."""
    principal = PRINCIPAL.get()
    contract = getattr(request, "contract", None) or ""  # A schedule has none.
    types = request.payload_types or ""
    return _validated_spec(
        (request.name, request.command is not None, contract, types, *(request.tags or ())),
        _spec_values(request),
        type(request.max_retries) is OwnRetries,
        settings.job_timeout_seconds,
        principal.prefix,
        principal.label,
    )


@lru_cache(maxsize=SPECS_CACHED)
def _validated_spec(
    labels: tuple[Any, ...],
    values: tuple[Any, ...],
    has_own_retries: bool,
    timeout_s: float,
    prefix: str,
    creator: str,
) -> JobSpec:
    name, is_command, contract, types, *tags = labels
    if name is not UNSET:
        check_label(name, "/name")
    if not contract.isprintable():
        raise validation_error("/contract", "a contract may have only printable characters")
    attributes: dict[str, Any] = {"queue": f"{prefix}default", "timeout_ms": to_ms(timeout_s)}
    attributes |= spec_attributes(zip(SPEC_OPTIONS, values, strict=True))
    for position, tag in enumerate(tags):
        check_label(tag, f"/tags/{position}")
    if is_command and name not in (UNSET, "command", *tags):
        tags.append(name)
    if len(tags) > TAGS_MAX:
        raise validation_error(
            "/tags",
            f"{TAGS_MAX} tags are allowed, and with `command` the name counts as one of them",
        )
    task = "command" if is_command else name
    attributes["has_own_retries"] = has_own_retries and task != "command"  # It declares nothing.
    attributes["payload_types"] = checked_types(types, "/payload_types")
    return JobSpec(task, tags=(*tags, *creator_tags(creator)), contract=contract, **attributes)


def checked_types(types: str, pointer: str) -> str:
    """Returns the types of a payload. Raises ProblemError if they are malformed."""
    if len(types) > PAYLOAD_TYPES_MAX:
        raise validation_error(pointer, f"the types may have {PAYLOAD_TYPES_MAX} characters")
    if is_too_deep(types.encode()):
        raise validation_error(pointer, "the types are nested too deeply")
    if types:
        require_valid_types(types, pointer)
    return types


def require_valid_types(types: str, pointer: str, *, with_classes: bool = False) -> None:
    """Types are not encrypted, so a field that took any text would store data in plain."""
    if problem := problem_with_types(types, with_classes=with_classes):
        raise validation_error(pointer, problem)


def job_changes_of(request: Struct, payload: bytes | None) -> JobChanges:
    """Returns the overrides in a request to change, retry, clone or trigger a job. Raises
    ProblemError."""
    return JobChanges(payload, **spec_attributes(asdict(request).items()))


# -- from the stored form to a request -------------------------------------------------------------


class StoredOptions(Protocol):
    """The definition of a schedule's runs, a workflow step or a follow-up job. Some of these types
    also have `needs`, `on_success` and `on_failure`."""

    @property
    def spec(self) -> JobSpec: ...
    @property
    def queue_timeout_ms(self) -> int: ...
    @property
    def total_timeout_ms(self) -> int: ...


def request_fields(stored: StoredOptions) -> dict[str, Any]:
    """Returns the request that gives these options, without a payload and without empty fields."""
    follow_ups = {
        name: render_callback(callback)
        for name in ("on_success", "on_failure")
        if (callback := getattr(stored, name, None)) is not None
    }
    return _own_fields(stored) | follow_ups


def _own_fields(stored: StoredOptions) -> dict[str, Any]:
    optional = {
        "queue_timeout_seconds": to_seconds(stored.queue_timeout_ms),
        "total_timeout_seconds": to_seconds(stored.total_timeout_ms),
        **_needs_fields(getattr(stored, "needs", None)),
    }
    given = {name: value for name, value in optional.items() if value}
    return {**spec_fields(stored.spec, PRINCIPAL.get().prefix), **given}


@lru_cache(maxsize=SPECS_CACHED)
def spec_fields(spec: JobSpec, prefix: str) -> Mapping[str, Any]:
    """Returns a spec as request fields. `prefix` is the caller's, and is part of the cache key."""
    fields = {
        name: option.to_request(getattr(spec, option.attribute))
        for name, option in SPEC_OPTIONS.items()
    }
    if not spec.progress_timeout_ms:
        del fields["progress_timeout_seconds"]
    if spec.payload_types:
        fields["payload_types"] = spec.payload_types
    tags = spec.visible_tags
    return {"name": spec.name, **fields, **({"tags": [*tags]} if tags else {})}


def render_callback(callback: Callback | None) -> Any:
    """Returns a follow-up job as a response, which is also a valid request."""
    if callback is None:
        return None
    payload = Raw(callback.opening.removesuffix(b",") + b"}")
    fields = _own_fields(callback)
    for name in ("on_success", "on_failure"):  # The longest chain allows one stack frame per job.
        if (next_job := getattr(callback, name)) is not None:
            fields[name] = render_callback(next_job)
    return CallbackAnswer(payload=payload, **fields)


def placement_fields(wants: Wants) -> dict[str, Any]:
    fields = {name: dict(pairs) for name, pairs in asdict(wants).items()}
    return fields | {"resources": {name: size / AMOUNT_SCALE for name, size in wants.resources}}


def _needs_fields(needs: Needs | None) -> dict[str, Any]:
    if needs is None:
        return {}
    notes = decode_notes(needs.notes)
    keys, wants = ((), None) if needs.keys is None else (needs.keys.keys, needs.keys.wants)
    return {
        "keys": {without_tenant(key.name): key.value for key in keys},
        "costs": {without_tenant(key.name): key.cost for key in keys if key.has_cost},
        "locks": [*map(without_tenant, needs.locks)],
        **({} if wants is None else placement_fields(wants)),
        "description": notes.description,
        "metadata": notes.metadata,
    }
