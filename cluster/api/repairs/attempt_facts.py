"""Reads what a job's attempts have left: their use of the public id, and the last error."""

from __future__ import annotations

from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.actors.services_for_api import Services
from cluster.api.access.payload_redaction import visible_error
from cluster.api.access.response_decryption import decrypted_text
from cluster.machine.views import JobView
from quorate.wire.workers import BUILT_IN_TASKS

ERROR_CHARACTERS_MAX = 300


def public_id_marks(view: JobView) -> list[str]:
    """Returns the marks of a job whose public id a new job would replace. A lost attempt could
    not report. A built-in task never reports, so its loss adds no fact."""
    if any(use.read_public_id for use in view.uses):
        return ["key_read"]
    is_lost = any(attempt.outcome == "lost" for attempt in view.attempts or ())
    return ["key_unknown"] if is_lost and view.spec.name not in BUILT_IN_TASKS else []


def error_text(error_type: str, message: str) -> str | None:
    """The caller may be allowed to see only the type."""
    text = ": ".join(filter(None, (error_type, visible_error(message))))
    return text[:ERROR_CHARACTERS_MAX] or None


def last_error(services: Services, view: JobView) -> str | None:
    try:
        return error_text(view.error_type, decrypted_text(services, view.error_message))
    except DataKeyMissing:
        return error_text(view.error_type, "")
