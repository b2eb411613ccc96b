"""Replays dead letters whose changes differ from job to job, because a JSON merge patch (RFC 7396)
or a JSON Patch applies to each payload, or because limit keys follow from the new payload."""

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import chain, islice

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from cluster.actors.errors import NoRoom, NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import SIGNER, single_audit_entry
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import PerJobCodes, Rejected
from cluster.machine.commands import JobChanges, RetryJobs
from cluster.machine.stored.jobs import lifecycle
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.proposing import propose
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.jobs.json_patch import failed_tests, patched_payload
from cluster.services.jobs.keys_of_changed_payloads import with_derived_changes
from cluster.services.jobs.rendering import output_json
from cluster.services.jobs.request_to_job_groups import check_payload
from cluster.services.jobs.submission import PART_JOBS, for_jobs, partly_refused
from quorate.wire.dead_letters import EditedPayload, PatchOperation
from quorate.wire.parsing.encoded_attributes import (
    NO_PAYLOAD,
    argument_mark_of,
    with_argument_mark,
)
from quorate.wire.parsing.stored_secret_references import restore_secret_escapes

Fields = Mapping[str, Raw]
PayloadEdit = Fields | list[PatchOperation]
EXAMPLES_MAX = 5
GROWTH_BYTES_MAX = 64 << 20  # the most that one request may add to all payloads together
PART_BYTES_MAX = 2 << 20  # of the merged payloads that are proposed together

_fields_of = msgspec.json.Decoder(dict[str, Raw]).decode


def edited_payload(job_id: int, payload: bytes, edit: PayloadEdit) -> bytes:
    if isinstance(edit, list):
        return patched_payload(job_id, payload, edit)
    return merged_payload(job_id, payload, edit)


def merged_payload(job_id: int, payload: bytes, changes: Fields) -> bytes:
    """Returns the job's payload with `changes` merged in. Raises ProblemError if the payload is not
    an object, because merging would discard it."""
    text = payload.strip()
    if text not in (b"", NO_PAYLOAD) and not text.startswith(b"{"):
        raise validation_error(
            "/payload_merge",
            f"the payload of job {job_id} is not a JSON object, so there is nothing to merge "
            "into: choose other jobs, or give a whole `payload` (--payload)",
        )
    return with_argument_mark(
        restore_secret_escapes(merge_patch(payload, changes), payload), argument_mark_of(payload)
    )


def merge_patch(payload: bytes | Raw, changes: Fields) -> bytes:
    """Merges `changes` into a JSON object and leaves the other fields byte for byte as they were. A
    value that is not an object is replaced by one.

    Inner values stay views of the request. A copy at each level would multiply a deep change.
    """
    try:
        fields = _fields_of(payload)
    except msgspec.MsgspecError:
        fields = {}
    for name, change in changes.items():
        start = bytes(memoryview(change)[:4])  # The decoder has stripped the whitespace.
        if start == b"null":
            fields.pop(name, None)
        elif start.startswith(b"{"):
            fields[name] = Raw(merge_patch(fields.get(name, b""), _fields_of(change)))
        else:
            fields[name] = change
    return encode_json(fields)


async def differs_by_job(node: NodeParts, command: RetryJobs) -> bool:
    """Returns whether the command's payload changes the limit keys of any of its jobs, or keeps
    some of their types."""
    slicer = TimeSlicer(node.clock)
    for job_id in () if command.changes.payload is None else command.job_ids:
        await slicer.step()
        changes, _ = changes_of(node, job_id, command.changes, {})
        if changes.keys or changes.payload_types:
            return True
    return False


async def replay_merged(
    node: NodeParts, command: RetryJobs, job_ids: list[int], changes: PayloadEdit
) -> list[int]:
    """Replays dead letters with `changes` merged into each payload, and returns one result code per
    job. Raises ProblemError before any replay if a payload is not an object or gets too large."""
    slicer = TimeSlicer(node.clock)
    remaining_ids = await check_and_group(node, job_ids, command.changes, changes, slicer)
    part = await _next_part(node, remaining_ids, command.changes, changes, slicer)
    is_one_command = [*map(len, part.values())] == [len(job_ids)]
    audited_count = 0 if is_one_command else len(job_ids)
    codes: dict[int, int] = {}
    with single_audit_entry(audited_count) as record_audit:
        while part:
            commands = [replace(for_jobs(command, ids), changes=each) for each, ids in part.items()]
            results: list[PerJobCodes] = []
            try:
                # until the audit entry is written
                while SIGNER.get() and len(results) < len(commands):
                    results.append(await propose(node, commands[len(results)]))
                    record_audit(results[-1].codes)
                remaining = commands[len(results) :]
                results += await asyncio.gather(*(propose(node, each) for each in remaining))
                for ids, result in zip(part.values(), results, strict=True):
                    codes.update(zip(ids, result.codes, strict=True))
                part = await _next_part(node, remaining_ids, command.changes, changes, slicer)
            except (NotLeader, Overloaded, ProblemError) as error:
                if not codes and len(commands) == 1:
                    raise
                if isinstance(error, NoRoom) and len(commands) == 1:
                    raise partly_refused(error, len(codes)) from None
                raise OutcomeUnknown from None  # Part of the request may have been applied.
    return [codes.get(job_id, int(Rejected.NOT_DEAD)) for job_id in job_ids]


