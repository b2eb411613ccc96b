"""The findings of a plan that concern no stored work: callers, alerts and stopped schedules."""

import shlex
from collections.abc import Iterator, Mapping, Sequence

from cluster.actors.alerts.conditions_and_transitions import describe_scope
from cluster.actors.alerts.lost_subjects import has_subject
from cluster.actors.applications.call_comparison import (
    call_problem,
    in_common_form,
    is_narrower,
    may_misread_result,
    position_problem,
)
from cluster.actors.applications.equivalent_steps import is_rebound
from cluster.actors.applications.fit_verdicts import Tasks
from cluster.actors.applications.footprint import Footprint
from cluster.actors.applications.graph_differences import describe_change
from cluster.actors.applications.unnoticed_changes import may_go_unnoticed
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Application, Version
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.applications.caller_record import CallerRecord
from cluster.services.applications.unstarted_runs import Graphs
from quorate.wire.applications import DeclaredTaskRequest, FindingView, PlannedChangeView
from quorate.wire.event_rules import RuleRequest
from quorate.wire.workflow_graphs import input_name

RECENT_INTERVALS = 10  # in which the inputs of a schedule are looked for
SETTINGS_ADVICE = "If the code is unchanged, run this command with the workers' settings"


def caller_warnings(
    state: State,
    record: CallerRecord,
    old: Version,
    old_tasks: Tasks,
    new: Version,
    new_tasks: Tasks,
) -> Yielding[list[FindingView]]:
    """Finds what the old version's processes may submit, and the new version could not run."""
    footprint = Footprint(state, new.application, new.outline)
    unchanged_steps = _tasks_of_unchanged_steps(old, new)
    found = []
    for name, task in sorted(old.outline.tasks.items()):
        problem = footprint.problem(new.outline, new.served, task.queue, name)
        can_wait = True
        change = ""
        if name in old_tasks and name in new_tasks:
            both = new_tasks[name], old_tasks[name]
            change = call_problem(*both, trusts_annotations=True) or position_problem(*both)
            problem = "; ".join(filter(None, (problem, change)))
            can_wait = not (change and may_go_unnoticed(*both))
        if problem and PRINCIPAL.get().sees(task.queue):
            finding = _caller_warning(name, problem, can_wait=can_wait)
            if change and name in unchanged_steps:
                record.keep(finding)
                found.append(finding)
            elif not record.excuses("task", name, finding):
                found.append(finding)
        yield
    return found


def _tasks_of_unchanged_steps(old: Version, new: Version) -> set[str]:
    """No graph keeps such a step on the old release, so an old step may still write its input."""
    return {
        code.task
        for name, graph in old.outline.graphs.items()
        for step_id, code in graph.items()
        if new.outline.graphs.get(name, {}).get(step_id) == code
    }


def result_warnings(
    old: Version, old_tasks: Tasks, new_tasks: Tasks, earlier: Tasks
) -> Yielding[list[FindingView]]:
    """Finds the tasks whose results may be misread while both versions run. `earlier` has the
    tasks that have written all results so far, if the old version has never run."""
    found = []
    for name in sorted(old_tasks.keys() & new_tasks.keys()):
        is_visible = PRINCIPAL.get().sees(old.outline.tasks[name].queue)
        writers = old_tasks[name], earlier.get(name, old_tasks[name])
        if is_visible and all(may_misread_result(new_tasks[name], each) for each in writers):
            change = _result_change(new_tasks[name], old_tasks[name])
            text = f"callers may misread a result of {name} from the other release: {change}"
            found.append(_warning(f"results:{name}", text))
        yield
    return found


def _result_change(new: DeclaredTaskRequest, old: DeclaredTaskRequest) -> str:
    new, old = in_common_form(new, old)
    if is_narrower(new.result, old.result):
        return "its type is narrower, has lost a field or has reordered its members"
    return (
        "a field may be serialized differently, or not at all. If a new serializer writes the "
        "same JSON, give it a return annotation"
    )


async def workflow_warnings(
    graphs: Graphs, record: CallerRecord, old: Version, new: Version
) -> list[FindingView]:
    """Finds the workflows whose runs from the old version's processes could not take the new
    graph."""
    found = []
    for name, graph in old.outline.graphs.items():
        if graph == new.outline.graphs.get(name):
            continue
        problem = f"the code has no workflow {name}"
        if name in new.outline.graphs:
            problem = await graphs.input_problem(name, old, new)
        finding = _caller_warning(name, problem)
        if problem and not record.excuses("workflow", name, finding):
            found.append(finding)
        found += _rebinding_warnings(name, old, new)
    return found


def _rebinding_warnings(workflow: str, old: Version, new: Version) -> Iterator[FindingView]:
    """Finds the steps that get other values in new runs, because Quorate was upgraded."""
    for step_id, before in old.outline.graphs[workflow].items():
        after = new.outline.graphs.get(workflow, {}).get(step_id)
        one, other = (each.outline.tasks.get(before.task) for each in (old, new))
        if not (after and one and other) or before.inputs == after.inputs:
            continue
        names = {each.name for each in one.parameters}
        if one.parameters == other.parameters and is_rebound(before, after, names):
            change = describe_change(step_id, before, after, "now", "in new runs")
            advice = "Check what its function expects"
            if input_name("", "list") in change:
                advice = "If it needs the fan-out's summary, annotate its parameter with `dict`"
            text = f"in workflow {workflow}, {change}, although its parameters are unchanged"
            yield _warning(f"bindings:{workflow}", f"{text}. {advice}")


