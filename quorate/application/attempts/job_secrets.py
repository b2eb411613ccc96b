"""Keeps a job's own secrets out of the data that it stores, such as its results and requests.

Programs read that data and would continue with a masked value, so the data is refused instead. Text
for people, such as logs and errors, is masked (see secret_masking.py).
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from msgspec import DecodeError, json

from ...clients.payloads import encode_payload, encode_result
from ...clients.texts.secret_masking import (
    CredentialMask,
    OutputMask,
    SecretMask,
    UncommonCredentialMask,
)
from ...errors import NonRetryable, PayloadInvalid
from .checkpoints import CheckpointRefused
lazy from ..context import Context


class RequestRefused(CheckpointRefused):
    """A request contains a secret. Like a refused checkpoint, this stops a job whose failure would
    undo or affect other work."""


class JobSecrets:
    """The secrets that one attempt has received. A built-in task's data is masked instead of
    refused, because it is another program's text, which often echoes a secret."""

    def __init__(self, values: Sequence[str], *, is_built_in: bool = False) -> None:
        self._values = values
        self._is_built_in = is_built_in
        self._credentials = CredentialMask(values)

    def checked(
        self, text: bytes, noun: str, refusal: type[PayloadInvalid] = PayloadInvalid
    ) -> bytes:
        """Returns the JSON to store. Raises `refusal` if it contains a secret."""
        if self._is_built_in:
            return self.masked(text)
        _refuse_masked(self._credentials, text, noun, refusal)
        return text

    def refuse(self, text: bytes, noun: str, refusal: type[NonRetryable] = RequestRefused) -> None:
        """Raises `refusal` if the JSON of a request or step contains a secret. A request is full of
        names, so a password that is an ordinary word does not count there."""
        if not self._is_built_in:
            with suppress(DecodeError):  # The node refuses invalid JSON.
                _refuse_masked(self._uncommon_credentials, text, noun, refusal)

    def refusal_of_restart(self, payload: Any) -> RequestRefused | None:
        """Returns the error for a payload of `BeginAgain` that contains a secret."""
        try:
            self.refuse(encode_payload(payload), "payload of BeginAgain")
        except RequestRefused as refusal:
            return refusal
        except PayloadInvalid:  # The restart itself reports a payload that is not JSON.
            pass
        return None

    @cached_property
    def _uncommon_credentials(self) -> SecretMask:
        return UncommonCredentialMask(self._values)

    def masked(self, text: bytes) -> bytes:
        """Returns the JSON with the secrets and their fragments hidden."""
        return OutputMask(self._values).json(text)


def _refuse_masked(mask: SecretMask, text: bytes, noun: str, refusal: type[NonRetryable]) -> None:
    if (masked_text := mask.json(text)) != text:
        path = _path_of_difference(json.decode(text), json.decode(masked_text))
        raise refusal(
            f"the {noun} contains a secret of this job at `${path}`, so it is not stored. Leave "
            "out the secret and its parts, and pass a `Secret` to each job that needs it"
        )


def _path_of_difference(value: Any, masked: Any) -> str:
    """Returns the JSON path of the first place that was masked. The path has only masked keys."""
    if isinstance(value, list):
        for index, inner in enumerate(value):
            if inner != masked[index]:
                return f"[{index}]{_path_of_difference(inner, masked[index])}"
    if isinstance(value, dict):
        for key, masked_key in zip(value, masked, strict=False):
            if key != masked_key:
                return f".{masked_key}"
            if value[key] != masked[key]:
                return f".{key}{_path_of_difference(value[key], masked[key])}"
    return ""


def result_without_secrets(context: Context, result: Any) -> Any:
    """Returns the result to store. Raises PayloadInvalid if it contains a secret of the job."""
    if context._secrets is None:
        return result
    return json.decode(context._secrets.checked(encode_result(result), "result"))
