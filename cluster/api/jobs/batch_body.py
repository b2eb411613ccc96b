"""Decodes the body of POST /v1/jobs/batch: a JSON array, an object with `jobs`, JSON Lines or
MessagePack.

A body is decoded by one call in C, or a few if it is long. Only if that fails is it decoded item by
item, so that each invalid job gets its own error and the valid jobs are still accepted.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Any, cast

import msgspec
from msgspec import UNSET, Meta, Raw, Struct, UnsetType

from cluster.api.http.incremental_json_decoding import CHUNK_BYTES, read_in_chunks
from cluster.machine.base.yielding_generators import Yielding
from cluster.services.base.decoding import (
    MSGPACK_TYPES,
    NDJSON_TYPES,
    as_utf8,
    decode_with_integral_floats,
    has_far_more_items,
    has_more_items,
    invalid_json_problem,
    media_type,
    validation_problem,
)
from cluster.services.base.errors import ProblemError
from cluster.services.base.msgpack_to_json import to_json
from cluster.services.jobs.batches import CompactBatch
from quorate.wire import decoders
from quorate.wire.bulk_operations import (
    COMMON_BYTES_MAX,
    COMPACT_BATCH_BYTES_MAX,
    COMPACT_BATCH_PREFIX,
    BatchRequest,
)
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.stored_secret_references import escape_text_refs

# -- batch body ------------------------------------------------------------------------------------

BATCH_JOBS_MAX = 10_000
EXPLAINED_MAX = 100  # Hints are slow to compute, so later errors get none.

LONG_BYTES = 4 * CHUNK_BYTES  # a shorter body is decoded at once
TAIL_BYTES = 4 << 10  # how much of the body's end is searched for the closing bracket
BEGINNING_BYTES = 4 << 10  # how much of a job is searched for its name
BYTES_AT_ONCE, JOB_COSTS_BYTES = 64 << 10, 1 << 10  # work between yields

PLAIN_FIELDS = frozenset(
    ("name", "payload", "queue", "priority", "max_retries", "timeout_seconds", "unique_key", "tags")
) | {"contract", "payload_types"}
KEYED_FIELDS = PLAIN_FIELDS | {"keys"}
NOTED_FIELDS = KEYED_FIELDS | {"description", "metadata"}

BatchItems = list[JobRequest | ProblemError]
DecodedBatch = BatchItems | CompactBatch


class _LineKind(Struct):
    """The fields that show whether a JSON line is one job or a whole batch. Others are skipped."""

    name: Raw | UnsetType = UNSET
    command: Raw | UnsetType = UNSET
    jobs: Raw | UnsetType = UNSET


class _RawBatch(Struct, forbid_unknown_fields=True):
    jobs: list[Raw]


class _HomogeneousBody(Struct, forbid_unknown_fields=True):
    like: Raw
    payloads: Annotated[list[Raw], Meta(max_length=BATCH_JOBS_MAX)]


class _PackedBatch(Struct):
    jobs: Annotated[list[Raw], Meta(max_length=BATCH_JOBS_MAX)] = []


def _with_only_fields(kind: type[JobRequest], names: frozenset[str]) -> type[Struct]:
    """Creates a variant of `kind` that accepts only the fields in `names`. It is faster, because
    every field costs time to initialise, compare and free, even if it is unused."""
    fields = msgspec.structs.fields(kind)
    included = [(each.name, each.type, each.default) for each in fields if each.name in names]
    class_attributes: dict[str, Any] = {
        each.name: each.default for each in fields if each.name not in names
    }
    class_attributes["RULES"] = kind.RULES.among(names)
    return msgspec.defstruct(
        f"Plain{kind.__name__}",
        included,
        namespace=class_attributes,
        forbid_unknown_fields=True,
        gc=False,
    )


def _plain_first[T](
    plain: Callable[[bytes], Any], general: Callable[[bytes], T]
) -> Callable[[bytes], T]:
    """Returns a decoder that tries the fast `plain` decoder first and falls back to `general`."""

    def decode(raw: bytes) -> T:
        try:
            return cast(T, plain(raw))
        except msgspec.ValidationError:
            return general(raw)

    return decode


_count_packed_list = decoders.msgpack_decoder(
    Annotated[list[Raw], Meta(max_length=BATCH_JOBS_MAX)]
).decode
_count_packed_object = decoders.msgpack_decoder(_PackedBatch).decode
_decode_list: Callable[[bytes], list[JobRequest]] = decoders.decoder(list[JobRequest]).decode
_decode_object: Callable[[bytes], BatchRequest] = decoders.decoder(BatchRequest).decode
_decode_lines: Callable[[bytes], list[JobRequest]] = decoders.decoder(JobRequest).decode_lines
for _fields in (NOTED_FIELDS, KEYED_FIELDS, PLAIN_FIELDS):  # the plainest is tried first
    _Job: Any = _with_only_fields(JobRequest, _fields)
    _Batch = msgspec.defstruct("_Batch", [("jobs", list[_Job])], forbid_unknown_fields=True)
    _decode_list = _plain_first(decoders.decoder(list[_Job]).decode, _decode_list)
    _decode_object = _plain_first(decoders.decoder(_Batch).decode, _decode_object)
    _decode_lines = _plain_first(decoders.decoder(_Job).decode_lines, _decode_lines)
_decode_job = decoders.decoder(JobRequest).decode
_decode_raw_list = msgspec.json.Decoder(list[Raw]).decode
_decode_line = decoders.decoder(_LineKind).decode
_decode_raw_object = decoders.decoder(_RawBatch).decode
_decode_homogeneous_body = decoders.decoder(_HomogeneousBody).decode
_JOBS_OBJECT = re.compile(rb'\s*+\{\s*+"jobs"')
_JOB = re.compile(rb'\{(?:(?!"jobs").)*?"(?:name|command)"', re.DOTALL)
_LIST = re.compile(rb"\s*+\[\s*+")
_OBJECT_WITH_LIST = re.compile(rb'\s*+\{\s*+"jobs"\s*+:\s*+\[\s*+')


def decode_batch(
    raw: bytes, content_type: str | None, job_bytes_max: int
) -> Yielding[tuple[DecodedBatch, str]]:
    """Decodes a batch. Returns the jobs, with an error in place of each invalid one, and the JSON
    pointer of their list. A job larger than `job_bytes_max` is rejected without being decoded.

    Raises ProblemError if the body as a whole cannot be read.
    """
    media = media_type(content_type)
    if not raw or raw.isspace():
        raise ProblemError("invalid_json", "the body is empty")
    if media in MSGPACK_TYPES:
        _check_msgpack_count(raw)
        raw = escape_text_refs((yield from to_json(raw)))
    else:
        raw = escape_text_refs(as_utf8(raw))
        yield
        if raw.startswith(COMPACT_BATCH_PREFIX):
            return _decode_homogeneous(raw), ""
        if _are_lines(raw, media, job_bytes_max):
            return (yield from _decode_json_lines(raw, job_bytes_max)), ""
        yield
    try:
        return (yield from _decode_document(raw, job_bytes_max))
    except msgspec.ValidationError as error:
        raise validation_problem(error) from None
    except msgspec.DecodeError as error:
        raise invalid_json_problem(error, raw) from None
    except RecursionError:
        raise ProblemError("validation", "the body is nested too deeply", pointer="") from None


def _decode_homogeneous(raw: bytes) -> CompactBatch:
    if len(raw) > COMPACT_BATCH_BYTES_MAX:
        raise ProblemError(
            "validation",
            f"these jobs have {len(raw)} bytes, which is too much for the compact batch format: "
            "send them as a plain list",
        )
    try:
        body = _decode_homogeneous_body(raw)
        common = bytes(body.like)
        if len(common) <= COMMON_BYTES_MAX:
            (head,) = _decode_list(b"[%b]" % common)
            return CompactBatch(head, body.payloads)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ProblemError(
            "validation",
            f"these jobs cannot be read in the compact batch format ({error}): send them as a "
            "plain list",
        ) from None
    raise ProblemError(
        "validation",
        f"the shared options of these jobs have {len(common)} bytes, which is too much for the "
        "compact batch format: send them as a plain list",
    )


def _check_msgpack_count(raw: bytes) -> None:
    """Raises ProblemError if a MessagePack batch has too many jobs. Other errors are found
    later."""
    is_array = raw[:1] >= b"\xdc" or b"\x90" <= raw[:1] <= b"\x9f"
    try:
        (_count_packed_list if is_array else _count_packed_object)(raw)
    except msgspec.ValidationError as error:
        if "length <=" in str(error):
            raise _too_many("" if is_array else "/jobs") from None
    except msgspec.DecodeError, RecursionError:
        return


def _decode_document(raw: bytes, job_bytes_max: int) -> Yielding[tuple[BatchItems, str]]:
    is_array = raw.lstrip()[:1] == b"["
    jobs = _Jobs("" if is_array else "/jobs", job_bytes_max)
    if (yield from has_far_more_items(raw, BATCH_JOBS_MAX)):
        raise _too_many(jobs.pointer)
    if len(raw) > LONG_BYTES and (span := _list_span(raw, is_array)) is not None:
        yield from read_in_chunks(raw, *span, jobs.read_list)
        return jobs.items, jobs.pointer
    try:
        if is_array:
            return _decode_list(raw), ""  # type: ignore[return-value]
        return _decode_object(raw).jobs, "/jobs"  # type: ignore[return-value]
    except msgspec.ValidationError:
        if (yield from has_more_items(raw, BATCH_JOBS_MAX)):
            raise _too_many(jobs.pointer) from None
        raws = _decode_raw_list(raw) if is_array else _decode_raw_object(raw).jobs
    yield from jobs.read_each(raws)
    return jobs.items, jobs.pointer


def _list_span(raw: bytes, is_array: bool) -> tuple[int, int] | None:
    """Returns the start and end offsets of the list's items, or None if they cannot be found."""
    opening = (_LIST if is_array else _OBJECT_WITH_LIST).match(raw)
    closing = raw[-TAIL_BYTES:].rstrip()
    if not is_array and closing.endswith(b"}"):
        closing = closing[:-1].rstrip()
    if opening is None or not closing.endswith(b"]"):
        return None
    trailer_bytes = len(raw[-TAIL_BYTES:]) - len(closing[:-1].rstrip())
    return opening.end(), len(raw) - trailer_bytes


