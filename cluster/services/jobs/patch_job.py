"""Changes a job that has not started yet."""

from msgspec import UNSET
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.journals.steps_kept_on_retry import has_begun
from cluster.machine.reducers.limits.argument_keys import changed_keys
from cluster.machine.stored.jobs.commands import ChangeJob
from cluster.machine.stored.jobs.requirements import Wants, release_of, with_release
from cluster.machine.stored.jobs.rows import JobChanges, KeySet
from cluster.machine.stored.jobs.tables.notes import decode_notes
from cluster.machine.stored.workers.capability_labels import VERSION_PREFIX
from cluster.machine.views import JobView
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.jobs.admission import admit, reserve_job_quota
from cluster.services.jobs.declared_task_defaults import given_costs
from cluster.services.jobs.description_and_metadata import encode_notes
from cluster.services.jobs.keys_and_worker_requirements import (
    job_keys_of,
    requested_release,
    requirements_of,
)
from cluster.services.jobs.keys_of_changed_payloads import with_derived_changes
from cluster.services.jobs.lookup_and_listing import describe_job, find_job
from cluster.services.jobs.request_to_job_groups import due_ms
from cluster.services.jobs.shards_of_stored_jobs import require_same_shard
from cluster.services.jobs.single_jobs import retry_command
from cluster.services.jobs.stopped_jobs import advise_payload_repair
from cluster.services.jobs.submission_warnings import change_warnings
from cluster.services.jobs.submitting_job import with_parent_of
from quorate.wire import jobs as wire
from quorate.wire.jobs import JobPatchRequest, JobRequest

REJECTION_MESSAGES = {
    Rejected.NOT_READY: "the job has started, and only a pending job can be changed",
    Rejected.FINISHED: "the job has ended; clone it to run it with other options",
    Rejected.IN_USE: (
        "the queue and start time of a job cannot be changed while it waits for other jobs "
        "or for locks"
    ),
}
ALREADY_STARTED_MESSAGE = (
    "The job's function has started with its payload, so nothing was changed. You can correct the "
    "payload only after the function has failed or stopped. A new job would repeat its steps."
)
STOPPED_MESSAGE = (
    "The job's function has started with its payload and then stopped, so nothing was changed. If "
    "the payload is wrong, {advice}."
)

REQUIREMENT_FIELDS = Wants.__struct_fields__


def _changes_needs(patch: JobPatchRequest) -> bool:
    parts = (patch.costs, patch.release, *(getattr(patch, name) for name in REQUIREMENT_FIELDS))
    return patch.keys is not UNSET or any(part is not None for part in parts)


def _avoids_versions(job: JobView) -> bool:
    return any(label.startswith(VERSION_PREFIX) for label, _ in (job.wants or Wants()).avoids)


def _patched_key_set(patch: JobPatchRequest, old: JobView) -> KeySet | None:
    """Merges the patch into the job's keys and worker requirements. Fields that the patch omits
    keep their values. Raises ProblemError."""
    keys_by_name = {without_tenant(key.name): key for key in old.keys}
    values = (
        {name: key.value for name, key in keys_by_name.items()}
        if patch.keys is UNSET
        else patch.keys
    )
    costs = {name: key.marked_cost for name, key in keys_by_name.items() if name in (values or {})}
    keys = job_keys_of(values or {}, costs | (patch.costs or {}))
    wants = requirements_of(patch) or Wants()
    unchanged_fields = [name for name in REQUIREMENT_FIELDS if getattr(patch, name) is None]
    if old.wants is not None and unchanged_fields:
        wants = replace(wants, **{name: getattr(old.wants, name) for name in unchanged_fields})
    if patch.payload is not UNSET:  # A version that has refused the old payload may take this one.
        avoids = tuple(each for each in wants.avoids if not each[0].startswith(VERSION_PREFIX))
        wants = replace(wants, avoids=avoids)
    release = release_of(old.wants) if patch.release is None else requested_release(patch)
    if release != release_of(wants):
        wants = with_release(wants, release) or Wants()
    if old.wants is not None and (conflicting := set(wants.requires) & set(wants.avoids)):
        raise validation_error(
            f"/avoids/{min(conflicting)[0]}",
            "the job both requires and avoids this label; change `requires` or `avoids`",
        )
    return KeySet(keys, wants if wants != Wants() else None) if keys or wants != Wants() else None


