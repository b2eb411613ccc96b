"""Caches the validated options of single-job submissions, so that the node validates them once for
all jobs that repeat them.

An application submits the same few tasks again and again, with different payloads. The node
therefore derives a `ValidatedOptions` once for each principal and set of options, through the
general code in `fast_submission.py`. A later job with the same options needs only its payload
checked and room in its queue.

Invariant: a plan is used only while its stamp equals the current one. The stamp covers everything
in the state that the plan was derived from, so a changed key, declaration or limit applies to the
very next job.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import UNSET, Raw, Struct, UnsetType
from msgspec.structs import astuple

from cluster.actors.proposals.quota_reservations import QuotaDemand
from cluster.actors.services_for_api import Services
from cluster.api.access.principals import Principal
from cluster.api.http.minimal_http import SubmissionHead
from cluster.api.jobs.admission import quotas_of
from cluster.api.jobs.declared_task_defaults import are_defaults_cacheable
from cluster.api.jobs.fast_submission import fill_defaults, read_fast_submission
from cluster.machine.commands import JobGroup
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.task_declarations import Declarations
from quorate.wire import decoders
from quorate.wire.parsing.encoded_attributes import EXPLICIT_NULL, NO_PAYLOAD, with_traceparent
from quorate.wire.parsing.job_fields import RetryRequest, Traceparent
from quorate.wire.parsing.nesting_depth import SHALLOW_BYTES, is_too_deep
from quorate.wire.parsing.stored_secret_references import EXPLICIT_SECRET

PLANS_MAX = 1_024
OPTIONS_BYTES_MAX = 2_048  # Of a request without its payload. With PLANS_MAX, it bounds the memory.


class _Job(Struct, forbid_unknown_fields=True, gc=False):
    """The fields from `name` on identify a plan. The general code checks their values."""

    payload: Raw | UnsetType = UNSET
    traceparent: Traceparent | UnsetType = UNSET
    name: str | UnsetType = UNSET
    queue: str | UnsetType = UNSET
    priority: int | str | UnsetType = UNSET
    max_retries: int | UnsetType = UNSET
    timeout_seconds: float | UnsetType = UNSET
    retry: RetryRequest | UnsetType = UNSET
    tags: tuple[str, ...] | UnsetType = UNSET


_decode = decoders.decoder(tuple[_Job]).decode


class ValidatedOptions(NamedTuple):
    """The cached spec and quotas for all jobs that one principal submits with the same options."""

    spec: JobSpec
    quotas: Sequence[QuotaDemand]
    stamp: tuple[object, ...]


class ValidatedOptionsCache:
    """The plans of one node. `PRINCIPAL` must hold the principal that the methods are given."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._plans: dict[tuple[object, ...], ValidatedOptions] = {}
        settings = services.settings
        self._body_bytes_max = min(settings.request_max_bytes, settings.payload_max_bytes)

    def decode_single_job(
        self, principal: Principal, head: SubmissionHead, body: bytes
    ) -> tuple[JobGroup, Sequence[QuotaDemand]] | None:
        """Returns the job in a batch of one, and the quotas that it counts against. Returns None
        for any other body, which the general code then reads. Raises what that code raises."""
        if head.length > self._body_bytes_max or EXPLICIT_SECRET in body:
            return None
        try:
            (job,) = _decode(body)
            if not body.isascii():
                body.decode()  # The decoder does not check the text of a payload.
        except (ValueError, RecursionError):
            return None
        payload = NO_PAYLOAD
        if job.payload is not UNSET:
            payload = bytes(job.payload)
            if payload == NO_PAYLOAD:
                payload = EXPLICIT_NULL
        if job.traceparent is not UNSET:
            payload = with_traceparent(payload, job.traceparent)
        size = len(payload)
        if size > self._body_bytes_max or (size > SHALLOW_BYTES and is_too_deep(payload)):
            return None
        key = principal, astuple(job)[2:]  # all fields except the payload and the trace context
        plan = self._plans.get(key)
        if plan is None or plan.stamp != self._stamp(principal, plan.spec.queue):
            plan = (
                self._derive(principal, head, body)
                if head.length - size < OPTIONS_BYTES_MAX
                else None
            )
            if plan is None:
                return None
            if len(self._plans) >= PLANS_MAX:
                self._plans.clear()
            if plan.stamp:
                self._plans[key] = plan
        return JobGroup(plan.spec, [payload]), plan.quotas

    def _derive(
        self, principal: Principal, head: SubmissionHead, body: bytes
    ) -> ValidatedOptions | None:
        """Builds a plan through the general code. A plan with an empty stamp must not be cached."""
        services = self._services
        submission = read_fast_submission(head, body, services.clock.now_ms(), services.settings)
        if submission is None or submission.given is None:
            return None
        is_stable = are_defaults_cacheable(services, submission.groups[0].spec, submission.given[0])
        if not fill_defaults(services, submission):
            return None
        spec = submission.groups[0].spec
        stamp = self._stamp(principal, spec.queue) if is_stable else ()
        return ValidatedOptions(spec, quotas_of(services, 1, {spec.queue: 1}), stamp)

    def _stamp(self, principal: Principal, queue: str) -> tuple[object, ...]:
        tables = self._services.raft.state.tables
        return (
            tables.keys.cache_token,  # It also changes when a snapshot replaces the state.
            tables[Declarations].writes,
            tables.controls.queues.get(queue),
            principal.tenant and tables.tenants.find(principal.tenant),
        )
