"""The header with which a request for one job asks for an undo record, and learns its id."""

from typing import Annotated, Any

from msgspec import Meta

from cluster.api.http.endpoint_framework import ApiRequest, Header
from cluster.services.base.errors import ProblemError
from cluster.services.undo.covered_jobs import describe_ids
from cluster.services.undo.records import UndoHandle, open_undo

UNDO = Header("X-Quorate-Undo", "For one hour, `POST /v1/undo/` with this id reverses the request.")
UNDO_REQUEST_HEADER = Header(
    UNDO.name,
    "Send 0 to make the request undoable, or the id from an earlier response to add to that undo.",
    Annotated[str, Meta(pattern="^[0-9]{1,16}$")],
)


async def open_undo_if_requested(
    call: ApiRequest[Any, Any], action: str, job_id: int
) -> UndoHandle:
    """Creates an undo record for a single-job operation if the request's header asks for one. This
    is opt-in, because it costs an extra log entry."""
    header_value = call.request.headers.get(UNDO.name)
    if header_value is not None and not (
        header_value.isascii() and header_value.isdigit() and len(header_value) <= 16
    ):
        raise ProblemError(
            "validation",
            f"the header {UNDO.name} must be 0 to make the request undoable, or the undo id from "
            "an earlier response to add the request to that undo",
        )
    jobs = int(header_value is not None)
    return await open_undo(call.node, action, jobs, header_value, describe_ids([job_id]))


def undo_headers(undo: UndoHandle) -> dict[str, str] | None:
    return {UNDO.name: str(undo.id)} if undo.id else None
