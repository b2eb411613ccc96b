"""Converts a schedule's follow-up jobs and requirements (keys, locks, resources) from the request
to the command."""

from typing import Any

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import escape_plaintext
from cluster.machine.commands import PutLinkedSchedule, PutSchedule
from cluster.machine.stored.jobs.rows import Callback, Needs
from cluster.machine.stored.schedules.commands import PutPipelineSchedule
from cluster.machine.stored.schedules.rows import ScheduledWorkflow
from cluster.machine.views import ScheduleView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.jobs.request_to_job_groups import callback_of, locks_keys_and_notes
from quorate.wire import schedules as wire

Links = tuple[Callback | None, Callback | None, Needs | None]
WithRunIndex = PutPipelineSchedule | ScheduleView


def links_of(definition: PutSchedule | ScheduleView) -> Links:
    """Returns the definition's `on_success`, `on_failure` and requirements."""
    if isinstance(definition, PutLinkedSchedule | ScheduleView):
        return definition.on_success, definition.on_failure, definition.needs
    return None, None, None


def workflow_of(definition: PutSchedule | ScheduleView) -> ScheduledWorkflow | None:
    return definition.workflow if isinstance(definition, WithRunIndex) else None


def keep_runs_of(definition: PutSchedule | ScheduleView) -> int:
    return definition.keep_runs if isinstance(definition, WithRunIndex) else 0


def max_active_runs_of(definition: PutSchedule | ScheduleView) -> int:
    return definition.max_active_runs if isinstance(definition, WithRunIndex) else 0


def depends_on_past(definition: PutSchedule | ScheduleView) -> bool:
    return isinstance(definition, WithRunIndex) and definition.depends_on_past


def with_callbacks_and_requirements(
    node: NodeParts, put: PutSchedule, request: wire.ScheduleRequest, stored: ScheduleView | None
) -> PutSchedule:
    """Adds the request's follow-up jobs and requirements to the command. Raises ProblemError."""
    settings = node.settings
    on_success = callback_of(request.on_success, "/on_success", settings)
    on_failure = callback_of(request.on_failure, "/on_failure", settings)
    needs = locks_keys_and_notes(request)
    if on_success is None and on_failure is None and needs is None:
        return put
    if stored is not None:
        on_success = _keep_creator(on_success, stored.on_success)
        on_failure = _keep_creator(on_failure, stored.on_failure)
    fields: dict[str, Any] = {name: getattr(put, name) for name in PutSchedule.__struct_fields__}
    return PutLinkedSchedule(**fields, on_success=on_success, on_failure=on_failure, needs=needs)


def decrypt_schedule(node: NodeParts, view: ScheduleView) -> ScheduleView:
    """Decrypts the payloads of the schedule and its follow-up jobs in place, and returns the
    view."""
    if node.data_keys.is_on:
        view.payload = decrypt_payload(node, view.payload)
        view.on_success = _decrypt_callback(node, view.on_success)
        view.on_failure = _decrypt_callback(node, view.on_failure)
    return view


def _decrypt_callback(node: NodeParts, callback: Callback | None) -> Callback | None:
    return callback and replace(
        callback,
        opening=decrypt_payload(node, callback.opening),
        on_success=_decrypt_callback(node, callback.on_success),
        on_failure=_decrypt_callback(node, callback.on_failure),
    )


def _keep_creator(callback: Callback | None, stored: Callback | None) -> Callback | None:
    """Returns the stored follow-up job if the new one differs only in its creator, else the new
    one."""
    return stored if _without_creator(callback) == _without_creator(stored) else callback


def _without_creator(callback: Callback | None) -> Callback | None:
    if callback is None:
        return None
    return replace(
        callback,
        spec=callback.spec.with_creator(None),
        opening=escape_plaintext(callback.opening),
        on_success=_without_creator(callback.on_success),
        on_failure=_without_creator(callback.on_failure),
    )
