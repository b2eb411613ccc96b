"""Validates the options of tasks and schedules when they are declared.

A mistake is thus reported at import time instead of at every submission. The limits are the same as
on the nodes. Only the nodes check what depends on the cluster, such as calendars.
"""

import inspect
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import msgspec

from ..clients import payloads, secret_reference
from ..clients.app_release import require_release
from ..clients.custom_codecs import has_pydantic_model
from ..clients.job_request_builder import JobRequest, encode_requests, option_fields
from ..clients.schedule_options import schedule_fields
from ..clients.values.type_hints import hints_of, signature_of
from ..errors import PayloadInvalid, TaskDefinitionError, ValidationError
from ..wire import decoders
from ..wire.parsing.app_release_label import ANY
from ..wire.parsing.job_fields import RETRIES_MAX, CallbackRequest, LaterRequest
from ..wire.parsing.name_validation import is_label
from ..wire.parsing.size_limits import NO_TIMEOUT_SECONDS
from ..wire.schedule_logical_time import SAMPLE_TIME
from .arguments.argument_keys import Argument
from .arguments.extra_keywords import mapping_type
from .arguments.function_signatures import BATCH_RULE, is_context
from .arguments.positional_parameters import tuple_type
from .computed_limit_keys import COMPUTED, require_mapping
lazy from ..clients.resources.schedules import ScheduleSpec

logger = logging.getLogger("quorate")

SUCCESSORS = ("on_success", "on_failure")
SCHEDULE_LINES = ("any_of", "except")
_ERROR_PATH = re.compile(r" - at `(?:key` in `)?\$\.?([^`]*)`$")
_decode_job = decoders.decoder(CallbackRequest).decode


def declared_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options of a declaration. There, None means "no limit" for the two options whose
    default is a limit. Raises TaskDefinitionError."""
    if options.get("max_retries", 0) is None:
        raise TaskDefinitionError(
            f"max_retries=None is not possible, because a job has at most {RETRIES_MAX} retries. "
            "Give a number, and raise RetryLater to try again without using a retry"
        )
    if options.get("timeout", 0) is None:
        return {**options, "timeout": NO_TIMEOUT_SECONDS}
    return {**options}


def check_task(name: str, options: Mapping[str, Any]) -> None:
    """Validates the name and the job options of a task. Raises TaskDefinitionError."""
    static_options = {option: value for option, value in options.items() if option != "release"}
    try:
        for option in COMPUTED:
            if option in static_options:
                values = require_mapping(static_options, option)
                static_options[option] = {k: v for k, v in values.items() if not callable(v)}
        if any(isinstance(cost, Argument) for cost in require_mapping(options, "costs").values()):
            raise TypeError("Argument is only for keys: give a cost as a number or a function")
        require_release(options.get("release") or ANY)
        _check(_decode_job, {"name": name, **_api_fields(static_options)})
    except (PayloadInvalid, TypeError, ValueError) as error:
        raise TaskDefinitionError(f"task {name} cannot be declared: {error}") from None


def error_classes(given: Any) -> tuple[Any, ...]:
    """Returns one class, or several, as a tuple. `check_error_classes` validates it."""
    is_several = isinstance(given, Iterable) and not isinstance(given, type | str)
    return tuple(given) if is_several else (given,)


def check_error_classes(name: str, option: str, classes: Iterable[Any]) -> None:
    for each in classes:
        if not (isinstance(each, type) and issubclass(each, BaseException)):
            raise TaskDefinitionError(
                f"task {name}: {option} takes classes of exceptions, not {each!r}"
            )


def check_function(
    function: Callable[..., Any], name: str, non_retryable: Iterable[Any], *, is_batch: bool
) -> None:
    """Validates a task's function as far as forward references allow. Raises
    TaskDefinitionError."""
    check_error_classes(name, "non_retryable", non_retryable)
    parameters = [*signature_of(function).parameters.values()]
    if is_batch and len(parameters) != 1:
        raise TaskDefinitionError(f"the batch task {name} has the wrong parameters: {BATCH_RULE}")
    if parameters and parameters[0].name == "self":
        logger.warning(
            "task %s: `self` is an ordinary argument, which every job has to supply. For "
            "what Celery's bind=True provides, add a parameter `ctx: Context`",
            name,
        )
    for annotation in _undecodable_types(function, parameters):
        payloads.decoder_for(annotation, f"task {name}")


def _undecodable_types(
    function: Callable[..., Any], parameters: Iterable[inspect.Parameter]
) -> list[Any]:
    """Returns the parameter types that neither msgspec nor pydantic can decode from JSON. The list
    is empty if the annotations cannot be resolved yet."""
    with suppress(Exception):  # an unfinished type may raise anything
        hints = hints_of(function)
        kinds = [
            _received_type(each, hints[each.name])
            for each in parameters
            if each.name in hints and not is_context(each.name, hints)
        ]
        return [
            kind
            for kind in kinds
            if not (payloads.is_natively_decodable(kind) or has_pydantic_model(kind))
        ]
    return []


def _received_type(parameter: inspect.Parameter, hint: Any) -> Any:
    if parameter.kind is parameter.VAR_POSITIONAL:
        return tuple_type(hint)
    return mapping_type(hint) if parameter.kind is parameter.VAR_KEYWORD else hint


def _api_fields(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options under their names in the HTTP API. Follow-up tasks are skipped, because
    their annotations may have forward references."""
    fields: dict[str, Any] = {}
    for name, value in options.items():
        try:
            fields |= {} if _is_follow_up_task(name, value) else option_fields({name: value})
        except ValueError as error:
            raise ValueError(f"the option {name} is invalid: {error}") from None
    return fields