def _caller_warning(name: str, problem: str, *, can_wait: bool = True) -> FindingView:
    text = f"calls of {name} from the current code may be incompatible: {problem}"
    if not can_wait:
        text += ". A worker may not notice that, and run such a job with other values"
    return FindingView(f"callers:{name}", "warning", text, can_wait)


def event_warnings(
    old: Mapping[str, RuleRequest], new: Mapping[str, RuleRequest]
) -> Yielding[list[FindingView]]:
    """Finds the rules whose events would start no job. If a task has no rule any more, the rule of
    any other task may replace it."""
    found = []
    for name, rule in old.items():
        same_task = [each for each in new.values() if each.job.name == rule.job.name]
        if not any(_covers(each.event, rule.event) for each in same_task or new.values()):
            text = f"events that match {rule.event} may no longer start the job of rule {name}"
            advice = f"Keep a rule for these events until nothing sends them. {SETTINGS_ADVICE}"
            found.append(_warning(f"events:{name}", f"{text}. {advice}"))
        yield
    return found


def new_rule_warnings(
    old: Mapping[str, RuleRequest], new: Mapping[str, RuleRequest]
) -> Yielding[list[FindingView]]:
    """Finds the rules that miss events while their release is a canary."""
    found = []
    for name, rule in new.items():
        if not any(_starts_all_jobs(each, rule) for each in old.values()):
            finding_id = f"new-rule:{name}"
            text = (
                f"rule {name} applies only from the promotion on, so an earlier event that matches "
                f"{rule.event} may never start its job. Ship the rule one release before its "
                f"sender. If nothing sends these events yet, add --accept {shlex.quote(finding_id)}"
            )
            found.append(_warning(finding_id, text))
        yield
    return found


def removed_rule_warnings(
    old: Mapping[str, RuleRequest], new: Mapping[str, RuleRequest]
) -> Yielding[list[FindingView]]:
    """Finds the rules that still start jobs while a release without them is a canary."""
    found = []
    for name, rule in old.items():
        if not any(_starts_all_jobs(each, rule) for each in new.values()):
            finding_id = f"removed-rule:{name}"
            text = (
                f"the current rule {name} starts jobs until the promotion, so work that the new "
                "code does in its place would run twice. If nothing replaces the rule, or the new "
                f"code sends no event that matches {rule.event}, "
                f"add --accept {shlex.quote(finding_id)}"
            )
            found.append(_warning(finding_id, text))
        yield
    return found


def _starts_all_jobs(rule: RuleRequest, other: RuleRequest) -> bool:
    is_as_wide = _covers(rule.event, other.event) and all(each in other.when for each in rule.when)
    return is_as_wide and rule.job.name == other.job.name


def _covers(pattern: str, other: str) -> bool:
    return other.startswith(pattern[:-1]) if pattern.endswith("*") else other == pattern


def schedule_warnings(
    state: State, row: Application, changes: Sequence[PlannedChangeView]
) -> Iterator[FindingView]:
    """Finds what stays behind with a schedule's id. A rename looks like a stop and an addition."""
    actions = {each.name: each.action for each in changes if each.kind == "schedule"}
    has_new = not {"add", "restore"}.isdisjoint(actions.values())
    stopped = {
        each.stored_as: each.name
        for each in row.owned
        if each.kind == "schedule" and actions.get(each.name) == "stop"
    }
    for stored_as, name in stopped.items():
        advice = f'If you have renamed the schedule, give it id="{name}"'
        schedule = state.tables.schedules.get(stored_as)
        if has_new and schedule is not None and schedule.paused:
            text = f"schedule {name} is paused, and a new schedule would not inherit the pause"
            yield _warning(f"paused:{name}", f"{text}. {advice}")
        readers = (each for each in _readers(state, stored_as) if each not in stopped)
        users = [f"schedule {without_tenant(each)} waits for" for each in readers]
        users += [f"alert {without_tenant(each)} watches" for each in _alerts(state, stored_as)]
        for user in users:
            text = f"{user} schedule {name}, which would stop"
            yield _warning(f"references:{name}", f"{text}. {advice}")


def alert_warnings(state: State, old: Version, new: Version) -> Iterator[FindingView]:
    """Finds the alerts on a task or queue that would leave the code."""
    for alert in state.tables.alerts.rows():
        is_visible = alert.name.startswith(PRINCIPAL.get().prefix)
        if is_visible and has_subject(old, alert) and not has_subject(new, alert):
            name = without_tenant(alert.subject)
            text = (
                f"alert {without_tenant(alert.name)} watches {describe_scope(alert.scope)} {name}"
            )
            yield _warning(f"references:{name}", f"{text}, which would be gone. Change the alert")


def _alerts(state: State, schedule_id: str) -> Iterator[str]:
    for alert in state.tables.alerts.rows():
        is_visible = alert.name.startswith(PRINCIPAL.get().prefix)
        if is_visible and (alert.scope, alert.subject) == ("schedule", schedule_id):
            yield alert.name


def _readers(state: State, schedule_id: str) -> Iterator[str]:
    """Yields the schedules whose recent runs have waited for this schedule by its id."""
    for ledger in state.tables.ledgers.readers(schedule_id):
        reader = state.tables.schedules.get(ledger.schedule_id)
        if reader is None or reader.ended or not PRINCIPAL.get().sees(reader.spec.queue):
            continue
        recent = ledger.intervals[-RECENT_INTERVALS:]
        inputs = (each for interval in recent for each in interval.facts.dependencies)
        if any(each.schedule_id == schedule_id and not each.event for each in inputs):
            yield reader.id


def _warning(finding_id: str, text: str) -> FindingView:
    return FindingView(finding_id, "warning", text)
