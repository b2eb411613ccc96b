"""Finds the alerts that are firing, and the pipelines with late dates."""

from functools import partial

from cluster.actors.node_parts import NodeParts
from cluster.actors.schedules.lateness import Lateness
from cluster.actors.schedules.reason_texts import name_of
from cluster.machine.reducers.alerts.views import incidents
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.alerts.rules import incident_text
from cluster.services.problems.finding import Finding, Findings, counted, stored


def firing_alerts(node: NodeParts) -> Findings:
    state = node.raft.state
    table = incidents(state)
    for row in [table.by_id[each] for each in table.open.values()]:
        alert = state.tables.alerts.find(row.alert)
        # Stranded work and problems have entries of their own.
        if row.fired_ms and alert is not None and alert.watch not in ("stranded", "problems"):
            yield Finding(
                "alert_firing",
                (row.alert, row.subject),
                stored(row.alert),
                {
                    "about": partial(_about, row.subject),
                    "detail": partial(incident_text, row),
                    "incident": str(row.id),
                },
                since_ms=row.fired_ms,
                owner=row.alert,
            )


def _about(subject: str) -> str:
    return f" ({without_tenant(subject)})" if subject else ""


def late_pipelines(node: NodeParts) -> Findings:
    state = node.raft.state
    for schedule_id in [*state.tables.run_index.by_id]:
        yield None
        if (row := state.tables.schedules.get(schedule_id)) is None:
            continue
        workflow = state.tables.schedule_workflows.find(schedule_id)
        steps = () if workflow is None else workflow.steps
        lateness = Lateness(state, row, node.planner.now_ms)
        if late := (yield from lateness.all_dates()):
            dates = " to ".join(dict.fromkeys((name_of(late[0]), name_of(late[-1]))))
            yield Finding(
                "late_dates",
                (schedule_id,),
                stored(schedule_id),
                {"late": counted(lateness.count(late), "late date"), "dates": dates},
                link={"grid": stored(schedule_id), "status": "late"},
                queues={row.spec.queue, *(step.spec.queue for step in steps)},
                owner=schedule_id,
            )