def _are_lines(raw: bytes, media: str, job_bytes_max: int) -> bool:
    """Returns whether the body is JSON Lines. The content decides too, because such files are often
    sent without a content type. An array is never JSON Lines."""
    if raw.lstrip()[:1] == b"[":
        return False
    if media in NDJSON_TYPES:
        return True
    if _JOBS_OBJECT.match(raw):
        return False
    first = raw.lstrip().partition(b"\n")[0]
    if len(first) > job_bytes_max:
        return True  # an oversized job, because a list of jobs would start differently
    try:
        line = _decode_line(first)
    except msgspec.DecodeError, RecursionError:
        # This is a syntax error or a multi-line job. `_decode_json_lines` reports which.
        return _JOB.match(raw.lstrip()[:BEGINNING_BYTES]) is not None
    return line.jobs is UNSET and not (line.name is UNSET and line.command is UNSET)


def _decode_json_lines(raw: bytes, job_bytes_max: int) -> Yielding[BatchItems]:
    """Decodes JSON Lines. Raises ProblemError if the body is some other kind of document."""
    if raw.count(b"\n") > 2 * BATCH_JOBS_MAX:  # every other line may be empty
        raise _too_many("")
    items: BatchItems = []
    with suppress(msgspec.DecodeError, RecursionError):
        for chunk in _line_aligned_chunks(raw):
            if len(chunk) > job_bytes_max:
                break
            items += _decode_lines(chunk)
            yield
        else:
            return items
    lines = [line for line in map(bytes.strip, raw.splitlines()) if line]
    first = lines[0] if lines else b""
    if not (first.startswith(b"{") and first.endswith(b"}")) or any(
        line.endswith(b"},") for line in lines
    ):
        raise ProblemError(
            "invalid_json",
            "the body is not valid JSON lines, because a job does not end where its line "
            "does: write one job per line, without commas between them, or send an array",
        )
    yield
    jobs = _Jobs("", job_bytes_max)
    yield from jobs.read_each(lines)
    return jobs.items


