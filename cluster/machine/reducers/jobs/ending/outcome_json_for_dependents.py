"""Encodes a job's outcome for the jobs that follow it or depend on it."""

import re

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.effects import Finished
from cluster.machine.stored.jobs import lifecycle
from quorate.wire.parsing.stored_secret_references import escape_secret_refs
from quorate.wire.schedule_logical_time import quote_placeholders

REASON_CHARACTERS_MAX = 500

_ENVELOPE = re.compile(rb'("qbox-[vp]):')  # See `actors/payloads/encryption_envelopes`.

_check_json = msgspec.json.Decoder(msgspec.Raw).decode
_encode = msgspec.json.Encoder().encode


class JobEnd(Struct, omit_defaults=True):
    """How a job ended, as JSON for the jobs that follow it. They get `output_types`, which exists
    from level 19 on, beside their payload: see `split_outcome`."""

    id: str
    name: str
    status: str
    attempt: int
    error_type: str | None
    error_message: str | None
    output: msgspec.Raw
    output_types: str = ""


_decode_outcome = msgspec.json.Decoder(JobEnd).decode


def output_as_json(output: bytes | None) -> bytes:
    """Return a worker's output as JSON. Output that is not valid JSON becomes a string."""
    if output is None:
        return b"null"
    try:
        if not output.isascii():
            str(output, "utf-8")
        return bytes(_check_json(output))
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return _encode(output.decode("utf-8", "replace"))


def escape_for_payload(level: int, text: bytes) -> bytes:
    """Escape an output, outcome or event for use in another job's payload, so that nothing in it
    is resolved as a secret or a placeholder. The state machine cannot read encrypted data, so it
    escapes the first colon of each envelope. That keeps the JSON value, and tells the node to quote
    what it decrypts."""
    if level < LEVEL_12:
        return text
    if b"{{" in text:
        text = quote_placeholders(text)
    return escape_secret_refs(_ENVELOPE.sub(rb"\1\\u003a", text) if b"qbox-" in text else text)


def encode_outcome(outcome: JobEnd) -> bytes:
    """Encode a job's outcome as JSON. The bytes are copied, because the encoder overallocates and
    the outcome may be kept for long."""
    return bytes(memoryview(_encode(outcome)))


def outcome_json(finished: Finished) -> bytes:
    job = finished.job
    return encode_outcome(
        JobEnd(
            str(job.id),
            job.spec_row.spec.name,
            lifecycle.STATUS[job.state],
            job.attempt,
            finished.error_type or None,
            finished.error_message or None,
            msgspec.Raw(output_as_json(finished.output)),
            finished.output_types,
        )
    )


def split_outcome(outcome: bytes) -> tuple[bytes, str]:
    """Return a stored outcome as other jobs receive it, and the types of its output."""
    if not outcome.endswith(b'"}'):  # The types are a string, and the last field.
        return outcome, ""
    try:
        end = _decode_outcome(outcome)
    except msgspec.DecodeError, RecursionError:  # An import may have stored any bytes.
        return outcome, ""
    if not end.output_types:
        return outcome, ""
    return encode_outcome(replace(end, output_types="")), end.output_types


def outcome_status(outcome: bytes) -> str:
    """Return the status in the output of `outcome_json`, or "" for any other data."""
    try:
        return msgspec.json.decode(outcome, type=JobEnd).status
    except msgspec.DecodeError, RecursionError:
        return ""


def root_cause(finished: Finished) -> str:
    """Return why the dependents of this job are skipped. A skipped job passes on its own reason, so
    the message names the root cause however long the chain is."""
    job = finished.job
    if job.state == lifecycle.SKIPPED:
        return finished.error_message
    return cause_text(
        job.id, lifecycle.STATUS[job.state], finished.error_type, finished.error_message
    )


def cause_text(job_id: int, status: str, error_type: str, message: str) -> str:
    error = f"{error_type}: {message}" if error_type and error_type != status else message
    text = f"job {job_id} {'was ' if status == 'cancelled' else ''}{status}"
    return f"{text}: {error}"[:REASON_CHARACTERS_MAX] if error else text
