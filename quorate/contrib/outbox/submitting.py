"""Submits jobs into the outbox of a database, in place of the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from ...application.definitions import judged
from ...clients import secret
from ...clients.handle import Handle
from ...clients.requests import JobRequest, texts_of
from ...clients.sync import SyncHandle
from ...errors import ValidationError
from ...wire.jobs import JobRequest as WholeRequest
from .waking import wake_relays
from .writing import write, write_sync
from .written import written, written_sync

_decode = msgspec.json.Decoder(WholeRequest).decode


async def submit(requests: Sequence[JobRequest], connection: Any) -> list[Handle[Any]]:
    """Raises what can be known now: ValidationError, and whatever the database does."""
    await write(connection, _checked(requests))
    wake_relays()
    return [written(request.name) for request in requests]


def submit_sync(requests: Sequence[JobRequest], connection: Any) -> list[SyncHandle[Any]]:
    """`submit` for code without an event loop, in the thread of its caller."""
    write_sync(connection, _checked(requests))
    wake_relays()
    return [written_sync(request.name) for request in requests]


def _checked(requests: Sequence[JobRequest]) -> Sequence[bytes]:
    """Their texts. What the cluster refuses later, nobody hears who could mend it."""
    texts = [*map(secret.resolved, texts_of(requests))]
    for request, text in zip(requests, texts, strict=True):
        try:
            judged(_decode, text)
        except ValueError as error:
            raise ValidationError(f"task {request.name}: {error}") from None
    return texts
