"""Encodes step results as JSON, and decodes them. The code always receives the decoded copy."""

from __future__ import annotations

import shlex
from functools import lru_cache
from typing import Any

from ...clients import payloads
from ...errors import NonRetryable, PayloadInvalid, QuorateError
from . import step_names as names


class StepRefused(NonRetryable):
    """A step or wait cannot be saved, or the function has too many. The job is not retried, because
    a retry would repeat the work and fail again."""

    code = "step_refused"


def result_decoder(returns: Any) -> payloads.Decoder:
    try:
        return _cached_decoder(returns)
    except TypeError:  # an annotation that cannot be hashed
        return payloads.decoder_for(returns, "what a step returns")


@lru_cache(maxsize=1_000)
def _cached_decoder(returns: Any) -> payloads.Decoder:
    """Caches decoders, because building one takes longer than many steps."""
    return payloads.decoder_for(returns, "what a step returns")


def encode_step_result(value: Any, key: bytes) -> bytes:
    try:
        return payloads.encode_result(value)
    except (TypeError, ValueError, QuorateError) as error:
        raise StepRefused(
            f"step {names.format_key(key)!r} returned {type(value).__name__}, which cannot be "
            f"saved as JSON ({error}): return only the data that later steps need"
        ) from error


def decode_step_result(decode: payloads.Decoder, text: bytes, key: bytes) -> Any:
    try:
        return decode(text)
    except PayloadInvalid as error:
        name, message = (
            names.format_key(key),
            str(error).removeprefix("the payload does not match its declared type: "),
        )
        raise StepRefused(
            f"the saved result of {name!r} does not fit its current type: {message}. Make "
            "the type accept it, with a default for example, and resume with `quorate "
            f"jobs retry ID`. Add `--from {shlex.quote(name)}` to run the step again "
            "instead"
        ) from error
