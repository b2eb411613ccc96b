"""Keeps a job's own secrets out of the data that it stores, such as its result and checkpoints.

Programs read that data and would continue with a masked value, so the data is refused instead. Text
for people, such as logs and errors, is masked (see secret_masking.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from msgspec import json

from ...clients.payloads import encode_result
from ...clients.texts.secret_masking import CredentialMask, SecretMask
from ...errors import PayloadInvalid

if TYPE_CHECKING:
    from ..context import Context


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
        if self._credentials.json(text) != text:
            raise refusal(
                f"the {noun} contains a secret of this job, so it is not stored: leave the secret "
                "out, and pass a `Secret` to each job that needs the value"
            )
        return text

    def masked(self, text: bytes) -> bytes:
        """Returns the JSON with the secrets and their fragments hidden."""
        return SecretMask(self._values).json(text)


def result_without_secrets(context: Context, result: Any) -> Any:
    """Returns the result to store. Raises PayloadInvalid if it contains a secret of the job."""
    if context._secrets is None:
        return result
    return json.decode(context._secrets.checked(encode_result(result), "result"))