def _with_argument_keys(
    node: NodeParts, changes: JobChanges, patch: JobPatchRequest, old: JobView
) -> JobChanges:
    """Adds what follows from a new payload, except the keys that the patch itself sets."""
    patched = KeySet(old.keys)
    if _changes_needs(patch):
        patched = _patched_key_set(patch, old) or KeySet(())
    derived = with_derived_changes(node, changes, old, patched.keys)
    given = patch.keys or ()
    keys = tuple(key for key in derived.keys if without_tenant(key.name) not in given)
    return replace(derived, keys=keys)


def _patched_notes(patch: JobPatchRequest, old: JobView) -> bytes | None:
    """Merges the patch into the job's description and metadata. Returns None if it sets neither."""
    if patch.description is UNSET and patch.metadata is UNSET:
        return None
    notes = decode_notes(old.notes)
    text = encode_notes(
        notes.description if patch.description is UNSET else patch.description,
        notes.metadata if patch.metadata is UNSET else patch.metadata,
    )
    return with_parent_of(text, notes)


async def patch_job(
    node: NodeParts, job_id: int, patch: JobPatchRequest, expected_version: int
) -> wire.JobView:
    """Changes a pending job, if it has the expected version. 0 stands for any version."""
    patch = replace(patch, **given_costs(patch.costs))
    old = await find_job(node, job_id)  # also checks that the caller may see the job
    changes = retry_command(node, [], patch, old).changes
    jobs_by_queue = {changes.queue: 1} if changes.queue and changes.queue != old.spec.queue else {}
    admit(node, jobs_by_queue)
    times = JobRequest(delay_seconds=patch.delay_seconds, run_at=patch.run_at)
    changes_needs = _changes_needs(patch) or (patch.payload is not UNSET and _avoids_versions(old))
    keys = _patched_key_set(patch, old) if changes_needs else None
    changes = _with_argument_keys(node, changes, patch, old)
    patched_keys = (keys.keys if keys else ()) if changes_needs else old.keys
    require_same_shard(node, old, changes.queue, changed_keys(patched_keys, changes.keys))
    warnings = [] if patch.keys else change_warnings(node, old, changes)
    notes = _patched_notes(patch, old)
    is_rescheduled = patch.delay_seconds is not None or patch.run_at is not None
    now_ms = node.clock.now_ms()
    command = ChangeJob(
        job_id=job_id,
        changes=changes,
        run_at_ms=due_ms(times, now_ms) or now_ms if is_rescheduled else None,
        keys=keys,
        drops_keys=changes_needs and keys is None,
        expected_version=expected_version,
        notes=notes,
    )
    async with reserve_job_quota(node, 0, jobs_by_queue):
        result = await node.proposer.propose(command)
    has_new_payload = changes.payload is not None
    if result is Rejected.NOT_READY and has_new_payload and has_begun(node.raft.state, job_id):
        if old.is_stopped:
            advice = advise_payload_repair(node, job_id)
            raise ProblemError("conflict", STOPPED_MESSAGE.format(advice=advice))
        raise ProblemError("conflict", ALREADY_STARTED_MESSAGE)
    if isinstance(result, Rejected):
        if result in REJECTION_MESSAGES:
            raise ProblemError("conflict", f"{REJECTION_MESSAGES[result]}; nothing was changed")
        raise problem_from_rejection(result)
    view = await find_job(node, job_id)
    return replace(describe_job(node, view), warnings=warnings or UNSET)
