"""Reads what a job's attempts have left: their use of the public id, and the last error."""

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.views import JobView
from cluster.services.access.decryption import decrypted_text
from cluster.services.access.payload_redaction import visible_error
from quorate.wire.workers import BUILT_IN_TASKS

ERROR_CHARACTERS_MAX = 300


def public_id_marks(state: State, view: JobView) -> list[str]:
    """Returns the marks of a job whose public id a new job would replace. A lost attempt could
    not report. A built-in task never reports, so its loss adds no fact."""
    if any(use.read_public_id for use in view.uses):
        return ["key_read"]
    is_lost = any(attempt.outcome == "lost" for attempt in view.attempts or ())
    is_unknown = is_lost or _was_cancelled_unreported(state, view)
    return ["key_unknown"] if is_unknown and view.spec.name not in BUILT_IN_TASKS else []


def _was_cancelled_unreported(state: State, view: JobView) -> bool:
    """A polling worker reports a read only with an outcome, which a cancelled attempt lacks. The
    protocol of a worker that has left is not known."""
    if view.state != lifecycle.CANCELLED or not view.attempt:
        return False
    if any(each.number == view.attempt for each in view.attempts or ()):
        return False
    worker = state.tables.workers.get(view.worker_id)
    return worker is None or worker.spec.protocol == "poll"


def error_text(error_type: str, message: str) -> str | None:
    """The caller may be allowed to see only the type."""
    text = ": ".join(filter(None, (error_type, visible_error(message))))
    return text[:ERROR_CHARACTERS_MAX] or None


def last_error(node: NodeParts, view: JobView) -> str | None:
    try:
        return error_text(view.error_type, decrypted_text(node, view.error_message))
    except DataKeyMissing:
        return error_text(view.error_type, "")
