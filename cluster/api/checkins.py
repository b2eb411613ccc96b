"""/v1/checkins: heartbeat monitoring for work that runs outside the cluster, such as cron jobs.

The work reports to a secret URL that needs no API key: `backup.sh && curl -fsS
.../v1/checkins/...`.
"""

from __future__ import annotations

import hmac
import secrets
from typing import Annotated, Any

from msgspec import Meta

from cluster.actors.payloads.encryption_envelopes import KEY_DELETED_TEXT
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.quota_enforcement import TRIGGER_RESOURCES_MAX, require_below_count_limit
from cluster.api.access.role_permissions import OPEN, OPERATE_TENANT, READ_TENANT
from cluster.api.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, ReadQuery, Routes
from cluster.api.errors import ProblemError
from cluster.api.job_rendering import seconds_or_none, time_field
from cluster.api.jobs.job_options import to_ms
from cluster.api.jobs.name_validation import validation_error
from cluster.api.jobs.write_route_helpers import propose
from cluster.api.pagination import NamesQuery, page_of_rows, row_named_in_url
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.checkins import (
    MESSAGE_CHARACTERS_MAX,
    Checkin,
    CheckinSignal,
    DeleteCheckin,
    HearCheckin,
    PutCheckin,
    checkins,
)
from cluster.policy.next_expected_checkin import expected_ms
from cluster.policy.timing import TimingError
from quorate.wire.base import Page
from quorate.wire.checkins import CheckinRequest, CheckinView
from quorate.wire.parsing.job_fields import AddressName, Label
from quorate.wire.parsing.text_encodings import encoding_of

SECRET_BYTES = 18
EARLY_PERIOD_DIVISOR = 4  # A ping up to 1/4 of the period early counts for the upcoming run.
REPEAT_WINDOW_MS = 1_000

routes = Routes("checkins", cells=Cells.NAMED)
ITEM_ROUTE: dict[str, Any] = {
    "path": "/v1/checkins/{name}",
    "path_parameters": {"name": AddressName},
}
Ending = Annotated[
    str,
    Meta(
        pattern=r"^(start|fail|[0-9]{1,3})$",
        description="`start`, `fail` or the exit code: 0 is a success.",
    ),
]


class PingQuery(Query, forbid_unknown_fields=True, frozen=True):
    """The query of a GET that writes. It is not a `ReadQuery`, so the leader answers it."""


def _answer(call: ApiRequest[Any, Any], row: Checkin) -> CheckinView:
    trigger, planner = row.plan.triggers[0], call.services.planner
    return CheckinView(
        without_tenant(row.name), row.condition(planner.now_ms), time_field(row.due_ms),
        time_field(row.heard_ms), _path(row) if PRINCIPAL.get().may(OPERATE_TENANT) else None,
        trigger.cron or None, seconds_or_none(trigger.every_ms), row.plan.timezone,
        row.grace_ms / 1000, seconds_or_none(row.longest_ms), row.note, time_field(row.began_ms),
        seconds_or_none(row.took_ms), row.message if PRINCIPAL.get().sees_payloads else "",
        row.version, time_field(row.changed_ms),
    )  # fmt: skip


def _path(row: Checkin) -> str:
    return f"/v1/checkins/{row.name}/{row.secret}"


@routes.add("GET", "/v1/checkins", "List the check-ins by name", need=READ_TENANT)
async def list_checkins(call: ApiRequest[None, NamesQuery]) -> Page[CheckinView]:
    table = checkins(call.services.raft.state)
    return await page_of_rows(call, table, lambda row: _answer(call, row))


@routes.add("GET", summary="Show a check-in", need=READ_TENANT, **ITEM_ROUTE)
async def get_checkin(call: ApiRequest[None, ReadQuery]) -> CheckinView:
    return _answer(call, row_named_in_url(call, checkins(call.services.raft.state)))


@routes.add("PUT", summary="Create or replace a check-in", need=OPERATE_TENANT, **ITEM_ROUTE)
async def put_checkin(call: ApiRequest[CheckinRequest, Query]) -> CheckinView:
    """A replaced check-in keeps its URL. To get a new URL, delete the check-in first."""
    request, name, planner = call.body, with_tenant(call.path("name")), call.services.planner
    table = checkins(call.services.raft.state)
    require_below_count_limit("checkins", name, table.by_name, TRIGGER_RESOURCES_MAX)
    every_ms = to_ms(request.every_seconds) if request.every_seconds is not None else 0
    plan = TimingPlan((Trigger(request.schedule or "", every_ms),), timezone=request.timezone)
    try:
        plan, _ = await planner.plan_put(plan, name, planner.now_ms)
    except TimingError as error:
        raise validation_error(error.field, str(error)) from None
    row = Checkin(
        name, secrets.token_urlsafe(SECRET_BYTES), plan, to_ms(request.grace_seconds),
        0 if request.longest_seconds is None else to_ms(request.longest_seconds), request.note,
        _next_ms(call, plan, name, planner.now_ms),
    )  # fmt: skip
    await propose(call.services, PutCheckin(row))
    return _answer(call, row_named_in_url(call, table))


