"""Passes chosen entries of OpenTelemetry's baggage from a submitter to its jobs.

The entries travel in the job's metadata. An assignment has no metadata, so the worker reads the job
before each attempt.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from opentelemetry import baggage
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.context import Context, attach, detach

from ...clients.client import Client
from ...wire.parsing.job_fields import NOTE_CHARACTERS_MAX

logger = logging.getLogger("quorate.worker")
METADATA_NAME = "otel_baggage"
READ_SECONDS = 5.0
_propagator = W3CBaggagePropagator()


def _copy(names: Sequence[str], source: Context | None, target: Context) -> Context:
    for name in names:
        if (value := baggage.get_baggage(name, source)) is not None:
            target = baggage.set_baggage(name, value, target)
    return target


def as_metadata(names: Sequence[str]) -> dict[str, str]:
    """Returns the current values of these entries. They may come from a request's header, so their
    size must not make the submission fail."""
    carrier: dict[str, str] = {}
    _propagator.inject(carrier, _copy(names, None, Context()))
    header = carrier.get("baggage", "")
    if len(header) > NOTE_CHARACTERS_MAX:
        logger.warning(
            "the job gets no baggage, because the entries exceed %d characters: shorten them",
            NOTE_CHARACTERS_MAX,
        )
        return {}
    return {METADATA_NAME: header} if header else {}


async def read_header(client: Client, job_id: str) -> str:
    """Returns the job's baggage as a W3C header."""
    async with asyncio.timeout(READ_SECONDS):
        job = await client.jobs.get(job_id)
    return (job.metadata or {}).get(METADATA_NAME, "")


@contextmanager
def restored(names: Sequence[str], header: str, parent: Context) -> Iterator[Context]:
    """Adds these entries of the header to `parent`, and makes the result the current context."""
    if not header:
        yield parent
        return
    parent = _copy(names, _propagator.extract({"baggage": header}, Context()), parent)
    token = attach(parent)
    try:
        yield parent
    finally:
        detach(token)
