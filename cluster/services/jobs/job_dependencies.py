"""Submits jobs that depend on other jobs.

The state machine forgets finished jobs, so the leader looks up their outcomes in its history and
includes them in the command.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import astuple, replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import Rejected, Result
from cluster.machine.commands import JobGroup, SubmitLinked
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import cause_text
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import DatedGroup, SubmitDated
from cluster.machine.stored.jobs.rows import Dependency, LinkedGroup
from cluster.services.base.errors import PointedError, ProblemError
from cluster.services.jobs.attach_keys_and_metadata import AttachCommands
from cluster.services.jobs.lookup_and_listing import find_job_on_any_node
from cluster.services.jobs.moving_keys import require_staying_keys

LOOKUP_TRIES_MAX = (
    5  # A dependency may end between the lookup and the commit, which forces a retry.
)


class UnknownJobs(ProblemError):
    """Some submitted jobs depend on unknown jobs, so no job was created. Holds the error of each
    such job by its position in the submission."""

    def __init__(self, errors: Mapping[int, ProblemError]) -> None:
        first = next(iter(errors.values()))
        super().__init__(first.code, first.detail, pointer=first.pointer)
        self._errors = errors

    def errors_at(self, pointer: str, positions: Sequence[int]) -> ProblemError:
        """Returns the errors with JSON pointers into the request's list at `pointer`. `positions`
        maps positions in the submission to positions in that list."""
        first, *others = (
            PointedError(f"{pointer}/{positions[number]}{problem.pointer}", problem.detail)
            for number, problem in self._errors.items()
        )
        return ProblemError(self.code, first.detail, pointer=first.pointer, others=others)


async def submit_linked(
    node: NodeParts,
    groups: Sequence[JobGroup],
    key: tuple[str, int, int],
    attachments: AttachCommands,
) -> Result:
    """Create the jobs of all groups in one command. Raises ProblemError."""
    result: Result = Rejected.FINISHED
    for _ in range(LOOKUP_TRIES_MAX):
        dependencies_by_id: dict[int, Dependency] = {}
        resolved, slicer = list[LinkedGroup](), TimeSlicer(node.clock)
        count, unknown = 0, dict[int, ProblemError]()
        for group in groups:
            try:
                resolved.append(await with_resolved_dependencies(node, group, dependencies_by_id))
            except ProblemError as problem:
                positions = range(count, count + len(group.payloads))
                unknown |= dict.fromkeys(positions, problem.detached())
            count += len(group.payloads)
            await slicer.step()
        if unknown:
            raise UnknownJobs(unknown)
        command = _command(groups, resolved, key)
        require_staying_keys(node, groups)
        result = await node.submissions.submit_command(command, *attachments)
        if result is not Rejected.FINISHED:
            return result
    raise ProblemError(
        "overloaded",
        "jobs in depends_on kept finishing while this request was processed, so nothing was "
        "submitted; try again",
    )


def _command(
    groups: Sequence[JobGroup],
    resolved: list[LinkedGroup],
    key: tuple[str, int, int],
) -> SubmitLinked | SubmitDated:
    """Builds the command that submits jobs with dependencies. `resolved` has the groups with their
    dependencies looked up, and `groups` has the originals, which supply the logical times.
    """
    times = [group.logical if isinstance(group, DatedGroup) else None for group in groups]
    if not any(times):
        return SubmitLinked(resolved, *key)
    dated: list[Any] = [(*astuple(each), time) for each, time in zip(resolved, times, strict=True)]
    return SubmitDated([DatedGroup(*fields) for fields in dated], *key)


async def with_resolved_dependencies(
    node: NodeParts, group: JobGroup, dependencies_by_id: dict[int, Dependency]
) -> LinkedGroup:
    """Returns the group as a `LinkedGroup`, with the outcomes of its finished dependencies and
    without a logical time."""
    if not isinstance(group, LinkedGroup):
        fields = (getattr(group, name) for name in JobGroup.__struct_fields__)
        return LinkedGroup(*fields)
    if isinstance(group, DatedGroup):
        group = LinkedGroup(*astuple(group)[:-1])
    if not group.depends_on:
        return group
    for position, each in enumerate(group.depends_on):
        if each.job_id not in dependencies_by_id:
            dependencies_by_id[each.job_id] = await resolve_dependency(node, each.job_id, position)
    return replace(
        group, depends_on=tuple(dependencies_by_id[each.job_id] for each in group.depends_on)
    )


async def resolve_dependency(node: NodeParts, job_id: int, position: int) -> Dependency:
    try:
        view = await find_job_on_any_node(node, job_id)
    except ProblemError as problem:
        raise ProblemError(
            "validation", problem.detail, pointer=f"/depends_on/{position}"
        ) from None
    if not lifecycle.is_finished(view.state):
        return Dependency(job_id)
    status = lifecycle.STATUS[view.state]
    if status == "skipped":
        return Dependency(job_id, status, view.error_message)
    reason = cause_text(job_id, status, view.error_type, view.error_message)
    return Dependency(job_id, status, reason)
