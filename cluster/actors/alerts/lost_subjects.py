"""Finds the alerts whose subject has been deleted or has left the code, as after a rename. Such an
alert could never fire again, so it fires for that reason."""

from cluster.actors.alerts.conditions_and_transitions import (
    MetricReading,
    describe_scope,
    is_wildcard,
)
from cluster.machine.reducers.alerts.checkins import checkins
from cluster.machine.reducers.ledgers.sent_events import is_stopped
from cluster.machine.state import State
from cluster.machine.stored.alerts.rows import Alert, Cause, Incident
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.applications.standing import current_versions
from cluster.projections.outcome_counts_for_alerts import TENANT_TASK

LOST = Cause("lost subject")


def lost_subject(state: State, alert: Alert) -> MetricReading | None:
    """Return a reading that says what has become of the alert's subject, or None if it exists."""
    if not alert.subject or is_wildcard(alert.subject) or not (fate := _fate(state, alert)):
        return None
    text = f"{fate}, so this alert watches nothing. Change the alert, or delete it"
    return MetricReading(0, text, {LOST: ""}, announces_causes=True)


def returned_subject(incident: Incident | None) -> MetricReading | None:
    """Return a reading that ends the incident of a lost subject, which has no value yet."""
    was_lost = incident is not None and incident.causes == (LOST,)
    return MetricReading(0, "the alert's subject exists again") if was_lost else None


def _fate(state: State, alert: Alert) -> str:
    if alert.scope == "checkin":
        return "" if checkins(state).find(alert.subject) else "the check-in no longer exists"
    if alert.scope != "schedule":
        has_left = _has_left_the_code(state, alert)
        return f"the {describe_scope(alert.scope)} has left the code" if has_left else ""
    if (row := state.tables.schedules.get(alert.subject)) is None:
        return "the schedule no longer exists"
    return "the schedule has left the code and is stopped" if is_stopped(state, row.id) else ""


def has_subject(version: Version, alert: Alert) -> bool:
    """Return whether a version has the task or queue that an alert watches."""
    if alert.scope == "queue":
        return alert.subject in version.outline.queues or alert.subject in version.served
    if alert.scope == TENANT_TASK:
        tenant, _, task = alert.subject.partition(".")
        return version.name.startswith(f"{tenant}.") and task in version.outline.tasks
    return alert.scope == "task" and alert.subject in version.outline.tasks


def _has_left_the_code(state: State, alert: Alert) -> bool:
    if _has_workers(state, alert):
        return False
    versions = [each for each in state.tables.versions.rows() if has_subject(each, alert)]
    if versions:
        return not any(each.name in current_versions(state, each.application) for each in versions)
    incident = state.tables.incidents.find(alert.name, alert.subject)  # It outlasts old versions.
    return incident is not None and incident.causes == (LOST,)


def _has_workers(state: State, alert: Alert) -> bool:
    workers = state.tables.workers.totals
    if alert.scope == "queue":
        return workers.serving_count(alert.subject, "") > 0
    if alert.scope != TENANT_TASK:
        return workers.serving_count("", alert.subject) > 0
    tenant, _, task = alert.subject.partition(".")
    queues = {queue for each in workers.by_queues() for queue in each}
    own_queues = (each for each in queues if each == "*" or each.startswith(f"{tenant}."))
    return any(workers.serving_count(each, task) for each in own_queues)
