"""A schedule's version in headers: `ETag`, `If-Match` and `If-None-Match`."""

from typing import Annotated

from aiohttp import web
from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.api.http.endpoint_framework import Header
from cluster.machine import views
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.views import ScheduleView
from cluster.services.base.errors import ProblemError
from cluster.services.schedules.create_and_update import VersionPrecondition

IF_MATCH = Header(
    "If-Match",
    'The expected version, such as "3". If the schedule has another version, nothing is changed.',
    Annotated[str, Meta(pattern=r'^(\*|(W/)?"?(?!0+"?$)[0-9]{1,10}"?)$')],
)
ETAG = Header("ETag", "The version of the schedule, for If-Match.")


def etag(view: ScheduleView) -> dict[str, str]:
    return {"ETag": f'"{view.version}"'}


def precondition_of(request: web.Request) -> VersionPrecondition:
    """Parses the precondition headers. Raises ProblemError for a malformed If-Match."""
    must_be_new = request.headers.get("If-None-Match", "").strip() == "*"
    text = request.headers.get("If-Match")
    if text is None:
        return VersionPrecondition(must_be_new=must_be_new)
    if text.strip() == "*":
        return VersionPrecondition(must_exist=True, must_be_new=must_be_new)
    digits = text.strip().removeprefix("W/").strip('"')
    is_number = digits.isascii() and digits.isdigit() and len(digits) <= len(str(COUNT_MAX))
    if not (is_number and int(digits)):
        raise ProblemError("validation", 'If-Match takes the version of a schedule, like "3", or *')
    return VersionPrecondition(int(digits), must_exist=True, must_be_new=must_be_new)


def checked_version(node: NodeParts, request: web.Request, schedule_id: str) -> int:
    """Checks the precondition and returns the version for the command to check again, or 0 for any
    version. Raises the problem `version_mismatch`."""
    condition = precondition_of(request)
    condition.check(views.schedule(node.raft.state, schedule_id))
    return condition.version
