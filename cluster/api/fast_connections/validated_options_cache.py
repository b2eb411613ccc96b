"""Splits a request for one job into a plan, which is validated once, and the job's own values.

An application submits the same few tasks again and again. The payload, unique key, values of limit
keys, description, metadata and trace context differ from job to job. Every other field belongs to
the plan, which is derived with the functions of the ordinary route.

Invariant: a plan is used only while its stamp equals the current one. The stamp covers everything
in the state that the plan was derived from, so a changed key, declaration or limit applies to the
very next job.
"""

import re
from collections.abc import Sequence
from zlib import crc32

import msgspec
from msgspec import UNSET, Struct
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.quota_reservations import QuotaDemand
from cluster.api.http.minimal_http import BATCH_PATH, SUBMISSION_PATHS, SubmissionHead
from cluster.machine.commands import JobGroup
from cluster.machine.stored.jobs.commands import SingleJob
from cluster.machine.stored.jobs.rows import JobKey
from cluster.machine.stored.shards.rows import ShardMap
from cluster.machine.stored.tasks.tables import Declarations
from cluster.services.access.principals import Principal
from cluster.services.access.queue_scope import is_any_elsewhere
from cluster.services.base.errors import enforce_rules
from cluster.services.jobs.admission import quotas_of
from cluster.services.jobs.declared_task_defaults import (
    DeclaredVariants,
    absent_keys,
    are_defaults_cacheable,
    needs_payload,
    queue_with_key,
    variants_for_unique_key,
    with_defaults,
)
from cluster.services.jobs.description_and_metadata import encode_notes, notes_of
from cluster.services.jobs.dropped_fields import dropped_fields
from cluster.services.jobs.keys_and_worker_requirements import keys_of
from cluster.services.jobs.request_to_job_groups import (
    check_payload,
    definition_payload,
    empty_group_for,
)
from cluster.services.jobs.shard_placement import Shards
from cluster.services.jobs.submission import fingerprint_of
from cluster.services.jobs.submission_warnings import warnings_of
from quorate.wire import decoders
from quorate.wire.jobs import JobRequest
from quorate.wire.key_paths import key_in
from quorate.wire.parsing.encoded_attributes import EXPLICIT_NULL, NO_PAYLOAD, with_traceparent
from quorate.wire.parsing.job_fields import KeyPaths
from quorate.wire.parsing.name_validation import is_label
from quorate.wire.parsing.nesting_depth import SHALLOW_BYTES
from quorate.wire.parsing.stored_secret_references import MARK, has_reference
from quorate.wire.shard_rules import SHARDED
from quorate.wire.shards import value_in_unique_key

PLANS_MAX = 1_024
OPTIONS_BYTES_MAX = 2_048  # With PLANS_MAX, it bounds the memory.

_FINGERPRINTS = {path: fingerprint_of(f"POST {path}", b"") for path in SUBMISSION_PATHS}
_decode_batch = decoders.decoder(tuple[JobRequest]).decode
_decode_job = decoders.decoder(JobRequest).decode
_encode = msgspec.msgpack.Encoder().encode


class OwnShards(Struct, frozen=True, eq=False):
    """Decides whether this cell may store a job of a sharded task. The plan has no other key."""

    map: ShardMap
    cell: str
    checks_unique_keys: bool

    def has(self, job: SingleJob) -> bool:
        value = job.keys[0].value
        unique_key = job.unique_key if self.checks_unique_keys else ""
        if "/" in value or (unique_key and value_in_unique_key(unique_key) != value):
            return False
        return self.map.cell_of(value) == self.cell


class ValidatedOptions(Struct, frozen=True, eq=False):
    """A plan: what all jobs share that one principal submits with the same options."""

    options: JobGroup  # without jobs
    quotas: Sequence[QuotaDemand]
    stamp: tuple[object, ...]
    request: JobRequest  # with the task's declared defaults, and without the job's own values
    keys: tuple[JobKey, ...]  # in the order of `key_names`
    key_names: list[str]  # as the request spells them
    notes: bytes  # of a job that has none of its own
    variants: DeclaredVariants  # If there are any, the job's queue depends on its unique key.
    key_paths: KeyPaths  # the limit keys that come from each job's payload
    dropped_fields: re.Pattern[bytes] | None
    shards: OwnShards | None  # if the task is sharded


