"""What steps return: saved as JSON, and always read back from it."""

from __future__ import annotations

import shlex
from functools import lru_cache
from typing import Any

from ...clients import payloads
from ...errors import NonRetryable, PayloadInvalid, QuorateError
from . import names


class StepRefused(NonRetryable):
    """What a step returned cannot be kept, or a function has too many of them. To run it again
    would not help, and might cost as much again."""

    code = "step_refused"


def decoder_of(returns: Any) -> payloads.Decoder:
    try:
        return _known_decoder(returns)
    except TypeError:  # an annotation that cannot be hashed
        return payloads.decoder_for(returns, "what a step returns")


@lru_cache(maxsize=1_000)
def _known_decoder(returns: Any) -> payloads.Decoder:
    """To make one takes longer than many steps."""
    return payloads.decoder_for(returns, "what a step returns")


def text_of(value: Any, key: bytes) -> bytes:
    try:
        return payloads.encode_result(value)
    except (TypeError, ValueError, QuorateError) as error:
        raise StepRefused(
            f"step {names.shown(key)!r} returned {type(value).__name__}, which cannot be saved as "
            f"JSON ({error}): return what later steps need of it"
        ) from error


def read_as(decode: payloads.Decoder, text: bytes, key: bytes) -> Any:
    try:
        return decode(text)
    except PayloadInvalid as error:
        name, told = names.shown(key), str(error).removeprefix("the payload does not fit: ")
        raise StepRefused(
            f"what was saved of {name!r} does not fit its type now: {told}. Have the type take it, "
            "as by a default, then `quorate jobs retry ID` goes on; with "
            f"`--from {shlex.quote(name)}` that is done again"
        ) from error
