"""Parses, stores and shows the limits and circuit breakers of queues, tasks and keys.

A limit on a key applies to each of its values separately, and a limit on one value overrides it.
"""

from datetime import datetime
from functools import partial
from typing import Any, TypedDict, Unpack

import msgspec
from msgspec import UNSET

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.reducers import pagination as pages
from cluster.machine.stored.limits.commands import SetBreaker, SetLimit
from cluster.machine.stored.limits.rows import (
    NO_RATE,
    PROBE_MS,
    Budget,
    Limit,
    LimitField,
    LimitSubject,
    Rate,
)
from cluster.machine.stored.limits.tables.limits import rate_of, rate_text
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.decoding import encode_json
from cluster.services.base.list_search import SearchText, searched
from cluster.services.base.name_validation import validation_error
from cluster.services.base.named_writes import refuse_overwrite, write_lock
from cluster.services.base.pagination import make_cursor, parse_cursor
from cluster.services.base.parameters import PageQuery
from cluster.services.base.times import time_field
from cluster.services.limits.budgets import (
    budget_fields,
    budget_from,
    replaced_budget,
    spending_fields,
)
from cluster.services.limits.declared_limits import declared_limit_views
from quorate.wire.base import Page
from quorate.wire.limits import (
    ADAPTIVE_NEEDS_CONCURRENCY,
    BUDGET_OPTIONS_NEED_BUDGET,
    NO_BUDGET,
    UNLIMITED,
    BreakerRequest,
    KeyLimitChange,
    LimitChange,
    LimitRequest,
    LimitView,
    Unlimited,
)
from quorate.wire.parsing.rates import count_and_period
from quorate.wire.tasks import NameChange

_decode_cursor_position = msgspec.json.Decoder(tuple[str, str]).decode


def _count_and_period(text: str) -> tuple[int, int]:
    try:
        return count_and_period(text)
    except ValueError as error:
        raise validation_error("/rate", str(error)) from None


def _rate(change: LimitChange, old: Rate) -> Rate | None:
    """Returns the new rate, or None if the request leaves it unchanged. Raises ProblemError."""
    if change.rate is UNSET and change.burst is UNSET:
        return None
    if change.rate is None:
        return NO_RATE
    if change.rate == UNLIMITED:
        if change.burst:
            raise validation_error("/burst", "an unlimited rate has no burst: leave out `burst`")
        return NO_RATE
    if change.rate is UNSET:
        if not old.count:
            raise validation_error(
                "/burst", "a burst belongs to a rate: give both `burst` and `rate`"
            )
        count, period_ms = old.count, old.period_ms
    else:
        count, period_ms = _count_and_period(change.rate)
    burst = old.burst if change.burst is UNSET else change.burst or 0
    try:
        return rate_of(count, period_ms, burst)
    except ValueError:
        raise validation_error(
            "/burst",
            "at this rate the burst would take more than a year to refill: use a smaller burst",
        ) from None


class ExtraLimitSettings(TypedDict, total=False):
    """Limit settings that apply only to some of queues, tasks and keys, such as a fair-share
    weight. 0 clears a setting, and an omitted setting is unchanged.
    """

    weight: int
    fair_by: str
    breaker: int | Unlimited
    probe_ms: int
    aging_ms: int
    by_deadline: bool
    sticky_by: str
    is_adaptive: bool
    budgets: tuple[Budget, ...] | Unlimited


def breaker_and_adaptive_settings(change: NameChange | KeyLimitChange) -> ExtraLimitSettings:
    settings = ExtraLimitSettings()
    if change.breaker is not UNSET:
        settings["breaker"] = change.breaker or 0
    if change.probe_seconds is not UNSET:
        settings["probe_ms"] = int((change.probe_seconds or 0) * 1000)
    if change.adaptive is not UNSET:
        settings["is_adaptive"] = change.adaptive
    return settings


def _budget_settings(
    node: NodeParts, subject: LimitSubject, body: LimitRequest | KeyLimitChange
) -> ExtraLimitSettings:
    """Raises ProblemError."""
    if isinstance(body.budget, str) and body.budget not in (UNLIMITED, NO_BUDGET):
        defaults = replaced_budget(node.raft.state, subject)
        return {"budgets": (budget_from(body.budget, body.timezone, body.when_spent, defaults),)}
    if body.timezone or body.when_spent:
        raise validation_error("/budget", BUDGET_OPTIONS_NEED_BUDGET)
    if body.budget == UNLIMITED:
        return {"budgets": UNLIMITED}
    return {} if body.budget is UNSET else _without_budget(node, subject)


