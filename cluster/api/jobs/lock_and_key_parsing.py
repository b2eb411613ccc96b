"""Reads the locks, keys and notes of a job request."""

from __future__ import annotations

from cluster.api.access.tenant_name_prefixes import own
from cluster.api.jobs.description_and_metadata import notes_of
from cluster.api.jobs.keys_and_worker_requirements import keys_of
from cluster.api.jobs.name_validation import check_label
from cluster.machine.jobs.links.commands import Needs
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.job_fields import LaterRequest


def locks_of(request: JobRequest | LaterRequest) -> tuple[str, ...]:
    """Returns the request's lock names. A lock that is named n times takes n of its permits."""
    return tuple(
        own(check_label(name, f"/locks/{n}")) for n, name in enumerate(request.locks or ())
    )


def needs_of(request: LaterRequest) -> Needs | None:
    """Returns the locks, keys and notes of a job that the cluster submits later, such as a
    follow-up job, or None if it has none."""
    locks, keys, notes = locks_of(request), keys_of(request), notes_of(request)
    return Needs(locks, keys, notes) if locks or notes or keys is not None else None
