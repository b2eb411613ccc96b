"""/v1/limits: the routes that show, set and pause the limits of keys."""

from typing import Any

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Empty, Routes
from cluster.api.http.named_writes import IF_NONE_MATCH, only_creates
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.services.access.role_permissions import OPERATE, READ_TENANT
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.base.parameters import Query
from cluster.services.limits import settings as service
from cluster.services.limits.settings import LimitsQuery
from quorate.wire.base import Page
from quorate.wire.limits import (
    KeyLimitChange,
    KeyPauseRequest,
    LimitRequest,
    LimitView,
)
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX, PrintableLabel

routes = Routes("limits", {"key": PrintableLabel, "value": PrintableLabel}, cells=Cells.EACH)


def subject_from_url(call: ApiRequest[Any, Any]) -> LimitSubject:
    """Returns the key and value in the URL as a `LimitSubject`. Raises ProblemError if invalid."""
    match = call.request.match_info
    key, value = match["key"], match.get("value", "")
    for text in (key, value):
        check_label(text, "")
        if len(text) > LABEL_CHARACTERS_MAX:
            raise validation_error(
                "",
                "the name or value of a limit key is too long: each may have at most "
                f"{LABEL_CHARACTERS_MAX} characters",
            )
    return LimitSubject("key", with_tenant(key), value)


@routes.add("GET", "/v1/limits", "List the limits of keys", need=READ_TENANT)
async def list_limits(call: ApiRequest[None, LimitsQuery]) -> Page[LimitView]:
    return await service.list_limits(call.node, call.query)


@routes.add(
    "POST",
    "/v1/limits/{key}/{value}/pause",
    "Pause the jobs with this key value; running jobs continue",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
)
async def pause_key(call: ApiRequest[KeyPauseRequest, Query]) -> LimitView:
    return await service.set_key_paused(
        call.node, subject_from_url(call), paused=True, note=call.body.note
    )


@routes.add(
    "POST",
    "/v1/limits/{key}/{value}/resume",
    "Resume the jobs with this key value",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
)
async def resume_key(call: ApiRequest[Empty, Query]) -> LimitView:
    return await service.set_key_paused(call.node, subject_from_url(call), paused=False)


@routes.add(
    "GET",
    "/v1/limits/{key}",
    "Show the limit of each value of a key",
    need=READ_TENANT,
)
async def show_limit(call: ApiRequest[None, Query]) -> LimitView:
    return service.key_limit_view(call.node, subject_from_url(call))


@routes.add(
    "PUT",
    "/v1/limits/{key}",
    "Limit the jobs of each value of a key",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
    headers=(IF_NONE_MATCH,),
    needs_idempotency=True,
    problems=("version_mismatch",),
)
async def put_limit(call: ApiRequest[LimitRequest, Query]) -> LimitView:
    return await service.put_key_limit(
        call.node, subject_from_url(call), call.body, may_only_create=only_creates(call)
    )


@routes.add(
    "PATCH",
    "/v1/limits/{key}",
    "Change some of the limits of each value of a key",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
    headers=(IF_NONE_MATCH,),
    needs_idempotency=True,
    problems=("version_mismatch",),
)
async def change_limit(call: ApiRequest[KeyLimitChange, Query]) -> LimitView:
    return await service.change_key_limit(
        call.node, subject_from_url(call), call.body, may_only_create=only_creates(call)
    )


@routes.add(
    "DELETE",
    "/v1/limits/{key}",
    "Remove the limit that applies to each value of a key",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
    problems=("validation",),
    needs_idempotency=True,
)
async def delete_limit(call: ApiRequest[None, Query]) -> None:
    await service.remove_key_limit(call.node, subject_from_url(call))


@routes.add(
    "GET",
    "/v1/limits/{key}/{value}",
    "Show the limit of one value of a key",
    need=READ_TENANT,
)
async def show_value_limit(call: ApiRequest[None, Query]) -> LimitView:
    return service.key_limit_view(call.node, subject_from_url(call))


@routes.add(
    "PUT",
    "/v1/limits/{key}/{value}",
    "Limit the jobs of one value of a key",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
    headers=(IF_NONE_MATCH,),
    needs_idempotency=True,
    problems=("version_mismatch",),
)
async def put_value_limit(call: ApiRequest[LimitRequest, Query]) -> LimitView:
    return await service.put_key_limit(
        call.node, subject_from_url(call), call.body, may_only_create=only_creates(call)
    )


@routes.add(
    "PATCH",
    "/v1/limits/{key}/{value}",
    "Change some of the limits of one value of a key",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
    headers=(IF_NONE_MATCH,),
    needs_idempotency=True,
    problems=("version_mismatch",),
)
async def change_value_limit(call: ApiRequest[KeyLimitChange, Query]) -> LimitView:
    return await service.change_key_limit(
        call.node, subject_from_url(call), call.body, may_only_create=only_creates(call)
    )


@routes.add(
    "DELETE",
    "/v1/limits/{key}/{value}",
    "Remove the limit of one value of a key",
    cells=Cells.ALL_FOR_KEY,
    need=OPERATE,
    problems=("validation",),
    needs_idempotency=True,
)
async def delete_value_limit(call: ApiRequest[None, Query]) -> None:
    await service.remove_key_limit(call.node, subject_from_url(call))