def _line_aligned_chunks(raw: bytes) -> Iterator[bytes]:
    """Splits the body into chunks at line ends."""
    at = 0
    while at < len(raw):
        end = raw.find(b"\n", at + CHUNK_BYTES) if len(raw) > LONG_BYTES else -1
        end = len(raw) if end < 0 else end
        yield raw[at:end]
        at = end


def check_batch_size(count: int, pointer: str) -> None:
    """Raises ProblemError if a batch has too many jobs."""
    if count > BATCH_JOBS_MAX:
        raise _too_many(pointer)


def _too_many(pointer: str) -> ProblemError:
    text = f"a batch takes at most {BATCH_JOBS_MAX} jobs"
    return ProblemError("validation", text, pointer=pointer)


class _Jobs:
    """Collects the jobs and errors of a batch while it is being decoded."""

    def __init__(self, pointer: str, job_bytes_max: int) -> None:
        self.pointer = pointer
        self._job_bytes_max = job_bytes_max
        self.items: BatchItems = []
        self._error_count = 0

    def read_list(self, text: bytes) -> Yielding[None]:
        try:
            found = _decode_list(text) if len(text) <= self._job_bytes_max else None
        except msgspec.ValidationError:
            found = None
        if found is None:
            yield
            yield from self.read_each(_decode_raw_list(text))
            return
        check_batch_size(len(self.items) + len(found), self.pointer)
        self.items += found

    def read_each(self, raws: Sequence[Raw | bytes]) -> Yielding[None]:
        # Check the count first, because explaining each error is slow.
        check_batch_size(len(self.items) + len(raws), self.pointer)
        work_bytes = 0
        for raw in raws:
            work_bytes += len(bytes(raw)) + JOB_COSTS_BYTES
            if work_bytes > BYTES_AT_ONCE:
                yield
                work_bytes = 0
            if len(bytes(raw)) > self._job_bytes_max:
                message = (
                    f"a job may have {self._job_bytes_max} bytes at most; store large data "
                    "elsewhere"
                )
                item: JobRequest | ProblemError = ProblemError("payload_too_large", message)
            else:
                item = _decode_one(raw, JobRequest if self._error_count < EXPLAINED_MAX else None)
            self._error_count += isinstance(item, ProblemError)
            self.items.append(item)


def _decode_one(raw: Raw | bytes, kind: type | None) -> JobRequest | ProblemError:
    try:
        try:
            return _decode_job(raw)
        except msgspec.ValidationError as error:
            return decode_with_integral_floats(_decode_job, bytes(raw), error)
    except msgspec.ValidationError as final:
        return validation_problem(final, kind)
    except msgspec.DecodeError as error:
        problem = (
            invalid_json_problem(error, bytes(raw))
            if kind
            else ProblemError("invalid_json", str(error))
        )
        return ProblemError("invalid_json", problem.detail, pointer=problem.pointer or "")
    except RecursionError:
        return ProblemError("validation", "this job is nested too deeply", pointer="")