def _is_follow_up_task(option: str, value: Any) -> bool:
    return option in SUCCESSORS and hasattr(value, "job")


def _check(decode: Any, fields: Mapping[str, Any]) -> LaterRequest:
    """Validates the fields as a request. Raises ValueError or PayloadInvalid."""
    request: LaterRequest = _decode_and_validate(decode, payloads.encode_payload(fields))
    return request


def _decode_and_validate(decode: Callable[[bytes], Any], text: bytes) -> Any:
    """Decodes a request and validates it by the rules that nodes apply. Raises ValueError."""
    try:
        request = decode(text)
    except msgspec.ValidationError as error:
        path_match = _ERROR_PATH.search(str(error))
        message = _ERROR_PATH.sub("", str(error))
        raise ValueError(
            f"{path_match[1]}: {message}" if path_match and path_match[1] else message
        ) from None
    if violation := request.RULES.broken(request):
        raise ValueError(": ".join(filter(None, (violation[0].strip("/"), violation[1]))))
    for field, label in _labels(request):
        if not is_label(label):
            raise ValueError(
                f"{field} {label!r}: use only printable characters, without leading or "
                "trailing spaces"
            )
    retry = request.retry
    if retry is not None and retry.max_seconds < retry.base_seconds:
        raise ValueError("retry: max_seconds must not be less than base_seconds")
    return request


def checked_requests(requests: Sequence[JobRequest]) -> list[bytes]:
    """Validates jobs and returns their JSON, for code that stores them and submits them later, when
    the caller cannot see a refusal any more. Raises ValidationError."""
    # The outbox stores a job's contract beside this text.
    requests = [request._without_contract() for request in requests]
    texts = [*map(secret_reference.encode_secret_refs, encode_requests(requests))]
    for request, text in zip(requests, texts, strict=True):
        try:
            _decode_and_validate(_request_decoder().decode, text)
        except ValueError as error:
            raise ValidationError(f"the job of task {request.name} is invalid: {error}") from None
    return texts


@cache
def _request_decoder() -> msgspec.json.Decoder[Any]:
    from ..wire.jobs import JobRequest as WholeRequest

    return decoders.decoder(WholeRequest)


def _labels(request: Any) -> Iterator[tuple[str, str]]:
    yield from (("name", str(request.name)), ("queue", request.queue or "default"))
    for name in ("tags", "locks", "keys", "requires", "avoids", "prefers"):
        for text in getattr(request, name) or ():
            yield name, text


def check_schedule(schedule_id: str, spec: ScheduleSpec) -> None:
    """Validates a declared schedule. Raises TaskDefinitionError."""
    try:
        plain_options = {k: v for k, v in spec.options.items() if not _is_follow_up_task(k, v)}
        check_schedule_request(schedule_id, {"name": spec.name, **schedule_fields(plain_options)})
    except (PayloadInvalid, ValueError) as error:
        raise TaskDefinitionError(f"schedule {schedule_id} cannot be declared: {error}") from None


def check_schedule_request(schedule_id: str, body: Mapping[str, Any]) -> None:
    """Validates a schedule request as far as is possible without a cluster. Raises ValueError or
    PayloadInvalid."""
    from ..wire.parsing.schedule_fields import SCHEDULE_ID, SCHEDULE_ID_RULE, ScheduleFields

    if not re.match(SCHEDULE_ID, schedule_id):
        raise ValueError(f"a schedule's id must have {SCHEDULE_ID_RULE}: set one with id=")
    _check(decoders.decoder(ScheduleFields).decode, body)
    check_timing(schedule_id, body)


def check_timing(schedule_id: str, fields: Mapping[str, Any]) -> None:
    """Validates cron expressions, time zone, windows, `start_at` and `end_at`. Raises
    ValueError."""
    from ..wire.parsing.cron.parse import parse_cron
    from ..wire.parsing.cron.schedule_window_times import parse_time_of_day
    from ..wire.parsing.cron.zones import load_zone
    from ..wire.parsing.timestamps import parse_timestamp

    if isinstance(fields.get("timezone"), str):
        load_zone(fields["timezone"])
    triggers = [fields, *(each for name in SCHEDULE_LINES for each in fields.get(name) or ())]
    for trigger in triggers:
        if isinstance(expression := trigger.get("schedule"), str):
            parse_cron(expression, schedule_id)
    windows = fields.get("windows")
    for window in windows if isinstance(windows, list) else ():
        for text in (window.get("from"), window.get("to")):
            if isinstance(text, str):
                parse_time_of_day(text)
    start, end = fields.get("start_at"), fields.get("end_at")
    if start and end and parse_timestamp(end) <= parse_timestamp(start):
        raise ValueError("end_at must come after start_at")


def with_sample_time(payload: Any) -> Any:
    """Fills a sample time into the placeholders of a schedule's payload, such as `{{
    quorate.run_date }}`, so that the payload's types can be checked."""
    if not isinstance(payload, str | list | dict):
        return payload
    text = payloads.encode_payload(payload)
    filled = SAMPLE_TIME.filled(text)
    return payload if filled == text else msgspec.json.decode(filled)


# -- unsupported workflow options ------------------------------------------------------------------
# Rejects options that single jobs support and workflows do not.


def require_no_outbox(outbox: object) -> None:
    """Raises TypeError if a workflow is submitted with `outbox=`, which only jobs support."""
    if outbox is not None:
        raise TypeError(
            "a workflow cannot commit with a transaction, but a job that starts it can: "
            "write a task that submits the workflow with a key, and submit that task "
            "with outbox="
        )
