"""Stores check-ins and their pings: heartbeats of work that runs outside the cluster.

The work reports to a secret URL that needs no API key: `backup.sh && curl -fsS
.../v1/checkins/...`.
"""

import hmac
import secrets
from functools import partial

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import KEY_DELETED_TEXT
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.reducers.alerts.checkins import checkins
from cluster.machine.stored.alerts.commands import DeleteCheckin, HearCheckin, PutCheckin
from cluster.machine.stored.alerts.rows import MESSAGE_CHARACTERS_MAX, Checkin, CheckinSignal
from cluster.policy.next_expected_checkin import expected_ms
from cluster.policy.timing import TimingError
from cluster.services.access.named_rows import named_row, page_of_rows
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.quota_enforcement import (
    TRIGGER_RESOURCES_MAX,
    require_below_count_limit,
)
from cluster.services.access.role_permissions import OPERATE_TENANT
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.times import time_field, to_ms
from cluster.services.jobs.rendering import seconds_or_none
from quorate.wire.base import Page
from quorate.wire.checkins import CheckinRequest, CheckinView
from quorate.wire.parsing.text_encodings import encoding_of

SECRET_BYTES = 18
EARLY_PERIOD_DIVISOR = 4  # A ping up to 1/4 of the period early counts for the upcoming run.
REPEAT_WINDOW_MS = 1_000


def _checkin_view(node: NodeParts, row: Checkin) -> CheckinView:
    trigger, planner = row.plan.triggers[0], node.planner
    return CheckinView(
        name=without_tenant(row.name),
        state=row.condition(planner.now_ms),
        expected_at=time_field(row.due_ms),
        heard_at=time_field(row.heard_ms),
        path=_path(row) if PRINCIPAL.get().may(OPERATE_TENANT) else None,
        schedule=trigger.cron or None,
        every_seconds=seconds_or_none(trigger.every_ms),
        timezone=row.plan.timezone,
        grace_seconds=row.grace_ms / 1000,
        longest_seconds=seconds_or_none(row.longest_ms),
        note=row.note,
        began_at=time_field(row.began_ms),
        took_seconds=seconds_or_none(row.took_ms),
        message=row.message if PRINCIPAL.get().sees_payloads else "",
        version=row.version,
        changed_at=time_field(row.changed_ms),
    )


def _path(row: Checkin) -> str:
    return f"/v1/checkins/{row.name}/{row.secret}"


async def list_checkins(node: NodeParts, query: NamesQuery) -> Page[CheckinView]:
    return await page_of_rows(node, query, checkins(node.raft.state), partial(_checkin_view, node))


def get_checkin(node: NodeParts, name: str) -> CheckinView:
    return _checkin_view(node, named_row(name, checkins(node.raft.state)))


async def put_checkin(node: NodeParts, name: str, request: CheckinRequest) -> CheckinView:
    """Creates or replaces a check-in. The reducer keeps the secret of a replaced one."""
    stored_name = with_tenant(name)
    planner = node.planner
    table = checkins(node.raft.state)
    require_below_count_limit("checkins", stored_name, table.by_name, TRIGGER_RESOURCES_MAX)
    every_ms = to_ms(request.every_seconds) if request.every_seconds is not None else 0
    plan = TimingPlan((Trigger(request.schedule or "", every_ms),), timezone=request.timezone)
    try:
        plan, _ = await planner.plan_put(plan, stored_name, planner.now_ms)
    except TimingError as error:
        raise validation_error(error.field, str(error)) from None
    row = Checkin(
        name=stored_name,
        secret=secrets.token_urlsafe(SECRET_BYTES),
        plan=plan,
        grace_ms=to_ms(request.grace_seconds),
        longest_ms=0 if request.longest_seconds is None else to_ms(request.longest_seconds),
        note=request.note,
        due_ms=_next_ms(node, plan, stored_name, planner.now_ms),
    )
    await propose(node, PutCheckin(row))
    return get_checkin(node, name)


async def delete_checkin(node: NodeParts, name: str) -> None:
    await propose(node, DeleteCheckin(with_tenant(name)))


def _next_ms(node: NodeParts, plan: TimingPlan, name: str, after_ms: int) -> int:
    return expected_ms(plan, name, after_ms, node.planner.calendars)


async def record_ping(
    node: NodeParts, name: str, sent_secret: str, message: bytes, signal: CheckinSignal
) -> None:
    """Records a ping. The name and the secret in the URL authorise it, for any tenant."""
    row = checkins(node.raft.state).find(name)
    secret = "" if row is None else node.data_keys.decrypt_text(row.secret)
    if (
        row is None
        or secret == KEY_DELETED_TEXT.decode()
        or not hmac.compare_digest(secret.encode(), sent_secret.encode(errors="replace"))
    ):
        raise ProblemError(
            "unknown_checkin",
            "no check-in has this address: check the URL that the program reports to",
        )
    now_ms = node.planner.now_ms
    text = message.decode(encoding_of(message), "replace").strip()  # The signal matters more.
    is_repeated = signal == "success" and not (row.began_ms or row.failed or text or row.message)
    if is_repeated and 0 <= now_ms - row.heard_ms < REPEAT_WINDOW_MS:
        return  # Drop rapid repeats, which would fill the log.
    due_ms = _due_ms(node, row, signal, now_ms)
    text = text[-MESSAGE_CHARACTERS_MAX:]
    await propose(node, HearCheckin(row.name, signal, due_ms, text))


def _due_ms(node: NodeParts, row: Checkin, signal: CheckinSignal, now_ms: int) -> int:
    """Returns when the next ping is due. A slightly early ping counts for the upcoming run, because
    clocks differ."""
    if row.began_ms and signal == "start":
        return row.due_ms  # The previous run should have ended by then.
    next_ms = _next_ms(node, row.plan, row.name, now_ms)
    if row.plan.triggers[0].every_ms:
        return next_ms
    if row.began_ms and signal != "start":
        return row.due_ms if row.due_ms > now_ms else next_ms
    after_ms = _next_ms(node, row.plan, row.name, next_ms)
    is_early = next_ms - now_ms <= min(row.grace_ms, (after_ms - next_ms) // EARLY_PERIOD_DIVISOR)
    return after_ms if is_early else next_ms