def _without_budget(node: NodeParts, subject: LimitSubject) -> ExtraLimitSettings:
    has_budget = "budget" in views.limit(node.raft.state, subject).fields
    return {"budgets": ()} if has_budget else {}


def has_limit(node: NodeParts, subject: LimitSubject) -> bool:
    """Returns whether an operator has set a limit. Pauses and declared limits do not count."""
    limit = views.limit(node.raft.state, subject)
    return bool(limit.fields or limit.weight)


def limit_command(
    node: NodeParts,
    subject: LimitSubject,
    change: LimitChange,
    **extra_settings: Unpack[ExtraLimitSettings],
) -> SetLimit | None:
    """Builds the `SetLimit` command, or returns None if nothing is set. Raises ProblemError."""
    old = views.limit(node.raft.state, subject)
    rate = _rate(change, old.rate)
    unlimited = _unlimited_fields(subject, change, extra_settings)
    concurrency = None if change.concurrency == UNLIMITED else change.concurrency
    if "breaker" in unlimited:
        extra_settings["breaker"] = 0
    if "budget" in unlimited:
        extra_settings["budgets"] = ()
    if concurrency == 0:
        raise validation_error(
            "/concurrency",
            "the concurrency limit must be at least 1, because with 0 nothing would ever run: "
            "pause it instead",
        )
    if extra_settings.get("probe_ms") and not extra_settings.get("breaker", old.breaker):
        raise validation_error(
            "/probe_seconds", "probe_seconds needs a circuit breaker: set `breaker` too"
        )
    if extra_settings.get("is_adaptive"):
        if not (old.concurrency if concurrency is UNSET else concurrency):
            raise validation_error("/adaptive", ADAPTIVE_NEEDS_CONCURRENCY)
    elif "is_adaptive" in extra_settings and concurrency is UNSET and not old.concurrency:
        _require_no_declared_adaptive(node, subject)
    if rate is None and concurrency is UNSET and not extra_settings:
        return None
    max_running = None if concurrency is UNSET else concurrency or 0
    settings: dict[str, Any] = {**extra_settings}
    return SetLimit(*subject, max_running, rate, **settings, unlimited=unlimited)


def _unlimited_fields(
    subject: LimitSubject, change: LimitChange, extra: ExtraLimitSettings
) -> tuple[LimitField, ...]:
    """Code declares no limits for queues, so `unlimited` only removes theirs."""
    given: dict[LimitField, object] = {
        "concurrency": change.concurrency,
        "rate": change.rate,
        "breaker": extra.get("breaker"),
        "budget": extra.get("budgets"),
    }
    names = tuple(name for name, value in given.items() if value == UNLIMITED)
    if not names or subject.kind not in ("task", "key"):
        return ()
    return names


def _require_no_declared_adaptive(node: NodeParts, subject: LimitSubject) -> None:
    if any(each.adaptive for each in declared_limit_views(node, subject)):
        raise validation_error(
            "/adaptive",
            "the code declares this adaptive limit: to override it, give a fixed `concurrency`",
        )


async def set_limit(
    node: NodeParts,
    subject: LimitSubject,
    change: LimitChange,
    **extra_settings: Unpack[ExtraLimitSettings],
) -> Limit:
    """Applies a change to a limit and returns the resulting limit. Raises ProblemError."""
    command = limit_command(node, subject, change, **extra_settings)
    if command is not None:
        await propose(node, command)
    return views.limit(node.raft.state, subject)


def render_limit(node: NodeParts, limit: Limit) -> LimitView:
    running = views.running_count(node.raft.state, limit.subject) if limit.value else None
    scoped = node.raft.state.tables.limits.scoped_subjects(limit.subject)
    breaker, probe_seconds, opened_at = breaker_fields(node, limit)
    return LimitView(
        key=without_tenant(limit.name),
        value=limit.value or None,
        concurrency=limit.concurrency or None,
        rate=rate_text(limit.rate),
        burst=limit.rate.burst or None,
        weight=limit.weight or None,
        paused=bool(limit.paused_ms),
        note=limit.note or None,
        running=running,
        breaker=breaker,
        probe_seconds=probe_seconds,
        breaker_opened_at=opened_at,
        adaptive=limit.is_adaptive,
        current_concurrency=views.adaptive_concurrency(node.raft.state, limit.subject),
        unlimited=[*limit.unlimited],
        declared_limits=declared_limit_views(node, limit.subject),
        **budget_fields(limit),
        **spending_fields(node, [limit.subject, *scoped]),
    )


