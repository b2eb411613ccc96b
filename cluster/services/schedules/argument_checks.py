"""Refuses a schedule whose every run would fail on its arguments."""

from msgspec import UNSET

from cluster.actors.node_parts import NodeParts
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.argument_checks import require_fitting_payload
from cluster.services.template_filling.filling import decrypted_content
from cluster.services.template_filling.lookup import find, version_of
from cluster.services.template_filling.parameter_checks import require_fitting_parameters
from quorate.wire.parsing.encoded_attributes import ARGUMENT_MARKS
from quorate.wire.schedules import ScheduleRequest


async def require_fitting_arguments(node: NodeParts, request: ScheduleRequest) -> None:
    """Raises ProblemError. A marked payload comes from the task's own code, which has checked it,
    and may belong to a release that is not deployed yet."""
    if request.template is None:
        if request.name is UNSET or request.payload is UNSET:
            return
        if not bytes(request.payload).startswith(ARGUMENT_MARKS):
            require_fitting_payload(
                node, request.name, request.queue or None, request.payload, checks_names=False
            )
        return
    try:
        row = find(node, request.template)
        content = decrypted_content(node, row, version_of(row, request.template_version))
    except ProblemError:
        return  # Building the schedule reports this, with its own wording.
    await require_fitting_parameters(node, content, request.parameters or {})
