"""Lets events that rules have handled make room for new events, from feature level 13 on.

An event is kept for its ttl in case a workflow step or a durable function waits for it later. If
the event has started a rule's job, and nothing has ever waited for its topic, its work is most
likely done. When the table of events is full, the oldest such events are dropped.
"""

from cluster.machine.base.feature_levels import LEVEL_13
from cluster.machine.reducers.durable.event_retention import is_topic_awaited, tenant_of
from cluster.machine.reducers.workflows.expected_events import is_expected
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.event_backlogs import (
    BACKLOG_PREFIX,
    Backlogs,
    DroppedTopics,
    WorkflowTopics,
)
from cluster.machine.stored.hooks.rows import HandledEvent
from cluster.machine.stored.hooks.tables import PREFIX
from cluster.machine.stored.workflows.rows import Workflow


def protect_topics(state: State, flow: Workflow) -> None:
    """Keep the events of the topics that this workflow waits for, now or in a later step."""
    for plan in flow.plans:
        if plan.wait is not None and (name := plan.wait.event):
            state.tables[WorkflowTopics].add(name, tenant_of(state, name))


def _is_awaited(state: State, name: str) -> bool:
    tenant = tenant_of(state, name)
    return is_topic_awaited(state, name) or state.tables[WorkflowTopics].has(name, tenant)


def mark_for(state: State, name: str, payload_bytes: int) -> HandledEvent | None:
    """Return the mark for a new event that has started jobs, or None if the event must stay. A name
    is dropped as a whole, so its earlier events must have been handled, too."""
    events = state.tables.events
    if state.level < LEVEL_13 or _is_awaited(state, name):
        return None
    if name in events.by_name and name not in events.handled.by_name:
        return None
    return HandledEvent(name, tenant_of(state, name), payload_bytes)


def evict_one(state: State, new_name: str) -> bool:
    """Drop the events of one name to make room for `new_name`, unless something has begun to wait
    for their topic. Return False if there is no candidate left."""
    tables = state.tables
    name = tables.events.handled.next_to_evict(tenant_of(state, new_name))
    if name is None:
        return False
    if _is_awaited(state, name) or is_expected(state, tables.events.by_name[name]):
        tables.events.handled.drop(name)
        return True
    state.timers.forget_key(PREFIX + name, tables.events.by_name[name].expires_ms)
    tables.events.drop(name)
    if (backlog := tables[Backlogs].by_name.get(name)) is not None:
        state.timers.forget_key(BACKLOG_PREFIX + name, backlog.check_ms)
        tables[Backlogs].drop(name)
        tables[DroppedTopics].add(name, backlog.tenant, backlog.events[-1].before_job)
    return True
