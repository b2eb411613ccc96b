"""Fetches the secrets that a payload refers to, and registers them for masking in reports."""

import msgspec

from ..clients.connection.credentials import Credentials
from ..clients.payloads import PayloadWithSecrets
from ..clients.response_types import read
from ..clients.texts.secret_masking import SecretMask
from ..clients.transport import Transport
from ..errors import NonRetryable, NotFound, QuorateError, RetryLater, Unavailable
from ..wire.parsing import secret_references_in_requests as markers
from ..wire.parsing.stored_secret_references import fill_secrets, secret_names_in
from ..wire.secrets import JobSecretsAnswer, JobSecretsRequest
from .frame_decoding import AttemptKey
from .node_transport import NodeTransport

ASK_SECONDS = 20.0
AGAIN_SECONDS = 5.0
# Tells the node that this worker's `http` task does not expand quoted text in a URL.
VERBATIM_HEADERS = {markers.HEADER: markers.VERBATIM}


class SecretMissing(NonRetryable):
    """The payload refers to a secret that does not exist, or that this task may not read."""

    code = "secret_missing"


class SecretReader:
    """Fetches secrets from the cluster for the jobs of one worker."""

    def __init__(self, nodes: list[str], credentials: Credentials, mask: SecretMask) -> None:
        self.transport: Transport = NodeTransport(
            nodes, retry_seconds=ASK_SECONDS, credentials=credentials
        )
        self._mask = mask

    async def fill(self, key: AttemptKey, payload: bytes) -> bytes:
        """Replaces the references to secrets in a payload. Raises SecretMissing, or RetryLater if
        the cluster cannot provide them now."""
        if not secret_names_in(payload):
            return payload
        job_id, attempt = key
        body = msgspec.json.encode(JobSecretsRequest(attempt))
        path = f"/v1/jobs/{job_id}/secrets"
        try:
            answer = await self.transport.request("POST", path, body, headers=VERBATIM_HEADERS)
        except NotFound as error:
            if error.code == "unknown_secret":
                raise SecretMissing(error.message) from None
            raise
        except Unavailable as error:
            raise RetryLater(AGAIN_SECONDS, f"secrets cannot be read: {error.message}") from None
        except QuorateError as error:
            if error.code == "encryption_unavailable":
                raise RetryLater(AGAIN_SECONDS, error.message) from None
            raise
        values = read(answer.body, JobSecretsAnswer).values
        if not values:
            return payload
        self._mask.add(values.values())
        escaped_values = {name: msgspec.json.encode(value)[1:-1] for name, value in values.items()}
        return PayloadWithSecrets(fill_secrets(payload, escaped_values), payload, values)

    async def close(self) -> None:
        await self.transport.close()