def changes_of(
    node: NodeParts, job_id: int, common: JobChanges, patch: PayloadEdit
) -> tuple[JobChanges, int]:
    """Returns a dead letter's changes, and by how many bytes the patch grows its payload."""
    view = views.job(node.raft.state, job_id)
    if view is None or not (view.state == lifecycle.FAILED or view.is_stopped):
        return replace(common, payload=None), 0  # The state machine rejects this job.
    if not patch:
        return with_derived_changes(node, common, view, view.keys), 0
    text = edited_payload(job_id, decrypt_payload(node, view.payload), patch)
    changes = with_derived_changes(node, replace(common, payload=text), view, view.keys)
    return changes, len(text) - len(view.payload)


def fits_patch(node: NodeParts, view: views.JobView, patch: list[PatchOperation]) -> bool:
    payload = decrypt_payload(node, view.payload)
    try:
        patched_payload(view.id, payload, patch)
    except ProblemError:  # That is the answer.
        return False
    return True


async def require_fit(node: NodeParts, job_ids: Sequence[int], edit: PayloadEdit) -> None:
    """Checks an edit for the jobs that later requests will replay. Raises ProblemError."""
    slicer = TimeSlicer(node.clock)
    for job_id in job_ids:
        await slicer.step()
        changes, _ = changes_of(node, job_id, JobChanges(), edit)
        check_payload(changes.payload or b"", node.settings)


async def compare_payloads(
    node: NodeParts, job_ids: Sequence[int], tests: Sequence[PatchOperation]
) -> tuple[list[int], list[int]]:
    """Returns how many jobs fail each test, and the ids of the jobs that fail any."""
    slicer = TimeSlicer(node.clock)
    counts = [0] * len(tests)
    differing_ids = []
    for job_id in job_ids:
        await slicer.step()
        if (view := views.job(node.raft.state, job_id)) is None:
            continue
        failed = failed_tests(decrypt_payload(node, view.payload), tests)
        for number in failed:
            counts[number] += 1
        if failed:
            differing_ids.append(job_id)
    return counts, differing_ids


def edit_examples(
    node: NodeParts, job_ids: list[int], edit: PayloadEdit, first_ids: Sequence[int]
) -> list[EditedPayload]:
    """Applies an edit to a few jobs: `first_ids`, and then jobs spread evenly over `job_ids`."""
    last = len(job_ids) - 1
    positions = {last * number // (EXAMPLES_MAX - 1) for number in range(EXAMPLES_MAX)}
    spread_ids = [job_ids[position] for position in sorted(positions)] if job_ids else []
    examples = []
    for job_id in islice(dict.fromkeys(chain(first_ids, spread_ids)), EXAMPLES_MAX):
        if (view := views.job(node.raft.state, job_id)) is not None:
            before = decrypt_payload(node, view.payload)
            after = edited_payload(view.id, before, edit)
            examples.append(EditedPayload(str(view.id), output_json(before), output_json(after)))
    return examples


async def check_and_group(
    node: NodeParts,
    job_ids: list[int],
    common: JobChanges,
    changes: PayloadEdit,
    slicer: TimeSlicer,
) -> deque[int]:
    """Checks every merged payload without keeping it. In the returned ids, jobs with equal payloads
    are adjacent, so that they can share a command."""
    by_hash: dict[int, list[int]] = {}
    added_bytes = 0
    for job_id in job_ids:
        await slicer.step()
        own, growth = changes_of(node, job_id, common, changes)
        if hash(own) not in by_hash:
            check_payload(own.payload or b"", node.settings)
            added_bytes += growth
        if added_bytes > GROWTH_BYTES_MAX:
            message = (
                f"the change is copied into each payload, which would add over "
                f"{GROWTH_BYTES_MAX} bytes in all: replay fewer jobs at a time"
            )
            pointer = "/payload_patch" if isinstance(changes, list) else "/payload_merge"
            raise ProblemError("payload_too_large", message, pointer=pointer)
        by_hash.setdefault(hash(own), []).append(job_id)
    return deque(chain.from_iterable(by_hash.values()))


async def _next_part(
    node: NodeParts,
    job_ids: deque[int],
    common: JobChanges,
    changes: PayloadEdit,
    slicer: TimeSlicer,
) -> dict[JobChanges, list[int]]:
    """Takes the next jobs, and returns them by their changes. A part is small, so that it fits
    into memory and no log entry blocks the nodes."""
    part: dict[JobChanges, list[int]] = {}
    size = 0
    for job_id in node.room.replay_part([*islice(job_ids, PART_JOBS)]):
        job_ids.popleft()
        await slicer.step()
        own, _ = changes_of(node, job_id, common, changes)
        if own not in part:
            text = own.payload or b""
            check_payload(text, node.settings)  # It may have changed since the first check.
            size += len(text)
        part.setdefault(own, []).append(job_id)
        if size >= PART_BYTES_MAX:
            break
    return part