@routes.add("DELETE", summary="Delete a check-in", need=OPERATE_TENANT, **ITEM_ROUTE)
async def delete_checkin(call: ApiRequest[None, Query]) -> None:
    await propose(call.services, DeleteCheckin(with_tenant(call.path("name"))))


def _next_ms(call: ApiRequest[Any, Any], plan: TimingPlan, name: str, after_ms: int) -> int:
    return expected_ms(plan, name, after_ms, call.services.planner.calendars)


# -- what it tells -------------------------------------------------------------------------------

SIGNAL_ROUTE_OPTIONS: dict[str, Any] = {"need": OPEN, "problems": ("unknown_checkin",)}
PING_PATH = "/v1/checkins/{name}/{secret}"
PATH_PARAMETERS = {"name": AddressName, "secret": Label}


@routes.add(
    "GET",
    PING_PATH,
    "Report a successful run",
    path_parameters=PATH_PARAMETERS,
    **SIGNAL_ROUTE_OPTIONS,
)
async def hear_success(call: ApiRequest[None, PingQuery]) -> None:
    """The URL is the check-in's `path`. HEAD has the same effect."""
    await _record_ping(call, "success")


@routes.add(
    "POST",
    PING_PATH,
    "Report a successful run, with a message",
    path_parameters=PATH_PARAMETERS,
    decodes=False,
    **SIGNAL_ROUTE_OPTIONS,
)
async def hear_text(call: ApiRequest[None, Query]) -> None:
    """The end of the body is stored as the check-in's message."""
    await _record_ping(call, "success")


@routes.add(
    "GET", f"{PING_PATH}/{{ending}}", "Report the start or end of a run",
    path_parameters={**PATH_PARAMETERS, "ending": Ending}, **SIGNAL_ROUTE_OPTIONS,
)  # fmt: skip
async def hear_ending(call: ApiRequest[None, PingQuery]) -> None:
    """Records the start or the end of a run. For example, `backup.sh; curl -fsS .../$?` reports the
    exit code."""
    await _record_ping(call, _signal(call.path("ending")))


@routes.add(
    "POST", f"{PING_PATH}/{{ending}}", "Report the start or end of a run, with a message",
    path_parameters={**PATH_PARAMETERS, "ending": Ending}, decodes=False, **SIGNAL_ROUTE_OPTIONS,
)  # fmt: skip
async def hear_ending_text(call: ApiRequest[None, Query]) -> None:
    """The end of the body is stored as the check-in's message."""
    await _record_ping(call, _signal(call.path("ending")))


def _signal(ending: str) -> CheckinSignal:
    if ending == "start":
        return "start"
    return "success" if ending.isdecimal() and not int(ending) else "failure"


async def _record_ping(call: ApiRequest[None, Any], signal: CheckinSignal) -> None:
    """Records a ping. The name and the secret in the URL authorise it, for any tenant."""
    row = checkins(call.services.raft.state).find(call.path("name"))
    sent_secret = call.path("secret").encode(errors="replace")
    secret = "" if row is None else call.services.data_keys.decrypt_text(row.secret)
    if (
        row is None
        or secret == KEY_DELETED_TEXT.decode()
        or not hmac.compare_digest(secret.encode(), sent_secret)
    ):
        raise ProblemError(
            "unknown_checkin",
            "no check-in has this address: check the URL that the program reports to",
        )
    now_ms = call.services.planner.now_ms
    text = call.raw.decode(encoding_of(call.raw), "replace").strip()  # The signal matters more.
    is_repeated = signal == "success" and not (row.began_ms or row.failed or text or row.message)
    if is_repeated and 0 <= now_ms - row.heard_ms < REPEAT_WINDOW_MS:
        return  # Drop rapid repeats, which would fill the log.
    due_ms = _due_ms(call, row, signal, now_ms)
    text = text[-MESSAGE_CHARACTERS_MAX:]
    await propose(call.services, HearCheckin(row.name, signal, due_ms, text))


def _due_ms(call: ApiRequest[Any, Any], row: Checkin, signal: CheckinSignal, now_ms: int) -> int:
    """Returns when the next ping is due. A slightly early ping counts for the upcoming run, because
    clocks differ."""
    if row.began_ms and signal == "start":
        return row.due_ms  # The previous run should have ended by then.
    next_ms = _next_ms(call, row.plan, row.name, now_ms)
    if row.plan.triggers[0].every_ms:
        return next_ms
    if row.began_ms and signal != "start":
        return row.due_ms if row.due_ms > now_ms else next_ms
    after_ms = _next_ms(call, row.plan, row.name, next_ms)
    is_early = next_ms - now_ms <= min(row.grace_ms, (after_ms - next_ms) // EARLY_PERIOD_DIVISOR)
    return after_ms if is_early else next_ms