class ValidatedOptionsCache:
    """The plans of one node. `PRINCIPAL` must hold the principal that the methods are given."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._plans: dict[tuple[object, ...], ValidatedOptions] = {}
        settings = node.settings
        self._body_bytes_max = min(settings.request_max_bytes, settings.payload_max_bytes)
        self._unchecked_bytes_max = min(settings.payload_max_bytes, SHALLOW_BYTES)
        self._key_ttl_max_ms = round(settings.idempotency_ttl_seconds * 1000)

    def check(  # noqa: PLR0912 - a call more would cost each job
        self, principal: Principal, head: SubmissionHead, body: bytes
    ) -> tuple[ValidatedOptions, SingleJob] | None:
        """Validates a request for one job. The job's idempotency key and unique key are not yet in
        their stored form. Returns None or raises if the request is invalid, has several jobs, or
        has a job with links to other jobs or requirements of workers."""
        if head.length > self._body_bytes_max:
            return None
        if body.find(MARK) >= 0 and has_reference(body):  # The first test saves most jobs a call.
            return None
        try:
            request = _decode_batch(body)[0] if head.path == BATCH_PATH else _decode_job(body)
            if not body.isascii():
                body.decode()  # The decoder does not check the text of a payload.
        except ValueError, RecursionError:
            return None
        given_payload = request.payload
        if given_payload is UNSET or request.command is not None:
            payload = definition_payload(request, self._node.settings)
        else:
            payload = bytes(given_payload)
            request.payload = UNSET
            if payload == NO_PAYLOAD:
                payload = EXPLICIT_NULL
        if request.traceparent is not None:
            payload, request.traceparent = with_traceparent(payload, request.traceparent), None
        if len(payload) > self._unchecked_bytes_max:
            check_payload(payload, self._node.settings)

        unique_key, keys = request.unique_key, request.keys
        description, metadata = request.description, request.metadata
        request.unique_key = request.keys = request.description = request.metadata = None
        shared = _encode((request, not unique_key, keys and [*keys]))
        plan = self._plans.get((principal, shared))
        if (
            plan is None
            or plan.stamp != self._stamp(principal, plan.options.spec.queue)
            or (plan.variants and self.is_key_taken(plan, unique_key))
        ):
            request.unique_key, request.keys = unique_key, keys
            request.payload = given_payload
            if (plan := self._derive(principal, request, shared)) is None:
                return None

        if plan.dropped_fields and plan.dropped_fields.search(payload):
            return None  # The ordinary route warns of the field.
        fingerprint = crc32(body, _FINGERPRINTS[head.path])
        ttl_ms = min(head.key_ttl_s * 1000, self._key_ttl_max_ms) or self._key_ttl_max_ms
        job = SingleJob(
            payload, head.request_key, fingerprint, ttl_ms, unique_key or "", plan.keys, plan.notes
        )
        if plan.key_paths:
            keys = {**(plan.request.keys or {}), **(keys or {})}
            for name, paths in plan.key_paths.items():
                if (value := key_in(payload, paths)) is None:
                    return None  # The ordinary route warns of the missing key.
                keys[name] = value
        if keys:
            job.keys = ()
            for at, key in enumerate(plan.keys):
                if not is_label(value := keys[plan.key_names[at]]):
                    return None
                job.keys += (JobKey(key.name, value, key.cost, key.is_one_given),)
        if plan.shards is not None and not plan.shards.has(job):
            return None  # The ordinary route refuses or forwards the job.
        if metadata is not None or description is not None:
            job.notes = encode_notes(
                plan.request.description if description is None else description,
                plan.request.metadata if metadata is None else metadata,
            )
        return plan, job

    def _derive(
        self, principal: Principal, given: JobRequest, shared: bytes
    ) -> ValidatedOptions | None:
        """Builds a plan, and caches it unless it depends on the time or on more than the stamp."""
        node = self._node
        request = with_defaults(node, given)
        enforce_rules(request)
        options = empty_group_for(request, node.clock.now_ms(), node.settings)
        key_set, queue = keys_of(request), options.spec.queue
        if (
            type(options) is not JobGroup
            or (key_set and key_set.wants)
            or is_any_elsewhere(node, request.keys or ())
            or not principal.sees(queue)
            or needs_payload(node, request)
            or warnings_of(node, request)
        ):
            return None
        own_shards = None
        if (shards := Shards.of(node)) is not None:
            shard = shards.of_request(request)
            is_here = shards.cell_of(shard) in ("", shards.own_cell)
            if not is_here or shards.fault_of(request, shard):
                return None
            if shard.placement == SHARDED:
                own_shards = OwnShards(shards.map, shards.own_cell, request.on_conflict != "cache")
        plan = ValidatedOptions(
            options,
            quotas_of(node, 1, {queue: 1}),
            self._stamp(principal, queue),
            replace(request, payload=UNSET),
            key_set.keys if key_set else (),
            sorted(request.keys or ()),
            notes_of(request),
            variants_for_unique_key(node, given),
            {name: paths for name, paths in absent_keys(node, given).items() if paths},
            None if request.contract else dropped_fields(node, options.spec.name, queue),
            own_shards,
        )
        if (
            not (given.run_at or options.run_at_ms or options.expires_at_ms or options.deadline_ms)
            and len(shared) <= OPTIONS_BYTES_MAX
            and are_defaults_cacheable(node, given)
            and not self.is_key_taken(plan, given.unique_key)
        ):
            if len(self._plans) >= PLANS_MAX:
                self._plans.clear()
            self._plans[principal, shared] = plan
        return plan

    def is_key_taken(self, plan: ValidatedOptions, unique_key: str | None) -> bool:
        return bool(queue_with_key(self._node, plan.options.spec.name, plan.variants, unique_key))

    def _stamp(self, principal: Principal, queue: str) -> tuple[object, ...]:
        tables = self._node.raft.state.tables
        return (
            tables.keys.cache_token,  # It also changes when a snapshot replaces the state.
            self._node.raft.feature_level,
            tables[Declarations].writes,
            tables.versions.writes,
            tables.applications.writes,
            tables.controls.queues.get(queue),
            principal.tenant and tables.tenants.find(principal.tenant),
        )