def breaker_fields(
    node: NodeParts, limit: Limit
) -> tuple[int | None, float | None, datetime | None]:
    """Returns a circuit breaker's failure threshold, probe interval in seconds and opening time."""
    breaker = views.breaker(node.raft.state, limit.subject)
    probe_ms = (limit.probe_ms or PROBE_MS) if limit.breaker else 0
    opened_ms = breaker.opened_ms if breaker is not None else 0
    return limit.breaker or None, probe_ms / 1000 or None, time_field(opened_ms)


class LimitsQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    """`search` reads the key, the value, and the word `paused` of a paused value."""

    search: SearchText = ""


def _searched_text(limit: Limit) -> str:
    state = "paused" if limit.paused_ms else ""
    return f"{without_tenant(limit.name)}: {limit.value} {state}"


async def list_limits(node: NodeParts, query: LimitsQuery) -> Page[LimitView]:
    limit = query.limit
    cursor = query.cursor
    after = parse_cursor(cursor, b"l", _decode_cursor_position) if cursor else ("", "")
    find = searched(
        partial(pages.key_limits, node.raft.state, PRINCIPAL.get().prefix),
        query.search,
        lambda each: (each.name, each.value),
        _searched_text,
    )
    found = await TimeSlicer(node.clock).run(find(after, limit + 1))
    last = found[limit - 1] if len(found) > limit else None
    return Page[LimitView](
        [render_limit(node, each) for each in found[:limit]],
        make_cursor(b"l" + encode_json([last.name, last.value])) if last is not None else None,
    )


def key_limit_view(node: NodeParts, subject: LimitSubject) -> LimitView:
    return render_limit(node, views.limit(node.raft.state, subject))


async def put_key_limit(
    node: NodeParts, subject: LimitSubject, body: LimitRequest, *, may_only_create: bool
) -> LimitView:
    change = LimitChange()
    extra_settings = ExtraLimitSettings()
    if {body.concurrency, body.rate, body.weight, body.breaker} != {None}:
        change = LimitChange(body.concurrency, body.rate, body.burst)
        extra_settings = ExtraLimitSettings(weight=body.weight or 0, breaker=body.breaker or 0)
        extra_settings["probe_ms"] = int((body.probe_seconds or 0) * 1000)
        extra_settings["is_adaptive"] = body.adaptive
    async with write_lock(node, "limit", subject.name, subject.value):
        if has_limit(node, subject):
            refuse_overwrite(may_only_create, "a limit for this key")
        if body.budget is not None:
            extra_settings.update(_budget_settings(node, subject, body))
        limit = await set_limit(node, subject, change, **extra_settings)
    return render_limit(node, limit)


async def change_key_limit(
    node: NodeParts, subject: LimitSubject, change: KeyLimitChange, *, may_only_create: bool
) -> LimitView:
    extra_settings = breaker_and_adaptive_settings(change)
    if change.weight is not UNSET:
        extra_settings["weight"] = change.weight or 0
    async with write_lock(node, "limit", subject.name, subject.value):
        if has_limit(node, subject):
            refuse_overwrite(may_only_create, "a limit for this key")
        extra_settings.update(_budget_settings(node, subject, change))
        limit = await set_limit(node, subject, change, **extra_settings)
    return render_limit(node, limit)


async def set_key_paused(
    node: NodeParts, subject: LimitSubject, *, paused: bool, note: str = ""
) -> LimitView:
    await propose(node, SetLimit(*subject, paused=paused, note=note))
    return key_limit_view(node, subject)


async def set_key_breaker(
    node: NodeParts, subject: LimitSubject, request: BreakerRequest
) -> LimitView:
    await propose(node, SetBreaker("key", subject.name, subject.value, request.open, request.note))
    return key_limit_view(node, subject)


async def remove_key_limit(node: NodeParts, subject: LimitSubject) -> None:
    cleared_settings = ExtraLimitSettings(weight=0, breaker=0, probe_ms=0)
    cleared_settings.update(_without_budget(node, subject))
    await set_limit(node, subject, LimitChange(None, None, None), **cleared_settings)
